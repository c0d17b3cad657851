// Holds an operation in `task.race` back until no operation in another branch (a competitor) can have come first.
// `replay/race-order.ts` has the rules, and this file does the waiting.

import { setImmediate as nextTurn } from "node:timers/promises";
import { type Attempt, warn } from "./attempt.js";
import type { Contender, Position } from "./contenders.js";
import type { Scope } from "./scope.js";

export const TIMER_MS_MAX = 2 ** 31 - 1;

type Reason = "outcome" | "timer" | "step" | "branch";

/** The time from which a new sleep or timeout counts. */
export function timerStart({ replay }: Attempt, { contender, isRestored }: Scope): number {
  return contender && !isRestored ? contender.timerStart(replay.now()) : replay.now();
}

/** Call this before a wait consumes its outcome. `storedAt` is absent if the server did not report a time. */
export async function orderOutcome(attempt: Attempt, scope: Scope, stored?: number, number = 0): Promise<void> {
  const { contender } = scope;
  if (contender) await hold(attempt, scope, contender, contender.positionOf(stored ?? attempt.replay.now(), number));
  else if (scope.isRestored) scope.storedEnd = stored;
}

/** Call this before a sleep, a timeout or a retry delay ends. */
export async function orderTimer(attempt: Attempt, scope: Scope, until: number): Promise<void> {
  const { contender } = scope;
  if (contender) await hold(attempt, scope, contender, contender.positionOf(until), "timer");
  else if (scope.isRestored) scope.storedEnd = until;
}

/** Call this before a step's function runs. */
export async function orderStep(attempt: Attempt, scope: Scope, contender: Contender): Promise<void> {
  await hold(attempt, scope, contender, contender.position(attempt.replay.now()), "step");
  contender.resume(attempt.replay.now(), false);
  attempt.changed.notify();
}

/** Call this before a branch is declared the winner. */
export function orderBranch(attempt: Attempt, scope: Scope, contender: Contender): Promise<void> {
  return hold(attempt, scope, contender, contender.position(attempt.replay.now()), "branch");
}

export async function hold(
  attempt: Attempt,
  scope: Scope,
  contender: Contender,
  end: Position,
  reason: Reason = "outcome",
): Promise<void> {
  contender.hold(end, reason === "timer" ? scope.startedMs : undefined);
  attempt.changed.notify();
  const knownUntil = Math.min(end.time, attempt.replay.now());

  for (;;) {
    attempt.throwIfEnded(scope);
    const ms = delayMs(attempt, contender, reason);
    if (ms > 0) {
      await attempt.changed.wait(ms === Infinity ? undefined : Math.min(ms, TIMER_MS_MAX));
      // A competitor that has just ended an operation must be able to start its next one first.
      await nextTurn();
      continue;
    }

    // A request before every step would cost too much, and only the end of a wait or a branch decides the race.
    const rivals = reason === "step" ? [] : [...contender.rivals()];
    const stale = rivals.filter(({ hasNews, checkedAt }) => hasNews && checkedAt < knownUntil);
    if (stale.length === 0) break;
    await check(attempt, stale);
  }

  contender.isHeld = false;
}

function delayMs(attempt: Attempt, contender: Contender, reason: Reason): number {
  const { replay } = attempt;
  for (const rival of contender.rivals()) {
    const scope = replay.contending.get(rival);
    // This competitor cannot start its wait until a step outside the race has stopped writing, which may take a long
    // time.
    if (reason === "step" && scope && !rival.end && !replay.mayCommit(scope)) continue;
    const ms = rival.delayMs(contender, replay.now(), isReplaying(attempt, rival));
    // Wake the competitor, because its timer is late if the machine was suspended.
    if (ms > 0 && scope && rival.hasNews) attempt.wake(scope);
    if (ms > 0) return ms;
  }

  return 0;
}

/** Whether a competitor has yet to reach recorded operations, which may have ended long ago. */
function isReplaying({ replay }: Attempt, rival: Contender): boolean {
  if (rival.clock.jumps) return true;
  const inner = replay.records.inside(rival.key);
  return inner.some(({ kind, status, key }) => kind !== "message" && status !== "withdrawn" && !replay.hasReached(key));
}

/** Asks the server whether these waits have ended, because a notification may be lost or still on its way. */
async function check(attempt: Attempt, rivals: Contender[]): Promise<void> {
  const { replay, outcomes } = attempt;
  const asked: Contender[] = [];
  for (const rival of rivals) {
    rival.checkedAt = replay.now();
    const wait = replay.contending.get(rival)?.wait;
    if (!wait) outcomes.noteMessages();
    else if (wait.event !== undefined) outcomes.noteEvents(wait.event);
    else if (wait.question || wait.children) asked.push(rival);
  }

  if (asked.length === 0) return;

  for (const rival of asked) rival.isBeingChecked = true;
  await outcomes.refresh().catch((error: Error) => {
    if (!attempt.hasEnded) warn(`task ${attempt.task.id}: cannot read the step records: ${error.message}`);
    attempt.interrupt("lost");
  });
  for (const rival of asked) rival.isBeingChecked = false;
  attempt.changed.notify();
}
