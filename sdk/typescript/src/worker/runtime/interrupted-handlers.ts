// Tracks a worker's interrupted handlers while their `finally` blocks run.

import { type Attempt, warn } from "../attempt/attempt.js";
import { Notifier } from "../notifier.js";
import type { Transport } from "../attempt/transport.js";

/** A handler that ignores its signal must not keep its slot, or the process, for ever. */
const UNWIND_MS = 5_000;

export class InterruptedHandlers {
  readonly changed = new Notifier();
  readonly #attempts = new Set<Attempt>();

  get isEmpty(): boolean {
    return this.#attempts.size === 0;
  }

  /** How many slots of this connection are still in use. */
  countOf(transport: Transport): number {
    return [...this.#attempts].filter((attempt) => attempt.transport === transport).length;
  }

  /**
   * Whether an interrupted handler could still undo this attempt's work. That applies to a handler of the same task or
   * conversation, and to the handler that deferred this cleanup task.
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
