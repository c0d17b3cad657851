// Sends the requests of a task that a hosted agent is running. The task's output and result go over the host's
// WebSocket connection. REST is used when the task pauses to wait for something, and for its step records. A step
// record stores the outcome of a step, so that the step is not repeated when the task runs again.

import { TASK_SLOTS } from "./classes.js";
import { setTimeout as sleep } from "node:timers/promises";
import { type Api, pathOf } from "../client/http/api.js";
import type { Fields, TaskView } from "../client/values.js";
import { errorText, stringify } from "./encoding.js";
import type { Instance } from "./instance.js";
import type { Reply } from "./reply.js";
import type { Attempt } from "../worker/attempt/attempt.js";
import { KEPT_MAX } from "../worker/attempt/keeping.js";
import { Retry } from "../worker/errors.js";
import { reasonOfStatus, type StopReason } from "../worker/attempt/stop-reason.js";
import { type Action, sendByRest, type Transport } from "../worker/attempt/transport.js";

/** Larger chunks go by REST, to stay within the connection's size limit for a value. */
const PART_BYTES_MAX = 512 * 1024;
/**
 * When Muster cancels a task's event, the host fetches the reason before it interrupts the handler. This is the timeout
 * for that request.
 */
const REASON_MS = 2_000;

export class TaskTransport implements Transport {
  readonly #reply: Reply;
  readonly #instance: Instance;
  readonly #eventEnded = Promise.withResolvers<void>();
  /** Whether the attempt is meant to outlast the event, because the task is being parked and kept. */
  #isKeeping = false;
  #failure: unknown;
  #hasRecords = false;
  #interrupting: Promise<void> | undefined;

  constructor(reply: Reply, instance: Instance) {
    this.#reply = reply;
    this.#instance = instance;
  }

  get api(): Api {
    return this.#instance.services.api;
  }

  get needsSlot(): boolean {
    const { isStopping, attempts, keptAttempts, hosted } = this.#instance;
    return isStopping || attempts.size - keptAttempts.size >= (hosted.options.taskSlots ?? TASK_SLOTS);
  }

  get canKeep(): boolean {
    return this.#instance.keptAttempts.size < KEPT_MAX;
  }

  /** Resolves when the attempt no longer needs the event that has brought its claim. */
  serve(attempt: Attempt): Promise<void> {
    this.#reply.signal.addEventListener("abort", () => this.#onCancel(attempt));
    return this.#eventEnded.promise;
  }

  endEvent(): void {
    // Muster normally completes the task when the event ends. But the task may instead have been parked, or have gone
    // back to the queue. This message tells Muster to leave such a task open.
    this.#reply.partValue("released");
    this.#eventEnded.resolve();
  }

  failEvent(error: unknown): void {
    this.#eventEnded.reject(error);
  }

  async keep(attempt: Attempt, release: Fields): Promise<void> {
    const { claim } = attempt;
    await this.#reply.flush();
    if (!this.#reply.isOpen) return this.#interrupting;

    this.#isKeeping = true;
    this.#instance.keptAttempts.set(claim.task_id, attempt);
    // The host began to shut down during the flush.
    if (attempt.isDraining) attempt.interrupt("shutdown", { isLost: true });
    try {
      await sendByRest(this.api, "release", { ...claim, ...release, keep: true });
    } catch (error) {
      // The next claim can arrive before the response, and then a repeated request is rejected.
      if (attempt.claim === claim) attempt.interruptIfClaimLost(error);
    }

    this.endEvent();
    await attempt.changed.until(() => attempt.claim !== claim || attempt.isLost);
  }

  /**
   * Interrupts the attempt after Muster has cancelled the task's event. The cancellation includes no reason, so this
   * method fetches the task and infers the reason from its status.
   */
  #onCancel(attempt: Attempt): void {
    if (this.#isKeeping) return;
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
    // If the handler threw an ordinary error, it is enough to fail the reply to the event. That does not work for a
    // fatal error, a `Retry` error, a step that has used all its retries (`exhausted`), or a replay that has `diverged`.
    // Those need extra options, which only the REST request below supports.
    const needsOptions = payload.exhausted || payload.diverged || this.#failure instanceof Retry;
    if (action === "fail" && payload.retry && !needsOptions) {
      const { step } = (payload.error as { details: Fields }).details;
      if (!step) return reply.fail(this.#failure);
      // `reply.fail` has no way to say which step failed. So build the error that it would produce, add the step's
      // name, and send the error by REST.
      const error = { type: "failed", message: errorText(this.#failure), details: { step } };
      return this.#sendByRest(action, { ...payload, error, retry: undefined });
    }

    this.#hasRecords ||= Array.isArray(payload.records) && payload.records.length > 0;
    // Log lines are stored over REST, and a host that only streams output may have no REST access. So drop the log
    // lines unless the task has sent step records, which need REST anyway.
    if (payload.logs && !this.#hasRecords) return;

    if (action === "stream_chunk" && !payload.records) {
      const { content, kind, metadata, part, resume } = payload;
      const chunk = { content, kind, metadata, part, resume };
      const bytes = Buffer.byteLength(stringify("The chunk", chunk));
      if (bytes <= PART_BYTES_MAX) {
        reply.partValue(chunk);
        return reply.pace(bytes);
      }
    }

    await this.#sendByRest(action, payload);
  }

  async #sendByRest(action: Action, payload: Fields): Promise<void> {
    // The request must not overtake earlier chunks or state changes, which go over the WebSocket connection.
    await this.#reply.flush();
    // If Muster has cancelled the event, the request is not sent. Do not return until the handler has been interrupted,
    // because otherwise the handler would assume that its step was stored, and would start the next one.
    if (!this.#reply.isOpen) return this.#interrupting;
    await sendByRest(this.api, action, payload);
  }
}
