// Makes the operations in `task.race` continue in the order in which they really ended. A race has several branches,
// and each operation in a branch is a participant. A participant is held back while an operation in another branch (a
// competitor) could still turn out to have ended earlier. `replay/race-order.ts` has the rules, and this file does the
// waiting.
//
// A worker may resume a task long after its waits have ended. If the branches were then compared in real time, the
// wrong one could win. Each branch therefore has a virtual clock, which shows the time that the branch would have
// reached without that delay. A time on such a clock is called a position.

import { setImmediate as nextTurn } from "node:timers/promises";
import { type Attempt, warn } from "../attempt/attempt.js";
import type { RaceParticipant, RacePosition } from "../replay/race-order.js";
import type { Scope } from "../replay/scope.js";

export const TIMER_MS_MAX = 2 ** 31 - 1;

type HoldReason = "outcome" | "timer" | "step" | "branch";

/**
 * Returns the start time for a new sleep or timeout. Inside a race, that time comes from the branch's virtual clock.
 */
export function timerStart({ replay }: Attempt, { participant, isRestored }: Scope): number {
  return participant && !isRestored ? participant.timerStart(replay.now()) : replay.now();
}

/**
 * Waits until no operation in another branch of the race can have ended before this one. Call it when a wait has
 * received its outcome (such as an answer), before using that outcome. `storedAt` is the time at which the server
 * stored the outcome.
 */
export async function orderOutcome(attempt: Attempt, scope: Scope, storedAt: number, eventNumber = 0): Promise<void> {
  const { participant } = scope;
  if (participant) {
    const end = participant.positionOf(storedAt, eventNumber);
    await holdForCompetitors(attempt, scope, participant, end);
  } else if (scope.isRestored) {
    // This wait was started outside any race, but a branch of a race may be awaiting its promise. Remember when the
    // wait ended, so that the race can treat the branch as having continued at that time.
    scope.storedEnd = storedAt;
  }
}

/**
 * Waits until no other branch of the race can have finished before this timer. Call it before ending a sleep, a timeout
 * or a retry delay.
 */
export async function orderTimer(attempt: Attempt, scope: Scope, until: number): Promise<void> {
  const { participant } = scope;
  if (participant) await holdForCompetitors(attempt, scope, participant, participant.positionOf(until), "timer");
  else if (scope.isRestored) scope.storedEnd = until;
}

/**
 * Waits for the other branches of the race that may have finished earlier. Call it before running a step's function.
 */
export async function orderStep(attempt: Attempt, scope: Scope, participant: RaceParticipant): Promise<void> {
  await holdForCompetitors(attempt, scope, participant, participant.position(attempt.replay.now()), "step");
  // Restart the branch's clock. `false` says that the step did not wait for an outcome or a timer.
  participant.resume(attempt.replay.now(), false);
  attempt.changed.notify();
}

/**
 * Waits until no other branch can have finished before this one. Call it before declaring the branch the winner of its
 * race.
 */
export function orderBranch(attempt: Attempt, scope: Scope, participant: RaceParticipant): Promise<void> {
  return holdForCompetitors(attempt, scope, participant, participant.position(attempt.replay.now()), "branch");
}

/**
 * Holds a participant back until no competitor can end before the position `end`. The function first waits for the
 * competitors that are still running. It then asks the server whether any waiting competitor has ended unnoticed.
 */
export async function holdForCompetitors(
  attempt: Attempt,
  scope: Scope,
  participant: RaceParticipant,
  end: RacePosition,
  reason: HoldReason = "outcome",
): Promise<void> {
  participant.hold(end, reason === "timer" ? scope.startedMs : undefined);
  attempt.changed.notify();
  const knownUntil = Math.min(end.time, attempt.replay.now());

  for (;;) {
    attempt.throwIfEnded(scope);
    const ms = delayMs(attempt, participant, reason);
    if (ms > 0) {
      await attempt.changed.wait(ms === Infinity ? undefined : Math.min(ms, TIMER_MS_MAX));
      // Yield to the event loop, so that a branch that has just ended an operation can start its next operation first.
      await nextTurn();
      continue;
    }

    // Do not query the server before a step. That would be expensive, and starting a step does not decide the race.
    const competitors = reason === "step" ? [] : [...participant.competitors()];
    // A waiting competitor may have ended without this worker knowing. Find the competitors that have not been checked
    // with the server since `knownUntil`.
    const stale = competitors.filter(({ mayHaveEnded, checkedAt }) => mayHaveEnded && checkedAt < knownUntil);
    if (stale.length === 0) break;
    await refreshWaits(attempt, stale);
  }

  participant.isHeld = false;
}

function delayMs(attempt: Attempt, participant: RaceParticipant, reason: HoldReason): number {
  const { replay } = attempt;
  for (const competitor of participant.competitors()) {
    const scope = replay.raceScopes.get(competitor);
    // While a step outside the race is writing output, a competitor cannot store its result. That can last a long time,
    // so a step in the race does not wait for such a competitor before it starts.
    if (reason === "step" && scope && !competitor.end && !replay.mayCommit(scope)) continue;
    if (competitor.isSilentBranch && !competitor.end && outsideWaitMayBeOver(attempt)) return Infinity;
    const ms = competitor.delayMs(participant, replay.now(), isReplaying(attempt, competitor));
    // Wake the competitor, so that it checks the time. If the machine was suspended, its timer may be due without
    // having fired.
    if (ms > 0 && scope && competitor.mayHaveEnded) attempt.wake(scope);
    if (ms > 0) return ms;
  }

  return 0;
}

/** Whether a restored wait outside any race is fetching its event, or storing its end. */
function outsideWaitMayBeOver({ replay }: Attempt): boolean {
  return replay.working
    .values()
    .filter((scope) => scope.isRestored && scope.operation.kind !== "step")
    .filter((scope) => !scope.participant && replay.mayCommit(scope))
    .some((scope) => scope.operation.kind === "event" || scope.storedEnd !== undefined);
}

/**
 * Whether a competitor still has recorded operations to replay. Those operations may have ended long ago, so the
 * competitor may turn out to have won.
 */
function isReplaying({ replay }: Attempt, competitor: RaceParticipant): boolean {
  // `jumps` means that no record shows how far the competitor's branch got in earlier attempts.
  if (competitor.clock.jumps) return true;
  const inner = replay.records.inside(competitor.key);
  return inner.some(({ kind, status, key }) => kind !== "message" && status !== "withdrawn" && !replay.hasReached(key));
}

/** Asks the server whether these waits have ended, because a notification may be lost or still on its way. */
async function refreshWaits(attempt: Attempt, competitors: RaceParticipant[]): Promise<void> {
  const { replay, outcomes } = attempt;
  const toRefresh: RaceParticipant[] = [];
  for (const competitor of competitors) {
    competitor.checkedAt = replay.now();
    const wait = replay.raceScopes.get(competitor)?.wait;
    // A competitor without a `wait` is a `task.messages` loop, which waits for a message from the user.
    if (!wait) outcomes.signalMessages();
    else if (wait.event !== undefined) outcomes.signalEvents(wait.event);
    else if (wait.question || wait.children) toRefresh.push(competitor);
  }

  if (toRefresh.length === 0) return;

  for (const competitor of toRefresh) competitor.isBeingChecked = true;
  await outcomes.refresh().catch((error: Error) => {
    if (!attempt.hasEnded) warn(`task ${attempt.task.id}: cannot read the step records: ${error.message}`);
    attempt.interrupt("lost");
  });
  for (const competitor of toRefresh) competitor.isBeingChecked = false;
  attempt.changed.notify();
}
