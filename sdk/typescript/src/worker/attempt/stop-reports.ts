// Tells the server when the steps of an attempt have stopped. A cleanup must not overtake a step that is still running.
// For example, a refund would find nothing to refund if the charge landed after it.
//
// An attempt usually ends with no step running, and then nothing is sent. Otherwise the attempt reports `stopping`, and
// later `stopped`. It also reports `stopped` if the server has ended the claim, because the server cannot know whether
// a step was running.
//
// Aborting a request does not recall it. If a step has ended that way, the report says `interrupted`, and the server
// gives a task that has cleanups a warning.

import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { Unavailable } from "../../client/errors.js";
import { pathOf } from "../../client/http/api.js";
import type { Fields } from "../../client/values.js";
import { causesOf, Interrupted } from "../errors.js";
import { encodeResult } from "../replay/encoding.js";
import { OWN_ORIGIN } from "../replay/records.js";
import type { Scope } from "../replay/scope.js";
import type { Attempt } from "./attempt.js";

/** The server starts a cleanup after this long, even without a report. */
const WAIT_MS = 60_000;
const RETRY_MS = 1_000;
/** The server's limit on the results in one report. */
const RESULTS_MAX = 100;

export class StopReports {
  /**
   * The results of the steps that have an undo, by record key, until the server has stored their records. The undo of a
   * step that returned after a cancellation gets the step's result from here.
   */
  readonly unstoredResults = new Map<string, unknown>();
  /** The reasons with which the signals of the task and of its steps were aborted. */
  readonly abortReasons = new WeakSet<object>();
  readonly #attempt: Attempt;
  #interruptedAt = -Infinity;
  /** How many step functions have yet to return, including those that were abandoned by a timeout or a race. */
  #runningCount = 0;
  #stopping: Promise<boolean> | undefined;

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  get #mayRequestArrive(): boolean {
    return performance.now() - this.#interruptedAt < WAIT_MS;
  }

  /** Notes that an abandoned step has thrown. If a signal may have caused that, a request may still arrive. */
  noteAbandonedError({ hasTakenSignal }: Scope, error: unknown): void {
    // `fetch` rejects with the signal's reason, other clients with errors of their own, and an operation of the task
    // with a new `Interrupted`.
    const hasAbortReason = causesOf(error).some((cause) => this.abortReasons.has(cause as object));
    if (hasAbortReason || (hasTakenSignal && !(error instanceof Interrupted))) this.#interruptedAt = performance.now();
  }

  /** Runs a step's function, and counts it as running until it has returned. */
  async track(work: () => unknown): Promise<unknown> {
    this.#runningCount += 1;
    try {
      return await work();
    } finally {
      this.#runningCount -= 1;
      if (this.#attempt.hasEnded) this.#attempt.changed.notify();
    }
  }

  /** Reports `stopping` if a step or its request may still be running. Call it before the request that ends the attempt. */
  async reportRunningSteps(): Promise<void> {
    // A step that only waited for an operation returns as soon as the interruption reaches it.
    if (this.#runningCount > 0) await nextTurn();
    if (this.#runningCount > 0 || this.#mayRequestArrive) this.#stopping ??= this.#send("stopping", {}, true);
    await this.#stopping;
  }

  /** Reports `stopped` once the attempt's code has returned, if the server waits for that. It never rejects. */
  async reportStopped(): Promise<void> {
    const attempt = this.#attempt;
    await this.reportRunningSteps();
    if (!this.#stopping && !attempt.isLost) return;

    const deadline = performance.now() + WAIT_MS;
    while (this.#runningCount > 0 || (attempt.isLost && attempt.isHandlerRunning)) {
      if (!(await attempt.changed.wait(Math.max(0, deadline - performance.now()), { ref: false }))) return;
    }

    const results = this.#encodedResults();
    const fields = this.#mayRequestArrive ? { interrupted: true } : {};
    const wasAccepted = await this.#send("stopped", { ...fields, results }, false);
    // The results may have made the request too large.
    if (!wasAccepted && results.length > 0) await this.#send("stopped", fields, false);
  }

  #encodedResults(): Fields[] {
    return [...this.unstoredResults].slice(0, RESULTS_MAX).flatMap(([step, value]) => {
      try {
        const { result, state } = encodeResult("a step's result", value);
        return { step, result, state: { ...state, ...OWN_ORIGIN } };
      } catch {
        return [];
      }
    });
  }

  /** Returns false if the report was rejected, or if the server cannot be reached. */
  async #send(route: string, fields: Fields, keepsProcessAlive: boolean): Promise<boolean> {
    const { claim } = this.#attempt;
    const path = `${pathOf("tasks", claim.task_id)}/${route}`;
    const deadline = performance.now() + WAIT_MS;

    for (;;) {
      try {
        await this.#attempt.api.requestOnce("POST", path, { attempt: claim.attempt, ...fields });
        return true;
      } catch (error) {
        if (!(error instanceof Unavailable) || performance.now() > deadline) return false;
      }
      await sleep(RETRY_MS, undefined, { ref: keepsProcessAlive });
    }
  }
}
