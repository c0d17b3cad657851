// Lets events into an object one at a time, and during `blockConcurrencyWhile` only those that its callback has asked for.
//
// Each event gets its own tick of the event loop. Storage answers within a tick, so no event comes between two storage calls.

/** Ticks that are scheduled at once, so that a burst is answered in one write. They are wasted if the gate closes. */
const TICKS_MAX = 64;

/** One call of `blockConcurrencyWhile`. */
export interface Section {
  parent: Section | undefined;
}

interface Waiting {
  section: Section | undefined;
  run: () => void;
}

export class InputGate {
  /** The sections that have begun and not ended, the innermost last. */
  #sections: Section[] = [];
  readonly #waitingSections: Waiting[] = [];
  readonly #waitingEvents: Waiting[] = [];
  #closures = 0;
  /** Ticks of the event loop that are yet to come. */
  #ticks = 0;

  wait(section: Section | undefined, run: () => void): void {
    this.#waitingEvents.push({ section, run });
    this.#scheduleTicks();
  }

  /** Resolves when the section has begun, which is before any other event. */
  begin(section: Section): Promise<void> {
    return new Promise((resolve) => {
      const run = () => {
        this.#sections.push(section);
        resolve();
      };
      this.#waitingSections.push({ section: section.parent, run });
      this.#scheduleTicks();
    });
  }

  end(section: Section): void {
    this.#sections = this.#sections.filter((other) => other !== section);
    this.#scheduleTicks();
  }

  /** Nothing passes until the returned function is called. */
  close(): () => void {
    this.#closures += 1;
    return () => {
      this.#closures -= 1;
      this.#scheduleTicks();
    };
  }

  admits(section: Section | undefined): boolean {
    while (section && !this.#sections.includes(section)) section = section.parent;
    return section === this.#sections.at(-1);
  }

  #scheduleTicks(): void {
    for (
      ;
      this.#ticks < Math.min(this.#waitingSections.length + this.#waitingEvents.length, TICKS_MAX);
      this.#ticks += 1
    )
      setImmediate(this.#next);
  }

  readonly #next = (): void => {
    this.#ticks -= 1;
    if (this.#closures > 0) return;
    for (const queue of [this.#waitingSections, this.#waitingEvents]) {
      const place = queue.findIndex(({ section }) => this.admits(section));
      if (place < 0) continue;
      (place === 0 ? queue.shift() : queue.splice(place, 1)[0])?.run();
      return this.#scheduleTicks();
    }
  };
}
