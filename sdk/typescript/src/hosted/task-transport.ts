// Carries the attempt of a hosted agent's task: output and end on the host's link, and steps and waits by REST.

import { randomUUID } from "node:crypto";
import { TASK_SLOTS } from "./classes.js";
import type { Api } from "../client/api.js";
import type { Fields } from "../client/values.js";
import type { Instance } from "./instance.js";
import type { Reply } from "./reply.js";
import { type Action, type Attempt, sendByRest, type Transport } from "../worker/attempt.js";
import { Retry } from "../worker/errors.js";

/** Within the link's limit for a value. */
const PART_BYTES_MAX = 512 * 1024;

export class TaskTransport implements Transport {
  readonly #reply: Reply;
  readonly #instance: Instance;
  #failure: unknown;

  constructor(reply: Reply, instance: Instance) {
    this.#reply = reply;
    this.#instance = instance;
  }

  get api(): Api {
    return this.#instance.services.api();
  }

  get needsSlot(): boolean {
    return this.#instance.attempts.size >= (this.#instance.hosted.options.taskSlots ?? TASK_SLOTS);
  }

  async reportFailure(_: Attempt, error: unknown): Promise<void> {
    this.#failure = error;
    if (this.#reply.isOpen) await this.#instance.report(error);
  }

  async send(action: Action, payload: Fields): Promise<void> {
    const reply = this.#reply;
    if (action === "complete") return reply.done({ value: payload.output });
    if (action === "fail" && payload.retry && !(this.#failure instanceof Retry)) return reply.fail(this.#failure);
    if (action === "stream_chunk" && !payload.checkpoint) {
      const { content, kind, metadata, part } = payload;
      const bytes = Buffer.byteLength(JSON.stringify({ content, kind, metadata, part }));
      if (bytes <= PART_BYTES_MAX) {
        reply.partValue({ content, kind, metadata, part });
        return reply.pace(bytes);
      }
    }
    await this.#sendByRest(action, payload);
  }

  async #sendByRest(action: Action, payload: Fields): Promise<void> {
    // The request must overtake neither earlier chunks nor changes of the instance's state, which the link stores first.
    await this.#reply.flush();
    if (!this.#reply.isOpen) return;
    // The runs of a task that names its provider share one attempt, and so would share their keys.
    await sendByRest(this.api, action, {
      ...payload,
      idempotency_key: action === "stream_chunk" ? randomUUID() : undefined,
    });
  }
}
