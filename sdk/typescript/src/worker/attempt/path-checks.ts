// Runs before an operation does anything. If the operation follows a failure, the failure is stored first, so that a
// replay takes the same path. If the operation has no record, it is compared with the recorded path (see
// `recorded-path.ts`), and the task stops or gets a warning if the replay has left that path.

import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { awaitedLater } from "../errors.js";
import { pathNameOf, targetPrefixOf } from "../replay/recorded-path.js";
import type { StepRecord } from "../replay/records.js";
import { nameOnPath, type Scope } from "../replay/scope.js";
import type { Attempt } from "./attempt.js";
import { childInputChanged, outputNotTakenBack, stepNotReplayed } from "./warnings.js";

/**
 * Another branch of the handler may still be on its way to the unreached records. A new operation therefore waits until
 * the replay has made no progress for this long.
 */
const QUIET_MS = 1_000;
/** The longer wait if the handler is known to have parallel branches, and the task would otherwise be stopped. */
const PARALLEL_QUIET_MS = 10_000;
const HOLD_POLL_MS = 25;

/**
 * Called when a scope (the handler or a step) goes on: it begins the operation that `next` identifies, writes, or
 * returns. Returns true if output of a failed operation must first be removed from the stream, which takes a new
 * attempt.
 */
export function goOn(attempt: Attempt, scope: Scope, next: string): boolean {
  if (scope.failures.length === 0 && !scope.hasPartialOutput) return scope.needsNewAttempt;

  // A task that was sent directly to an agent never gets a new attempt.
  const canTakeBack = attempt.claim.attempt !== undefined;
  for (const { label, hasPermanentText } of scope.failures) {
    if (hasPermanentText || (scope.hasPartialOutput && !canTakeBack)) attempt.warn(outputNotTakenBack(label));
  }

  attempt.replay.goOn(scope, next, canTakeBack);
  attempt.sendOutbox();
  return scope.needsNewAttempt;
}

/** Waits inside a scope until the task is parked. The promise never resolves. It rejects when the attempt ends. */
export function awaitNewAttempt(attempt: Attempt, scope: Scope): Promise<never> {
  // Every operation that begins in such a scope waits for the new attempt, so this one never gets to its work.
  return awaitedLater(attempt.operation({ name: "take back output" }, () => Promise.resolve(), scope));
}

/**
 * Waits until `condition` is false, or until no branch seems able to change that. Returns the condition's last value.
 */
async function holdWhile(
  attempt: Attempt,
  scope: Scope,
  wouldStop: boolean,
  condition: () => boolean,
): Promise<boolean> {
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
    if (performance.now() - quietSince > (wouldStop && isParallel ? PARALLEL_QUIET_MS : QUIET_MS)) return true;
    await sleep(HOLD_POLL_MS);
  }

  attempt.throwIfEnded(scope);
  return false;
}

/**
 * Checks an operation that has no record. `key` is the key of the record that the operation is about to write. Returns
 * `undefined` if the operation may continue at once.
 */
export function checkNewOperation(attempt: Attempt, scope: Scope, key = scope.key): Promise<void> | undefined {
  const { replay, isStrict } = attempt;
  const { childTarget } = scope.operation;
  const name = nameOnPath(scope.operation);
  const path = replay.pathOf(scope.parent ?? replay.root);

  // `muster-agents check` reports an unmatched child itself, unless a worker would stop for it.
  const prefix = childTarget !== undefined && (isStrict || !attempt.isCheck) ? targetPrefixOf(key) : undefined;
  const hasChangedInput = (): boolean => prefix !== undefined && path.hasUnmatchedChild(prefix);
  const owesOtherPath = (): boolean => path.divergenceBefore(name) !== undefined;
  // A charge or a message that stays unmatched fails the task later anyway, so stop before the duplicate.
  const skipped = (): StepRecord[] => [
    ...new Set([...path.skippedBy(name), ...(scope.matchGroup?.matcher.unmatchedEffects() ?? [])]),
  ];
  const skipsWork = (): boolean => isStrict && skipped().length > 0;

  async function check(): Promise<void> {
    if (hasChangedInput() && (await holdWhile(attempt, scope, isStrict, hasChangedInput))) {
      await attempt.warnBeforeEffect(childInputChanged(childTarget ?? ""), scope);
      return path.forgetChildren(prefix ?? "");
    }

    if (owesOtherPath()) await holdWhile(attempt, scope, true, owesOtherPath);
    const divergence = path.divergenceBefore(name);
    if (divergence) throw divergence;

    if (skipsWork() && (await holdWhile(attempt, scope, true, skipsWork))) {
      const names = skipped().map((record) => record.name || pathNameOf(record));
      await attempt.warnBeforeEffect(stepNotReplayed(names, true), scope);
    }
  }

  return hasChangedInput() || owesOtherPath() || skipsWork() ? check() : undefined;
}
