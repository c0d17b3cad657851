// A condition variable for async code: `notify` wakes every caller that waits for a change.

export class Notifier {
  /** How many times `notify` has been called. */
  count = 0;
  readonly #waiters = new Set<(wasNotified: boolean) => void>();

  notify(): void {
    this.count += 1;
    for (const wake of this.#waiters) wake(true);
  }

  /** Resolves to false if the time runs out first. With `ref: false`, the wait does not keep the process alive. */
  wait(ms?: number, { ref = true } = {}): Promise<boolean> {
    return new Promise((resolve) => {
      const wake = (wasNotified: boolean): void => {
        this.#waiters.delete(wake);
        clearTimeout(timer);
        resolve(wasNotified);
      };
      const timer = ms === undefined ? undefined : setTimeout(wake, ms, false);
      if (!ref) timer?.unref();
      this.#waiters.add(wake);
    });
  }

  /** Waits until the condition holds, but at most for `ms`. */
  async until(condition: () => unknown, ms?: number): Promise<void> {
    let isOver = false;
    const timeOut = (): void => {
      isOver = true;
      this.notify();
    };
    const timer = ms === undefined ? undefined : setTimeout(timeOut, ms);

    while (!isOver && !condition()) await this.wait();
    clearTimeout(timer);
  }
}
