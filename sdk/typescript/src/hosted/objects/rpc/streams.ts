// The two ends of a byte stream that is passed by RPC. The sender may be ahead of the reader by a fixed window, so a
// short body is sent completely even if nobody reads it.

import { Deferred } from "../../../deferred.js";
import { toBuffer } from "../../encoding.js";
import { releaseWhenCollected } from "./stub.js";

const WINDOW_BYTES = 1024 * 1024;
const CHUNK_BYTES_MAX = 256 * 1024;

/** Delays the delivery of a chunk until the reader may receive it. */
export type Gate = (arrival: Promise<void>) => Promise<void>;

export class StreamSender {
  readonly #reader: ReadableStreamDefaultReader<unknown>;
  #ahead = 0;
  #room: Deferred | undefined;

  constructor(stream: ReadableStream) {
    this.#reader = stream.getReader();
  }

  /** Resolves at the stream's end. */
  async pump(send: (chunk: string) => void): Promise<void> {
    for (;;) {
      const next = await this.#reader.read();
      if (next.done) return;

      if (!ArrayBuffer.isView(next.value) && !(next.value instanceof ArrayBuffer)) {
        throw new TypeError(
          "This ReadableStream did not return bytes. A stream that is sent over RPC must contain binary chunks, " +
            "such as Uint8Array.",
        );
      }

      const bytes = toBuffer(next.value);
      for (let at = 0; at < bytes.length; at += CHUNK_BYTES_MAX) {
        while (this.#ahead >= WINDOW_BYTES) {
          this.#room = new Deferred();
          await this.#room.promise;
        }
        this.#ahead += Math.min(CHUNK_BYTES_MAX, bytes.length - at);
        send(bytes.toString("base64", at, at + CHUNK_BYTES_MAX));
      }
    }
  }

  taken(bytes: number): void {
    this.#ahead -= bytes;
    this.#room?.resolve();
  }

  cancel(): void {
    this.#reader.cancel().catch(() => undefined);
    this.taken(Infinity);
  }
}

export class StreamReceiver {
  readonly #chunks: Uint8Array[] = [];
  #ending: { error: unknown } | undefined;
  #more: Deferred | undefined;
  #unreported = 0;

  push(chunk: string): void {
    this.#chunks.push(new Uint8Array(Buffer.from(chunk, "base64")));
    this.#more?.resolve();
  }

  end(error: unknown): void {
    this.#ending ??= { error };
    this.#more?.resolve();
  }

  /**
   * Returns the readable stream. The receiver keeps no reference to it, so a stream that nobody reads is
   * garbage-collected and released.
   */
  stream(gate: Gate, onTaken: (bytes: number) => void, release: () => void): ReadableStream<Uint8Array> {
    const pull = async (controller: ReadableStreamDefaultController<Uint8Array>) => {
      let arrival = Promise.resolve();
      if (this.#chunks.length === 0 && !this.#ending) {
        this.#more = new Deferred();
        arrival = this.#more.promise;
      }

      await gate(arrival);

      const chunk = this.#chunks.shift();
      if (!chunk) return this.#ending?.error === undefined ? controller.close() : controller.error(this.#ending.error);

      this.#unreported += chunk.length;
      controller.enqueue(chunk);
      if (this.#unreported < CHUNK_BYTES_MAX || this.#ending) return;
      onTaken(this.#unreported);
      this.#unreported = 0;
    };

    releaseWhenCollected.register(pull, release);
    return new ReadableStream({ pull, cancel: release }, { highWaterMark: 0 });
  }
}
