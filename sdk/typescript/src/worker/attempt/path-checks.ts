// Runs before an operation does anything. If the operation follows a failure, the failure is stored first, so that a
// replay takes the same path. If the operation has no record, it is compared with the recorded path (see
// `recorded-path.ts`), and the task stops if the replay has left that path.

import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { awaitedLater } from "../errors.js";
import { targetPrefixOf } from "../replay/recorded-path.js";
import type { StepRecord } from "../replay/records.js";
import { nameOnPath, type Scope } from "../replay/scope.js";
import { childInputChanged, stepNotReplayed } from "../stops.js";
import type { Attempt } from "./attempt.js";

/**
 * Another branch of the handler may still be on its way to the unreached records. A new operation therefore waits until
 * the replay has made no progress for this long, and the task then stops.
 */
const QUIET_MS = 1_000;
/** The longer wait if the handler is known to have parallel branches. */
const PARALLEL_QUIET_MS = 10_000;
const HOLD_POLL_MS = 25;

/**
 * Called when a scope (the handler or a step) goes on: it begins the operation that `next` identifies, writes, or
 * returns. Returns true if output of a failed operation must first be removed from the stream, which takes a new
 * attempt.
 */
export function goOn(attempt: Attempt, scope: Scope, next: string): boolean {
  if (scope.failures.length === 0 && !scope.hasPartialOutput) return scope.needsNewAttempt;

  attempt.replay.goOn(scope, next);
  attempt.sendOutbox();
  return scope.needsNewAttempt;
}

/** Waits inside a scope until the task is parked. The promise resolves only if the worker has kept the task. */
export function awaitNewAttempt(attempt: Attempt, scope: Scope): Promise<void> {
  // Every operation that begins in such a scope waits for the new attempt, so this one needs no work of its own.
  return awaitedLater(attempt.operation({ name: "take back output" }, () => Promise.resolve(), scope));
}

/** Waits until `condition` is false, or until no branch seems able to change that. */
async function holdWhile(attempt: Attempt, scope: Scope, condition: () => unknown): Promise<void> {
  const { replay } = attempt;
  const parent = scope.parent ?? replay.root;
  let progress = replay.progress;
  let quietSince = performance.now();

  await nextTurn();
  while (condition()) {
    attempt.throwIfEnded(scope);
    if (replay.progress !== progress) quietSince = performance.now();
    progress = replay.progress;

    const isParallel = parent.open.size > 1 || replay.pathOf(parent).hasOverlap;
    if (performance.now() - quietSince > (isParallel ? PARALLEL_QUIET_MS : QUIET_MS)) break;
    await sleep(HOLD_POLL_MS);
  }
  attempt.throwIfEnded(scope);
}

/**
 * Checks an operation that has no record. `key` is the key of the record that the operation is about to write. Returns
 * `undefined` if the operation may continue at once.
 */
export function checkNewOperation(attempt: Attempt, scope: Scope, key = scope.key): Promise<void> | undefined {
  const { operation, matchGroup, parent = attempt.replay.root } = scope;
  const { childTarget } = operation;
  const name = nameOnPath(operation);
  const path = attempt.replay.pathOf(parent);
  parent.hasNewOperation = true;

  const hasChangedInput = (): boolean => childTarget !== undefined && path.hasUnmatchedChild(targetPrefixOf(key) ?? "");
  const skipsEffects = (): boolean => path.hasSkippedEffects && !path.mayComeFirst(operation, key);
  // A charge or a message that stays unmatched stops the task later anyway, so stop before the duplicate.
  const unmatchedEffects = () => matchGroup?.matcher.unmatchedEffects() ?? [];
  const hasMismatch = (): unknown =>
    hasChangedInput() || path.divergenceBefore(name) || skipsEffects() || unmatchedEffects().length > 0;

  async function check(): Promise<void> {
    await holdWhile(attempt, scope, hasMismatch);
    if (!hasMismatch()) return;
    if (hasChangedInput()) throw childInputChanged(childTarget ?? "");
    throw (
      path.divergenceBefore(name) ?? stepNotReplayed(skipsEffects() ? [...path.skippedEffects()] : unmatchedEffects())
    );
  }

  return hasMismatch() ? check() : undefined;
}

/** Like `checkNewOperation`, for an operation that may be about to run again although other code has replaced it. */
export function checkRerun(attempt: Attempt, scope: Scope, record: StepRecord): Promise<void> | undefined {
  const path = attempt.replay.pathOf(scope.parent ?? attempt.replay.root);
  const isReplaced = (): boolean => path.effectsInPlaceOf(record).length > 0;

  async function check(): Promise<void> {
    scope.isHeld = true;
    await holdWhile(attempt, scope, isReplaced);
    if (isReplaced()) throw stepNotReplayed(path.effectsInPlaceOf(record));
  }

  return isReplaced() ? check() : undefined;
}
