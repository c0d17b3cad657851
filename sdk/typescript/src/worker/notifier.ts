// A condition variable for async code: `notify` wakes every caller that waits for a change.

export class Notifier {
  /** How many times `notify` has been called. */
  count = 0;
  readonly #waiters = new Set<(wasNotified: boolean) => void>();

  notify(): void {
    this.count += 1;
    for (const wake of this.#waiters) wake(true);
  }

  /** Resolves to false if the time runs out first. */
  wait(ms?: number): Promise<boolean> {
    return new Promise((resolve) => {
      const wake = (wasNotified: boolean): void => {
        this.#waiters.delete(wake);
        clearTimeout(timer);
        resolve(wasNotified);
      };
      const timer = ms === undefined ? undefined : setTimeout(wake, ms, false);
      this.#waiters.add(wake);
    });
  }

  async until(condition: () => unknown): Promise<void> {
    while (!condition()) await this.wait();
  }
}
