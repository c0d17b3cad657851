// The two ends of a byte stream that is passed by RPC. The sender may get ahead of the reader by `WINDOW_BYTES` before
// it has to wait. A short body is therefore sent completely even if nobody reads it.

import { toBuffer } from "../../encoding.js";
import { releaseWhenCollected } from "./stub.js";

const WINDOW_BYTES = 1024 * 1024;
const CHUNK_BYTES_MAX = 256 * 1024;

/** Delays the delivery of a chunk until the reader may receive it. */
export type Gate = (arrival: Promise<void>) => Promise<void>;

export class StreamSender {
  readonly #reader: ReadableStreamDefaultReader<unknown>;
  #unreadBytes = 0;
  #capacity: PromiseWithResolvers<void> | undefined;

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
      for (let offset = 0; offset < bytes.length; offset += CHUNK_BYTES_MAX) {
        while (this.#unreadBytes >= WINDOW_BYTES) {
          this.#capacity = Promise.withResolvers<void>();
          await this.#capacity.promise;
        }
        this.#unreadBytes += Math.min(CHUNK_BYTES_MAX, bytes.length - offset);
        send(bytes.toString("base64", offset, offset + CHUNK_BYTES_MAX));
      }
    }
  }

  acknowledge(bytes: number): void {
    this.#unreadBytes -= bytes;
    this.#capacity?.resolve();
  }

  cancel(): void {
    this.#reader.cancel().catch(() => undefined);
    this.acknowledge(Infinity);
  }
}

export class StreamReceiver {
  readonly #chunks: Uint8Array[] = [];
  #outcome: { error: unknown } | undefined;
  #nextArrival: PromiseWithResolvers<void> | undefined;
  #unreportedBytes = 0;

  push(chunk: string): void {
    this.#chunks.push(new Uint8Array(Buffer.from(chunk, "base64")));
    this.#nextArrival?.resolve();
  }

  end(error: unknown): void {
    this.#outcome ??= { error };
    this.#nextArrival?.resolve();
  }

  /**
   * Returns the readable stream. The receiver deliberately keeps no reference to the stream, so that a stream that the
   * program abandons can be garbage-collected. When that happens, `release` is called.
   */
  stream(gate: Gate, onRead: (bytes: number) => void, release: () => void): ReadableStream<Uint8Array> {
    const pull = async (controller: ReadableStreamDefaultController<Uint8Array>) => {
      let arrival = Promise.resolve();
      if (this.#chunks.length === 0 && !this.#outcome) {
        this.#nextArrival = Promise.withResolvers<void>();
        arrival = this.#nextArrival.promise;
      }

      await gate(arrival);

      const chunk = this.#chunks.shift();
      if (!chunk) {
        return this.#outcome?.error === undefined ? controller.close() : controller.error(this.#outcome.error);
      }

      this.#unreportedBytes += chunk.length;
      controller.enqueue(chunk);
      if (this.#unreportedBytes < CHUNK_BYTES_MAX || this.#outcome) return;
      onRead(this.#unreportedBytes);
      this.#unreportedBytes = 0;
    };

    releaseWhenCollected.register(pull, release);
    return new ReadableStream({ pull, cancel: release }, { highWaterMark: 0 });
  }
}
