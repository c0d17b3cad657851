// Admits events into a Durable Object one at a time. During `blockConcurrencyWhile`, it admits only the events that the
// callback itself has caused.
//
// Each event gets its own tick of the event loop. Storage calls finish within a tick, so no other event can run between
// two consecutive storage calls.

/**
 * The maximum number of event loop ticks to schedule in advance. Each tick admits one event. Scheduling several ticks
 * at once lets the replies to a burst of events go out in one write. The number is limited, because the scheduled ticks
 * are wasted if the gate closes.
 */
const TICKS_MAX = 64;

/** A critical section, which is one call of `blockConcurrencyWhile`. */
export interface CriticalSection {
  parent: CriticalSection | undefined;
}

interface GateEntry {
  section: CriticalSection | undefined;
  run: () => void;
}

export class InputGate {
  /** The open sections, innermost last. */
  #sections: CriticalSection[] = [];
  readonly #waitingSections: GateEntry[] = [];
  readonly #waitingEvents: GateEntry[] = [];
  #closeCount = 0;
  /** How many ticks are scheduled and have not run yet. */
  #scheduledTicks = 0;

  wait(section: CriticalSection | undefined, run: () => void): void {
    this.#waitingEvents.push({ section, run });
    this.#scheduleTicks();
  }

  /** Resolves when the section has been entered. Sections take priority over waiting events. */
  begin(section: CriticalSection): Promise<void> {
    return new Promise((resolve) => {
      const run = () => {
        this.#sections.push(section);
        resolve();
      };
      this.#waitingSections.push({ section: section.parent, run });
      this.#scheduleTicks();
    });
  }

  end(section: CriticalSection): void {
    this.#sections = this.#sections.filter((other) => other !== section);
    this.#scheduleTicks();
  }

  /** Admits nothing until the returned function is called. */
  close(): () => void {
    this.#closeCount += 1;
    return () => {
      this.#closeCount -= 1;
      this.#scheduleTicks();
    };
  }

  admits(section: CriticalSection | undefined): boolean {
    while (section && !this.#sections.includes(section)) section = section.parent;
    return section === this.#sections.at(-1);
  }

  #scheduleTicks(): void {
    const waitingCount = this.#waitingSections.length + this.#waitingEvents.length;
    while (this.#scheduledTicks < Math.min(waitingCount, TICKS_MAX)) {
      setImmediate(this.#next);
      this.#scheduledTicks += 1;
    }
  }

  readonly #next = (): void => {
    this.#scheduledTicks -= 1;
    if (this.#closeCount > 0) return;
    for (const queue of [this.#waitingSections, this.#waitingEvents]) {
      const index = queue.findIndex(({ section }) => this.admits(section));
      if (index < 0) continue;

      const entry = index === 0 ? queue.shift() : queue.splice(index, 1)[0];
      entry?.run();
      return this.#scheduleTicks();
    }
  };
}
