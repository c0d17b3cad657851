// Buffers the frames that the host has sent or will send in one session, until Muster acknowledges them.

import { Deferred } from "../deferred.js";

/** The maximum number of unacknowledged characters. Further frames wait for an acknowledgement. */
const IN_FLIGHT_MAX = 4 * 1024 * 1024;

export class Outbox {
  readonly #frames: string[] = [];
  /** The index of the first unacknowledged frame. */
  #head = 0;
  /** The index of the first unsent frame. */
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
    const frame = this.#frames[this.#next]!;
    this.#next += 1;
    this.#inFlight += frame.length;
    return frame;
  }

  acknowledge(got: number): void {
    for (; this.#acknowledged < got && this.#head < this.#next; this.#acknowledged += 1) {
      const { length } = this.#frames[this.#head]!;
      this.#head += 1;
      this.#inFlight -= length;
      this.#length -= length;
    }

    // The array is compacted only occasionally. Otherwise every acknowledgement would move a long backlog.
    if (this.#head * 2 >= this.#frames.length) {
      this.#frames.splice(0, this.#head);
      this.#next -= this.#head;
      this.#head = 0;
    }

    if (this.#length < IN_FLIGHT_MAX) this.wakeWriters();
  }

  /** Makes all unacknowledged frames be sent again. */
  rewind(): void {
    this.#next = this.#head;
    this.#inFlight = 0;
  }

  /** Resolves when the backlog is small. */
  room(): Promise<void> {
    if (this.#length < IN_FLIGHT_MAX) return Promise.resolve();
    this.#room ??= new Deferred();
    return this.#room.promise;
  }

  wakeWriters(): void {
    this.#room?.resolve();
    this.#room = undefined;
  }
}
