// Reports a task that keeps throwing `RetryLater`.
//
// That error uses up no try, and its delay extends the default deadline. If its cause is permanent, such as an
// exhausted quota, nothing ends the task.

import type { Attempt } from "./attempt.js";
import { RETRYING_FOR_DAYS } from "./warnings.js";

/** The default deadline would have ended the task after this long. */
const STALLED_MS = 7 * 86_400_000;
/** A task with fewer attempts may be old only because its start was delayed. */
const ATTEMPTS_MIN = 10;

/** Call this when a step or the handler has thrown `RetryLater`. */
export function warnIfRetryingForDays(attempt: Attempt): void {
  const { replay, task } = attempt;
  const stalledSince = replay.now() - STALLED_MS;
  const isOld = Date.parse(task.created_at) <= stalledSince;
  if (replay.attempt < ATTEMPTS_MIN || !isOld) return;

  for (const { status, ended_ms = 0 } of replay.records.all()) {
    if (status === "completed" && ended_ms > stalledSince) return;
  }
  attempt.warn(RETRYING_FOR_DAYS);
}
