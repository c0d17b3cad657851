// Records the error of an operation that was rejected before it could do its work, such as a call that the buyer cannot
// afford. The cause may have gone by the time of a replay, which must still take the same path.

import { errorToJson, ReplayDiverged } from "../errors.js";
import { restoreError, serializeError } from "../replay/error-copies.js";
import type { RecordChanges, RecordState, StepRecord } from "../replay/records.js";
import type { Scope } from "../replay/scope.js";
import type { Attempt } from "./attempt.js";

/** Returns a copy of the error that a record stores. Reading a gap in the copy stops the replay. */
export function recordedError(attempt: Attempt, { state, name }: StepRecord): unknown {
  return restoreError(state?.thrown, () => {
    if (attempt.hasEnded) return;
    const message =
      `the handler read a part of the error of step '${name}' that a replay's copy lacks. Catch the error inside the ` +
      "step, and return what the handler needs";
    attempt.stop(new ReplayDiverged(message, name));
  });
}

export function recordRejection(
  { replay }: Attempt,
  scope: Scope,
  error: unknown,
  rejected: RecordState["rejected"] = {},
  changes: RecordChanges = {},
): void {
  const state = { thrown: serializeError(error), rejected };
  replay.recordFailure(scope, error, { ...changes, error: errorToJson(error), state });
}

/** If the handler caught the operation's rejection in an earlier attempt, throws that rejection again. */
export function replayRejection(attempt: Attempt, scope: Scope, record: StepRecord | undefined): void {
  if (record?.status !== "caught" || !record.state?.rejected) return;
  const error = recordedError(attempt, record);
  attempt.replay.recordFailure(scope, error);
  throw error;
}
