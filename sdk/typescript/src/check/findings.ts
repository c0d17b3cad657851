// Evaluates a replay that `muster-agents check` has stopped. It determines whether the new handler code diverges from
// the task's records (the stored outcomes of its operations), and what the user should do. It does no I/O.
//
// The check stops the handler at each operation that would have to run or wait. `attempt.stops` lists those operations,
// and `attempt.unreached` lists the records that the handler never got to. The replay makes the same checks as a
// worker, so the code diverges only if a worker would stop the task, or if the handler throws.

import { Conflict, NotFound, Unauthorized, Unavailable } from "../client/errors.js";
import { errorToJson, isFatal, ReplayDiverged, Retry, RetryLater, StrictStop } from "../worker/errors.js";
import type { StepRecord } from "../worker/replay/records.js";
import { isMismatch, stepNotReplayed } from "../worker/stops.js";
import { type CheckAttempt, hasFunction } from "./attempt.js";

/**
 * States whether your new code can resume a parked task. The value "ok" means that it can, and "diverges" means that
 * the code does not match the task's records. The value "unserved" means that no handler accepts the task. With
 * "unchecked" or "resumed", the check reached no conclusion.
 */
export type Verdict = "ok" | "diverges" | "unchecked" | "unserved" | "resumed";

/** Explains whether a worker's code can continue one parked task, as reported by `TestServer.check`. */
export interface Finding {
  verdict: Verdict;
  reason: string | null;
  /** The name of the step or other operation at which `TestServer.check` found a problem in replaying the task. */
  step: string | null;
  problem: string | null;
  advice: string | null;
}

const NEW_VERSION = "Undo the change, or declare a new version and keep old workers until these tasks have ended.";
const REVIEW_BY_HAND = "Part of the handler was not checked. Review your changes to that part by hand.";

const finding = (verdict: Verdict, reason: string, step: string | null, problem: string, advice: string): Finding => ({
  verdict,
  reason,
  step,
  problem,
  advice,
});

export const OK: Finding = { verdict: "ok", reason: null, step: null, problem: null, advice: null };
export const RESUMED = finding(
  "resumed",
  "resumed",
  null,
  "The task resumed during the check, so it could not be checked.",
  "Run the check again.",
);

export function unserved(capability: string, version: number | null, hasCapability: boolean): Finding {
  const what = hasCapability ? `version ${version} of '${capability}'` : `the capability '${capability}'`;
  const otherwise = hasCapability ? `, or add ${version} to \`continues\` and check again` : "";
  const advice = `Keep an old worker until these tasks have ended${otherwise}.`;
  const reason = hasCapability ? "version" : "capability";
  return finding("unserved", reason, null, `The new code does not serve ${what}.`, advice);
}

export function unreadable(error: Error): Finding {
  const advice = "Run the check again with the agent key of the worker that parked the task.";
  return finding("unchecked", "unreadable", null, `A request failed: ${error.message}`, advice);
}

/** Returns the finding for a replay. `isStrict` is the worker's option. */
export function judge(attempt: CheckAttempt, isStrict: boolean): Finding {
  const { unreached, stops, replay } = attempt;
  if (attempt.hasEnded && !attempt.fatalError) return RESUMED;
  const error = attempt.fatalError ?? attempt.error ?? errorAtEnd(attempt);
  if (error) return judgeError(attempt, error, isStrict);

  if (unreached[0] && !attempt.hasStopped) {
    const problem = `The handler did not reach ${describeRecord(unreached[0])} in time.`;
    const advice = "Move slow work into a step, or increase the timeout of the check.";
    return finding("unchecked", "timeout", unreached[0].name, problem, advice);
  }

  // A worker would run these steps now, and the records inside or behind them depend on their outcomes.
  const steps = stops.filter(hasFunction);
  const outer = steps.find(({ key }) => unreached[0] || replay.records.inside(key).length > 0)?.path[1];
  if (!outer) return OK;

  const { label } = outer;
  const problem =
    `The check stopped at the ${describeOperation(outer.operation.kind, label)}. That operation would have to run, ` +
    "but the check only replays recorded results.";
  if (outer.isRestored) return finding("unchecked", "unfinished_step", label, problem, REVIEW_BY_HAND);
  return finding("unchecked", "new_step", label, problem, `Check again with \`--added ${label}\`.`);
}

/**
 * Describes an operation for a message, as in `step 'charge'`. The name is left out if it is empty (a sleep) or only
 * repeats the kind (a question without an id).
 */
const describeOperation = (kind = "map", name = ""): string => (name && name !== kind ? `${kind} '${name}'` : kind);

const describeRecord = ({ kind, name }: StepRecord): string => `the recorded ${describeOperation(kind, name)}`;

function judgeError(attempt: CheckAttempt, error: Error, isStrict: boolean): Finding {
  if (error instanceof ReplayDiverged || error instanceof StrictStop) {
    const { type, details } = errorToJson(error);
    const outcome = !isStrict && isMismatch(error) ? "be held" : `fail with ${type}`;
    const step = typeof details.step === "string" ? details.step : null;
    return finding("diverges", type, step, `The task would ${outcome}: ${error.message}`, NEW_VERSION);
  }
  if ([NotFound, Unauthorized, Conflict, Unavailable].some((Class) => error instanceof Class)) return unreadable(error);

  const [unreached] = attempt.unreached;
  const step = unreached?.name ?? null;
  const location = unreached ? `before ${describeRecord(unreached)}` : "after its recorded operations";
  const outcome = outcomeOfRaising(attempt, error, isStrict);
  const problem = `The handler raises ${error.name} ${location}, so the task would ${outcome}: ${error.message}`;

  // Decide whether the new code is to blame for the error. It may not be: the task may be waiting for a retry because
  // the old code threw the same error.
  const isNew = unreached !== undefined || attempt.stops.length > 0 || isFatal(error);
  if (isNew && !(error instanceof Retry)) return finding("diverges", "raises", step, problem, NEW_VERSION);
  return finding("unchecked", "raises", step, problem, "Check whether the old code raises the same error.");
}

function outcomeOfRaising({ replay }: CheckAttempt, error: Error, isStrict: boolean): string {
  if (isFatal(error)) return "fail";
  if (error instanceof RetryLater) return "wait";
  const isHeld = !isStrict && replay.pathOf(replay.root).hasSkippedEffects;
  return `use its tries and ${isHeld ? "be held" : "fail"}`;
}

/**
 * Returns the error that a real worker would throw if it completed or parked the task at this point. Returns
 * `undefined` if the check stopped at a step, because a real worker would run that step and continue.
 */
function errorAtEnd({ replay, hasReturned, hasStopped, stops }: CheckAttempt): Error | undefined {
  if (!hasReturned && stops.some(hasFunction)) return undefined;
  try {
    if (hasReturned) replay.checkEnd(replay.root);
    else replay.checkWaits();
  } catch (error) {
    return error as Error;
  }

  // A worker stops the task for a skipped step only after the wait, at the next new operation or at the end.
  const path = replay.pathOf(replay.root);
  return hasStopped && path.hasSkippedEffects ? stepNotReplayed([...path.skippedEffects()]) : undefined;
}
