// The frames of one session that Muster has not acknowledged.

import { Deferred } from "../deferred.js";

/** Characters on their way; further frames wait for an acknowledgement. */
const IN_FLIGHT_MAX = 4 * 1024 * 1024;

export class Outbox {
  readonly #frames: string[] = [];
  /** Indexes of the first frame that is unacknowledged, and of the first that is unsent. */
  #head = 0;
  #next = 0;
  #acknowledged = 0;
  #inFlight = 0;
  #length = 0;
  #room: Deferred | undefined;

  get isEmpty(): boolean {
    return this.#length === 0;
  }

  push(frame: string): void {
    this.#frames.push(frame);
    this.#length += frame.length;
  }

  /** The next frame to send, if one may be sent. */
  take(): string | undefined {
    if (this.#next === this.#frames.length || this.#inFlight >= IN_FLIGHT_MAX) return undefined;
    const frame = this.#frames[this.#next++]!;
    this.#inFlight += frame.length;
    return frame;
  }

  acknowledge(got: number): void {
    for (; this.#acknowledged < got && this.#head < this.#next; this.#acknowledged += 1) {
      const { length } = this.#frames[this.#head++]!;
      this.#inFlight -= length;
      this.#length -= length;
    }
    // Not each time: a long backlog would be moved for every acknowledgement.
    if (this.#head * 2 >= this.#frames.length) {
      this.#frames.splice(0, this.#head);
      this.#next -= this.#head;
      this.#head = 0;
    }
    if (this.#length < IN_FLIGHT_MAX) this.wakeWriters();
  }

  /** Whatever is unacknowledged will be sent again. */
  rewind(): void {
    this.#next = this.#head;
    this.#inFlight = 0;
  }

  /** Resolves when the backlog is small. */
  room(): Promise<void> {
    return this.#length < IN_FLIGHT_MAX ? Promise.resolve() : (this.#room ??= new Deferred()).promise;
  }

  wakeWriters(): void {
    this.#room?.resolve();
    this.#room = undefined;
  }
}
