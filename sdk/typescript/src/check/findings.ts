// Evaluates a replay that `muster-agents check` has stopped. It determines whether the new handler code diverges from
// the task's records (the stored outcomes of its operations), and what the user should do. It does no I/O.
//
// The check stops the handler at each operation that would have to run or wait. `attempt.stops` lists those operations,
// and `attempt.unreached` lists the records that the handler never got to. For example, an unreached record may mean
// that the new code has removed a step.

import { Conflict, NotFound, Unauthorized, Unavailable } from "../client/errors.js";
import { type Part, textOf } from "../client/values.js";
import { isConverted } from "../old-records/checkpoints.js";
import { isFatal, ReplayDiverged, Retry, StrictStop } from "../worker/errors.js";
import { isOpen, ROOT, type StepRecord } from "../worker/replay/records.js";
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

/** Returns the finding for a replay. `streamed` has the parts that are final in the task's stream. */
export function judge(attempt: CheckAttempt, streamed: Part[]): Finding {
  const { unreached, stops, stored, replay } = attempt;
  const error = attempt.fatalError ?? attempt.error;
  if (attempt.hasEnded && !attempt.fatalError) return RESUMED;
  if (error) return judgeError(attempt, error, unreached[0]);
  if (unreached[0] && !attempt.hasStopped) {
    const problem = `The handler did not reach ${describeRecord(unreached[0])} in time.`;
    const advice = "Move slow work into a step, or increase the timeout of the check.";
    return finding("unchecked", "timeout", unreached[0].name, problem, advice);
  }

  const steps = stops.filter((scope) => hasFunction(scope) && scope.isRestored);
  const failed = steps.filter(({ key }) => !isOpen(stored.get(key) as StepRecord));

  // Records that began after a failed step can only be reached through that step, so they do not count as skipped.
  const skipped = unreached.find(({ began = 0 }) => failed.every((scope) => began < scope.began));
  if (skipped) return judgeSkipped(attempt, skipped);

  const endError = errorAtEnd(attempt);
  if (endError) return judgeError(attempt, endError, unreached[0]);
  if (!hasSameText(attempt, textOf(streamed))) {
    const problem =
      "The handler writes text that differs from the text already streamed, so clients would receive a mix of " +
      "both.";
    const advice =
      "If the text varies from run to run, generate it inside a step. Otherwise, your code has changed. " +
      `${NEW_VERSION}`;
    return finding("diverges", "output_differs", null, problem, advice);
  }

  const [unfinishedStep] = unreached[0] ? failed : steps.filter(({ key }) => replay.records.inside(key).length > 0);
  const outer = unfinishedStep?.path[1];
  if (!outer) return OK;

  const problem =
    `The check stopped at the ${describeOperation(outer.operation.kind, outer.label)}. That operation would have to ` +
    "run again, but the check only replays recorded results.";
  return finding("unchecked", "unfinished_step", outer.label, problem, REVIEW_BY_HAND);
}

/**
 * Describes an operation for a message, as in `step 'charge'`. The name is left out if it is empty (a sleep) or only
 * repeats the kind (a question without an id).
 */
const describeOperation = (kind = "map", name = ""): string => (name && name !== kind ? `${kind} '${name}'` : kind);

const describeRecord = ({ kind, name }: StepRecord): string => `the recorded ${describeOperation(kind, name)}`;

function judgeError(attempt: CheckAttempt, error: Error, unreached: StepRecord | undefined): Finding {
  if (error instanceof ReplayDiverged) {
    const problem = `The task would fail with replay_diverged: ${error.message}.`;
    return finding("diverges", "replay_diverged", attempt.diverged?.label ?? null, problem, NEW_VERSION);
  }
  if (error instanceof StrictStop) {
    const problem = `The task would fail with strict_stop: ${error.message}`;
    return finding("diverges", "strict_stop", unreached?.name ?? null, problem, NEW_VERSION);
  }
  if ([NotFound, Unauthorized, Conflict, Unavailable].some((Class) => error instanceof Class)) return unreadable(error);

  const step = unreached?.name ?? null;
  const location = unreached ? `before ${describeRecord(unreached)}` : "after its recorded operations";
  const problem = `The handler raises ${error.name} ${location}: ${error.message}`;

  // Decide whether the new code is to blame for the error. It may not be: the task may be waiting for a retry because
  // the old code threw the same error.
  const isNew = unreached !== undefined || attempt.stops.length > 0 || isFatal(error);
  if (isNew && !(error instanceof Retry)) return finding("diverges", "raises", step, problem, NEW_VERSION);
  return finding("unchecked", "raises", step, problem, "Check whether the old code raises the same error.");
}

