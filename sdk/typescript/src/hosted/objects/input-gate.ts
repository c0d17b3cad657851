// Admits events into a Durable Object one at a time. During `blockConcurrencyWhile`, it admits only the events that the
// callback itself has caused.
//
// Each event gets its own tick of the event loop. Storage calls finish within a tick, so no event can run between two
// of them.

/**
 * How many ticks are scheduled at once, so that the replies to a burst of events go out in one write. The ticks are
 * wasted if the gate closes.
 */
const TICKS_MAX = 64;

/** A critical section, which is one call of `blockConcurrencyWhile`. */
export interface Section {
  parent: Section | undefined;
}

interface Waiting {
  section: Section | undefined;
  run: () => void;
}

export class InputGate {
  /** The open sections, innermost last. */
  #sections: Section[] = [];
  readonly #waitingSections: Waiting[] = [];
  readonly #waitingEvents: Waiting[] = [];
  #closures = 0;
  /** How many ticks are scheduled and have not run yet. */
  #ticks = 0;

  wait(section: Section | undefined, run: () => void): void {
    this.#waitingEvents.push({ section, run });
    this.#scheduleTicks();
  }

  /** Resolves when the section has been entered. Sections take priority over waiting events. */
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

  /** Admits nothing until the returned function is called. */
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
    const waitingCount = this.#waitingSections.length + this.#waitingEvents.length;
    while (this.#ticks < Math.min(waitingCount, TICKS_MAX)) {
      setImmediate(this.#next);
      this.#ticks += 1;
    }
  }

  readonly #next = (): void => {
    this.#ticks -= 1;
    if (this.#closures > 0) return;
    for (const queue of [this.#waitingSections, this.#waitingEvents]) {
      const place = queue.findIndex(({ section }) => this.admits(section));
      if (place < 0) continue;

      const entry = place === 0 ? queue.shift() : queue.splice(place, 1)[0];
      entry?.run();
      return this.#scheduleTicks();
    }
  };
}
