// Lets events into an object one at a time, and during `blockConcurrencyWhile` only those that its callback has asked for.
//
// Each gets its own turn of the event loop. Storage answers within a turn, so no event comes between two of its calls.

/** Asked for at once, so that a burst is answered in one write. They are wasted when the gate closes. */
const TURNS_MAX = 64;

/** One call of `blockConcurrencyWhile`. */
export interface Section {
  parent: Section | undefined;
}

interface Waiting {
  section: Section | undefined;
  run: () => void;
}

export class InputGate {
  /** Those that have begun and not ended, the innermost last. */
  #sections: Section[] = [];
  readonly #waitingSections: Waiting[] = [];
  readonly #waitingEvents: Waiting[] = [];
  #closures = 0;
  /** Turns of the event loop that are yet to come. */
  #turns = 0;

  wait(section: Section | undefined, run: () => void): void {
    this.#waitingEvents.push({ section, run });
    this.#addTurns();
  }

  /** Resolves when the section has begun, which is before any other event. */
  begin(section: Section): Promise<void> {
    return new Promise((resolve) => {
      const run = () => {
        this.#sections.push(section);
        resolve();
      };
      this.#waitingSections.push({ section: section.parent, run });
      this.#addTurns();
    });
  }

  end(section: Section): void {
    this.#sections = this.#sections.filter((other) => other !== section);
    this.#addTurns();
  }

  /** Nothing passes until the returned function is called. */
  close(): () => void {
    this.#closures += 1;
    return () => {
      this.#closures -= 1;
      this.#addTurns();
    };
  }

  admits(section: Section | undefined): boolean {
    while (section && !this.#sections.includes(section)) section = section.parent;
    return section === this.#sections.at(-1);
  }

  #addTurns(): void {
    for (
      ;
      this.#turns < Math.min(this.#waitingSections.length + this.#waitingEvents.length, TURNS_MAX);
      this.#turns += 1
    )
      setImmediate(this.#next);
  }

  readonly #next = (): void => {
    this.#turns -= 1;
    if (this.#closures > 0) return;
    for (const queue of [this.#waitingSections, this.#waitingEvents]) {
      const place = queue.findIndex(({ section }) => this.admits(section));
      if (place < 0) continue;
      (place === 0 ? queue.shift() : queue.splice(place, 1)[0])?.run();
      return this.#addTurns();
    }
  };
}
