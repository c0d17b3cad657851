// Sends the requests of a task that a hosted agent is running. The task's output and result go over the host's
// WebSocket connection. Its step records (the stored outcomes for replays) and its requests to wait go over REST.
//
// A host is the process that runs agent instances. The task reaches the instance as an event, and `Reply` sends the
// response to that event. A slot is the capacity to run one task.

import { randomUUID } from "node:crypto";
import { TASK_SLOTS } from "./classes.js";
import { setTimeout as sleep } from "node:timers/promises";
import { type Api, pathOf } from "../client/http/api.js";
import { MusterError } from "../client/errors.js";
import type { Fields, TaskView } from "../client/values.js";
import { errorText, stringify } from "./encoding.js";
import type { Instance } from "./instance.js";
import type { Reply } from "./reply.js";
import { type Attempt, warn } from "../worker/attempt/attempt.js";
import { Retry } from "../worker/errors.js";
import { reasonOfStatus, type StopReason } from "../worker/attempt/stop-reason.js";
import { type Action, sendByRest, type Transport } from "../worker/attempt/transport.js";

/** Larger chunks go by REST, to stay within the connection's size limit for a value. */
const PART_BYTES_MAX = 512 * 1024;
const UPGRADE_POLL_MS = 2_000;
/** How long the interruption of a handler may be delayed to fetch its reason. */
const REASON_MS = 2_000;

/**
 * The REST clients whose server is known to support step records. The check is never repeated, because an older node
 * cannot rejoin an upgraded cluster.
 */
const upgraded = new WeakSet<Api>();

/** Waits until the server supports step records. An older node would silently drop them. */
export async function awaitRecordSupport(api: Api, task: string): Promise<void> {
  for (let checks = 0; !upgraded.has(api); checks += 1) {
    if (checks === 1) {
      warn(
        "Waiting until all nodes of Muster are upgraded. This library needs step records, which older nodes do not " +
          "support.",
      );
    }

    if (checks > 0) await sleep(UPGRADE_POLL_MS);
    try {
      await api.request("GET", `${pathOf("tasks", task)}/records?waiting=true`);
      upgraded.add(api);
    } catch (error) {
      if (!(error instanceof MusterError) || error.code === "unreachable") throw error;
      if (!["route_not_found", "upgrade_pending"].includes(error.code)) return;
    }
  }
}

export class TaskTransport implements Transport {
  readonly #reply: Reply;
  readonly #instance: Instance;
  #failure: unknown;
  #hasRecords = false;
  #interrupting: Promise<void> | undefined;

  constructor(reply: Reply, instance: Instance) {
    this.#reply = reply;
    this.#instance = instance;
  }

  get api(): Api {
    return this.#instance.services.api();
  }

  get needsSlot(): boolean {
    const { isStopping, attempts, hosted } = this.#instance;
    return isStopping || attempts.size >= (hosted.options.taskSlots ?? TASK_SLOTS);
  }

  /**
   * Interrupts the attempt. Muster does not say why it has cancelled a task's event, so the reason is read from the
   * task.
   */
  onCancel(attempt: Attempt): void {
    const { hasEnded, isStopping } = this.#instance;
    const interrupt = (reason: StopReason): void => attempt.interrupt(reason, { isLost: true });
    if (hasEnded || attempt.hasEnded) return interrupt(isStopping ? "shutdown" : "lost");
    const reading = this.api.request<TaskView>("GET", pathOf("tasks", attempt.task.id)).catch(() => undefined);
    this.#interrupting = Promise.race([reading, sleep(REASON_MS, undefined, { ref: false })]).then((task) =>
      interrupt(reasonOfStatus(task?.status)),
    );
  }

  async reportFailure(_: Attempt, error: unknown): Promise<void> {
    this.#failure = error;
    if (this.#reply.isOpen) await this.#instance.report(error);
  }

  async send(action: Action, payload: Fields): Promise<void> {
    const reply = this.#reply;
    if (action === "complete") return reply.done({ value: payload.output });
    // The handler threw an ordinary error, so report it as the failure of the event. `exhausted` means that a step has
    // used all its retries. That case, fatal errors and `Retry` need the options of the REST request below.
    if (action === "fail" && payload.retry && !payload.exhausted && !(this.#failure instanceof Retry)) {
      const { step } = (payload.error as { details: Fields }).details;
      if (!step) return reply.fail(this.#failure);
      // This is the error that Muster would store for a failed reply, with the step's name added.
      const error = { type: "failed", message: errorText(this.#failure), details: { step } };
      return this.#sendByRest(action, { ...payload, error, retry: undefined });
    }

    this.#hasRecords ||= Array.isArray(payload.records) && payload.records.length > 0;
    // Drop the log lines of a task without step records. Storing them needs REST access, which a host that only streams
    // output may not have.
    if (payload.logs && !this.#hasRecords) return;
    if (payload.records) await awaitRecordSupport(this.api, String(payload.task_id));

    if (action === "stream_chunk" && !payload.records) {
      const { content, kind, metadata, part } = payload;
      const bytes = Buffer.byteLength(stringify("The chunk", { content, kind, metadata, part }));
      if (bytes <= PART_BYTES_MAX) {
        reply.partValue({ content, kind, metadata, part });
        return reply.pace(bytes);
      }
    }

    await this.#sendByRest(action, payload);
  }

  async #sendByRest(action: Action, payload: Fields): Promise<void> {
    // The request must not overtake earlier chunks or state changes, which go over the WebSocket connection.
    await this.#reply.flush();
    // The reply was cancelled, so nothing was sent. Wait until the attempt is interrupted. Otherwise the handler would
    // assume that its step was stored, and would start the next one.
    if (!this.#reply.isOpen) return this.#interrupting;

    // Use a random idempotency key. The usual keys count from 1 within an attempt, but a task that was sent directly to
    // the agent has only one attempt, so its later runs would reuse them.
    await sendByRest(this.api, action, {
      ...payload,
      idempotency_key: action === "stream_chunk" ? randomUUID() : undefined,
    });
  }
}
