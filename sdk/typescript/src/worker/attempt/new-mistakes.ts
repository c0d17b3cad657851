// Fails a task whose handler makes a programming mistake, such as a misspelt option, unless an earlier attempt has
// already passed that point. A task that was parked before its code or the library changed can therefore still replay.

import { checkOptionNames } from "../../client/option-names.js";
import { STARTED_CHILD_PREFIX, type StepRecord } from "../replay/records.js";
import type { Attempt } from "./attempt.js";

/** Whether the caller's scope, or a scope around it, has a record that the replay has yet to reach. */
function isCatchingUp(attempt: Attempt): boolean {
  const { replay } = attempt;
  const isAhead = ({ key, kind, status, left_behind }: StepRecord): boolean =>
    !replay.hasReached(key) &&
    !left_behind &&
    !key.startsWith(STARTED_CHILD_PREFIX) &&
    kind !== "message" &&
    status !== "pending";

  return attempt.scope().path.some(({ key }) => replay.records.inside(key).some(isAhead));
}

/**
 * Throws the error, unless the replay is catching up. The task fails even if the handler catches the error. Otherwise
 * the handler could go on, and its replay would then make the call that this attempt has rejected.
 */
export function failIfNew(attempt: Attempt, error: Error): void {
  if (isCatchingUp(attempt)) return;
  attempt.failWith(error);
  throw error;
}

/** Like `checkOptionNames`, for a call in a handler. */
export function checkOptions(
  attempt: Attempt,
  subject: string,
  options: object | undefined,
  known: readonly string[],
  check = checkOptionNames,
): void {
  try {
    check(subject, options, known);
  } catch (error) {
    failIfNew(attempt, error as Error);
  }
}
