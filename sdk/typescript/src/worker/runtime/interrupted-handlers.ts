// Tracks the handlers that a worker has interrupted but that have not returned yet, typically because their `finally`
// blocks are still running. Such a handler still counts against the number of tasks that the worker may run at once
// (its slots).

import { setTimeout as sleep } from "node:timers/promises";
import { type Attempt, warn } from "../attempt/attempt.js";
import { Notifier } from "../notifier.js";
import type { Transport } from "../attempt/transport.js";

/**
 * How long the worker waits for an interrupted handler. The limit keeps a handler that ignores its abort signal from
 * blocking a slot or a shutdown for ever.
 */
const UNWIND_MS = 5_000;

export class InterruptedHandlers {
  readonly changed = new Notifier();
  readonly #attempts = new Set<Attempt>();
  readonly #reports = new Set<Promise<void>>();

  /** Keeps a report that an attempt's steps have stopped, so that a shutdown can wait for the report. */
  addReport(report: Promise<void>): void {
    this.#reports.add(report);
    void report.then(() => this.#reports.delete(report));
  }

  /** Resolves once all handlers have returned and all reports are sent, or when the time for that has passed. */
  async awaitAll(): Promise<void> {
    const timeout = sleep(UNWIND_MS, undefined, { ref: false });
    await this.changed.until(() => this.isEmpty);
    await Promise.race([Promise.all(this.#reports), timeout]);
  }

  get isEmpty(): boolean {
    return this.#attempts.size === 0;
  }

  /** Returns how many slots of this connection are occupied by interrupted handlers. */
  countOf(transport: Transport): number {
    return [...this.#attempts].filter((attempt) => attempt.transport === transport).length;
  }

  /**
   * Whether the given attempt must wait for an interrupted handler, because that handler's cleanup code could undo the
   * attempt's work. The attempt waits if the handler belongs to the same task or the same conversation. It also waits
   * if the handler registered the attempt's task with `task.defer`.
   */
  conflictsWith({ task: { id, conversation_id, outcome } }: Attempt): boolean {
    return [...this.#attempts].some(
      ({ task }) =>
        task.id === id || task.id === outcome?.task_id || (conversation_id && task.conversation_id === conversation_id),
    );
  }

  /** Keeps an interrupted attempt until its handler and all its steps have ended. */
  async add(attempt: Attempt): Promise<void> {
    const deadline = performance.now() + UNWIND_MS;
    this.#attempts.add(attempt);
    while (attempt.isRunningCode) {
      const wasNotified = await attempt.changed.wait(Math.max(0, deadline - performance.now()));
      if (!wasNotified) break;
    }

    if (attempt.isRunningCode) {
      warn(
        `task ${attempt.task.id}: the handler is still running ${UNWIND_MS} ms after it was stopped. Pass ` +
          "task.signal to slow calls such as fetch(), so that they stop with the handler.",
      );
    }

    this.#attempts.delete(attempt);
    this.changed.notify();
  }
}
