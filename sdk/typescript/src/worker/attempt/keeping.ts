// Lets a task wait inside a step without running that step again.
//
// Parking normally drops the handler, so a replay would start the step from its first line. Instead, the worker *keeps*
// the task: the server parks it, but the handler stays in memory, and may send nothing. When the wait is over, the
// server gives the task back to this process, and the handler continues under the new claim.

import type { Fields } from "../../client/values.js";
import type { Attempt } from "./attempt.js";

/** How often a task that has to wait in its slot asks the server about its waits. */
const POLL_MS = 5_000;
/** The server's limit on the parked tasks that one connection keeps in memory. */
export const KEPT_MAX = 5_000;

export class Keeping {
  /** True from just before the task is parked until the handler may continue. */
  isFrozen = false;
  /** How often the handler has continued. */
  thawCount = 0;
  readonly thawListeners = new Set<() => void>();
  readonly #attempt: Attempt;

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  untilThawed(): Promise<void> {
    return this.#attempt.changed.until(() => !this.isFrozen);
  }

  /** Parks and keeps the task. Resolves once the handler may continue, or the attempt has ended. */
  async park(release: Fields): Promise<void> {
    const attempt = this.#attempt;
    const { replay } = attempt;
    this.isFrozen = true;
    try {
      await attempt.transport.keep?.(attempt, release);
      if (attempt.isLost) return;
      // If this fails, the task is parked again, and the server wakes it at once.
      await attempt.outcomes.refresh().catch(() => {});

      const discardsOutput = replay.isPartlyStreamed || this.#awaitsNewAttempt;
      if (discardsOutput) replay.discardPartialOutput(true);
      replay.outbox.beginClaim(!discardsOutput);
      attempt.children.forgetBlocked();
    } finally {
      this.#thaw();
    }
  }

  /** Waits for a while without parking, because the worker cannot keep the task. */
  async waitInSlot(): Promise<void> {
    const attempt = this.#attempt;
    if (this.#awaitsNewAttempt) attempt.replay.discardPartialOutput(false);
    else if (await attempt.changed.wait(POLL_MS)) return;
    attempt.outcomes.refreshSoon();
    this.#thaw();
  }

  get #awaitsNewAttempt(): boolean {
    return this.#attempt.replay.waits.some(({ needsNewAttempt }) => needsNewAttempt);
  }

  /** Makes every wait check whether it is over, because a parked task gets no notifications. */
  #thaw(): void {
    const attempt = this.#attempt;
    this.isFrozen = false;
    this.thawCount += 1;
    attempt.sendOutbox();
    attempt.wakeEverything();
    if (attempt.hasEnded) return;

    attempt.outcomes.signalEvents();
    attempt.children.askAgain();
    if (attempt.replay.listening.length > 0) attempt.outcomes.signalMessages();
    for (const listener of this.thawListeners) listener();
  }
}
