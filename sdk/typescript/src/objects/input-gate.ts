// Lets events into an object one at a time, and during `blockConcurrencyWhile` only those that its callback has asked for.
//
// Each gets its own turn of the event loop. Storage answers within a turn, so no event comes between two of its calls.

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
  #isBroken = false;

  wait(section: Section | undefined, run: () => void): void {
    this.#waitingEvents.push({ section, run });
    setImmediate(this.#next);
  }

  /** Resolves when the section has begun, which is before any other event. */
  begin(section: Section): Promise<void> {
    return new Promise((resolve) => {
      const run = () => {
        this.#sections.push(section);
        resolve();
      };
      this.#waitingSections.push({ section: section.parent, run });
      setImmediate(this.#next);
    });
  }

  end(section: Section): void {
    this.#sections = this.#sections.filter((other) => other !== section);
    for (let turns = this.#waitingSections.length + this.#waitingEvents.length; turns > 0; turns -= 1) setImmediate(this.#next);
  }

  /** Nothing passes from now on. */
  break(): void {
    this.#isBroken = true;
  }

  #admits(section: Section | undefined): boolean {
    while (section && !this.#sections.includes(section)) section = section.parent;
    return section === this.#sections.at(-1);
  }

  readonly #next = (): void => {
    if (this.#isBroken) return;
    for (const queue of [this.#waitingSections, this.#waitingEvents]) {
      const place = queue.findIndex(({ section }) => this.#admits(section));
      if (place >= 0) return (place === 0 ? queue.shift() : queue.splice(place, 1)[0])?.run();
    }
  };
}