/** Returns the finding for a record that the replay has not reached. */
function judgeSkipped(attempt: CheckAttempt, record: StepRecord): Finding {
  const diverges = (reason: string, problem: string, advice = NEW_VERSION): Finding =>
    finding("diverges", reason, record.name, problem, advice);
  if (attempt.hasReturned) return diverges("ends_early", `The handler ends before ${describeRecord(record)}.`);

  const added = attempt.stops.flatMap(({ path }) => path.slice(1)).find(({ isRestored }) => !isRestored);
  if (!added) return diverges("left_behind", `The handler skips ${describeRecord(record)}.`);
  const problem = `The handler reaches a new ${describeOperation(added.operation.kind, added.label)} before ${describeRecord(record)}`;
  if (added.operation.kind === "step") {
    const ifRenamed = "If you renamed the step, set `formerly` to its former name so that it does not run again.";
    const ifAdded = `If you added the step, check again with \`--added ${added.label}\`.`;
    return diverges("new_step", `${problem}.`, `${ifRenamed} ${ifAdded}`);
  }

  if (errorAtEnd(attempt)) return diverges("replay_diverged", `${problem}, and would fail with replay_diverged.`);
  return diverges("left_behind", `${problem}, so the recorded operation may run again.`);
}

/**
 * Returns the error that a real worker would throw if it completed or parked the task at this point. Returns
 * `undefined` if the check stopped at a step, because a real worker would run that step and continue.
 */
function errorAtEnd({ replay, hasReturned, stops }: CheckAttempt): Error | undefined {
  try {
    if (hasReturned) replay.checkOutput(replay.root);
    else if (!stops.some(hasFunction)) replay.checkWaits();
    return undefined;
  } catch (error) {
    return error as ReplayDiverged;
  }
}

/**
 * Whether the replay agrees with the text that was already streamed. Text that the handler wrote outside steps must
 * appear in the stream in the same order. The rest of the stream's text must be as long as the steps' recorded output.
 */
function hasSameText({ droppedOutput: dropped, stored, replay }: CheckAttempt, streamed: string): boolean {
  let offset = 0;
  // Skip the parts that have an id. The stream joins all fragments with the same id at the position of the first one,
  // so their order cannot be compared.
  for (const piece of dropped.filter(({ id }) => id === undefined).map((part) => textOf([part]))) {
    const found = streamed.indexOf(piece, offset);
    if (found < 0) return false;
    offset = found + piece.length;
  }

  if (![...stored.values()].every(hasAllOutput)) return true;
  const records = replay.records.inside(ROOT).flatMap(({ key }) => stored.get(key) ?? []);
  // A record has `marks` once its output is permanently in the stream.
  const stepOutput = records.flatMap(({ marks, output = [] }) => (marks ? (output as Part[]) : []));
  return textOf([...dropped, ...stepOutput]).length === streamed.length;
}

/**
 * Whether a record is known to contain all the output that its operation streamed. Output may be missing if the
 * operation is still open, had an earlier try, is a race, or was converted from a checkpoint.
 */
function hasAllOutput(record: StepRecord): boolean {
  const { kind, status, tries, state } = record;
  // `relayed` is set for a call that copies the output of its child task into this task's stream.
  if (state?.relayed !== undefined) return status === "completed" && !state.output_omitted;
  if (kind !== "step") return kind !== "handler" && kind !== "race";
  return !isConverted(record) && !state?.output_omitted && status === "completed" && tries === 1;
}
