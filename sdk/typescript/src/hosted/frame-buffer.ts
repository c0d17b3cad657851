// Buffers the messages (frames) that a host sends to Muster. Each frame is kept until Muster acknowledges it, so that
// it can be sent again after a reconnect.

/** The maximum number of unacknowledged characters. Further frames wait for an acknowledgement. */
const IN_FLIGHT_MAX = 4 * 1024 * 1024;

export class FrameBuffer {
  readonly #frames: string[] = [];
  /** The index of the first unacknowledged frame. */
  #head = 0;
  /** The index of the first unsent frame. */
  #next = 0;
  #acknowledged = 0;
  #inFlightChars = 0;
  #bufferedChars = 0;
  #capacity: PromiseWithResolvers<void> | undefined;

  get isEmpty(): boolean {
    return this.#bufferedChars === 0;
  }

  push(frame: string): void {
    this.#frames.push(frame);
    this.#bufferedChars += frame.length;
  }

  /** The next frame to send, if one may be sent. */
  take(): string | undefined {
    if (this.#next === this.#frames.length || this.#inFlightChars >= IN_FLIGHT_MAX) return undefined;
    const frame = this.#frames[this.#next]!;
    this.#next += 1;
    this.#inFlightChars += frame.length;
    return frame;
  }

  acknowledge(receivedCount: number): void {
    for (; this.#acknowledged < receivedCount && this.#head < this.#next; this.#acknowledged += 1) {
      const { length } = this.#frames[this.#head]!;
      this.#head += 1;
      this.#inFlightChars -= length;
      this.#bufferedChars -= length;
    }

    // `splice` moves all remaining frames, so calling it after every acknowledgement would be slow. Wait until half of
    // the frames in the array have been acknowledged.
    if (this.#head * 2 >= this.#frames.length) {
      this.#frames.splice(0, this.#head);
      this.#next -= this.#head;
      this.#head = 0;
    }

    if (this.#bufferedChars < IN_FLIGHT_MAX) this.wakeWriters();
  }

  /** Goes back to the first unacknowledged frame, so that `take` returns those frames again. */
  rewind(): void {
    this.#next = this.#head;
    this.#inFlightChars = 0;
  }

  /** Resolves when the backlog is small. */
  waitForCapacity(): Promise<void> {
    if (this.#bufferedChars < IN_FLIGHT_MAX) return Promise.resolve();
    this.#capacity ??= Promise.withResolvers<void>();
    return this.#capacity.promise;
  }

  wakeWriters(): void {
    this.#capacity?.resolve();
    this.#capacity = undefined;
  }
}
