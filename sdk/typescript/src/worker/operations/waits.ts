// Implements `task.sleep`, and `task.messages`, which yields the steering messages that users send to a running task.
//
// The end time of a sleep and each received message are recorded. When the handler is replayed, it therefore wakes at
// the same time and gets the same messages.

import { pathOf } from "../../client/http/api.js";
import { MusterError } from "../../client/errors.js";
import { asText } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { RaceParticipant } from "../replay/race-order.js";
import { libraryFatal } from "../errors.js";
import type { StepRecord } from "../replay/records.js";
import { holdForCompetitors, orderTimer, TIMER_MS_MAX, timerStart } from "./race-waits.js";
import type { Scope, Wait } from "../replay/scope.js";

const DAY_MS = 86_400_000;
const WEEK_MS = 7 * DAY_MS;
/**
 * The longest sleep that counts as short. A short sleep does not park the task (release it from the worker). It extends
 * the task's deadline only if the sleep would otherwise end after that deadline.
 */
const SHORT_SLEEP_MS = 2_000;

/**
 * Extends the task's deadline if a wait of `ms` would end close to it. Only a default deadline can be extended. Returns
 * false if the wait does not fit before a deadline that the client has set.
 */
export async function extendDeadline(attempt: Attempt, ms: number): Promise<boolean> {
  const remainingMs = Date.parse(attempt.task.deadline_at ?? "") - attempt.replay.now();
  const marginMs = ms > SHORT_SLEEP_MS ? DAY_MS : 0;
  const needsExtension = ms + marginMs > remainingMs;
  if (!needsExtension) return true;

  try {
    await attempt.send("renew", { needs_ms: Math.round(ms) });
    return true;
  } catch (error) {
    if (error instanceof MusterError && error.details.field === "needs_ms") return false;
    throw error;
  }
}

/** Whether the task has finished no step for a week. `RetryLater` then extends its deadline no more. */
export function isStalled({ replay, task }: Attempt): boolean {
  const weekAgo = replay.now() - WEEK_MS;
  const isRecent = ({ status, ended_ms = 0 }: StepRecord): boolean => status === "completed" && ended_ms >= weekAgo;
  return Date.parse(task.created_at) < weekAgo && !Iterator.from(replay.records.all()).some(isRecent);
}

/**
 * Extends the task's deadline if the task is a retry that continues a wait of the original task. The original task's
 * deadline was extended for that wait, but a retry is a new task with a new deadline.
 */
export async function extendDeadlineForRetry(attempt: Attempt, record: StepRecord): Promise<void> {
  const remainingMs = (record.state?.until ?? 0) - attempt.replay.now();
  // `attempt` is 0 in a record that was copied from the original task.
  if (!record.attempt && remainingMs > 0) await extendDeadline(attempt, remainingMs);
}

/**
 * Waits until `wait.until`. The task may be parked meanwhile. With `pollMs`, the wait also ends after that time, and
 * whenever the server has woken the task.
 */
export async function waitUntil(
  attempt: Attempt,
  scope: Scope,
  wait: Wait & { until: number },
  pollMs?: number,
): Promise<void> {
  const { keeping, replay } = attempt;
  const { thawCount } = keeping;
  const until = Math.min(wait.until, replay.now() + (pollMs ?? Infinity));
  const isOver = (): boolean => replay.now() >= until || (pollMs !== undefined && keeping.thawCount > thawCount);

  while (!isOver()) {
    let hasTimerFired = false;
    const onTimer = (): void => {
      hasTimerFired = true;
      attempt.wake(scope);
    };
    const timer = setTimeout(onTimer, Math.min(until - replay.now(), TIMER_MS_MAX));
    await attempt.wait(scope, wait, () => hasTimerFired || isOver()).finally(() => clearTimeout(timer));
  }
}

export function sleep(attempt: Attempt, durationMs: number): Promise<void> {
  if (!Number.isFinite(durationMs)) {
    throw libraryFatal("the duration of task.sleep() must be a finite number of milliseconds");
  }
  const ms = Math.max(0, Math.round(durationMs));

  // A sleep's key leaves out its duration, which is often computed from the clock.
  return attempt.operation(
    { kind: "sleep", name: "sleep", digest: String(ms), recognition: "sleep" },
    async (scope, record) => {
      if (record?.status === "completed") return;
      let until = record?.status === "waiting" ? record.state?.until : undefined;
      if (until === undefined) {
        until = timerStart(attempt, scope) + ms;
        // A sleep that would end after the task's deadline is an error, except in a race. There the sleep serves as a
        // timeout, and another branch may finish first.
        if (!(await extendDeadline(attempt, ms)) && !scope.path.some(({ operation }) => operation.kind === "race")) {
          // Do not reword this message. A task that is still waiting may have used the message in the input of a child
          // task. When the waiting task is replayed, it must build the same input again.
          throw libraryFatal(`a sleep of ${ms} ms would end after the deadline that the task's caller has set`, {
            clientFault: true,
          });
        }
        await attempt.commitWaiting(scope, { state: { until } });
      } else if (record) {
        await extendDeadlineForRetry(attempt, record);
      }

      await waitUntil(attempt, scope, { until });
      await orderTimer(attempt, scope, until);
      attempt.throwIfEnded(scope);
      attempt.replay.finish(scope, { status: "completed" });
    },
  );
}

/** A restart of the stream removes the marks, so the records of this task's earlier attempts count too. */
function isBehindEarlierAttempt({ replay }: Attempt, scope: Scope): boolean {
  const isOwnProgress = ({ attempt, status }: StepRecord): boolean => Boolean(attempt) && status === "completed";
  return scope.isReplaying || replay.pathOf(scope).skippedEffects().some(isOwnProgress);
}

export async function* messages(attempt: Attempt, shouldWait: boolean): AsyncGenerator<string, void> {
  const { replay, outcomes } = attempt;
  const scope = attempt.scope();
  const prefix = replay.nextKey(scope, "messages");

  for (let number = 1; ; number += 1) {
    const key = `${prefix}/${number}`;
    const recorded = replay.records.get(key);
    // An earlier attempt ran past this point without finding another message, so the replay must not find one either.
    if (!recorded && !shouldWait && isBehindEarlierAttempt(attempt, scope)) return;

    const outer = scope.participant;
    const participant = outer && new RaceParticipant(outer, "message", key, outer.clock, replay.now());
    try {
      if (recorded) replay.sendMessagePart(recorded);
      if (recorded) participant?.restore(recorded);
      while (!replay.records.get(key)) {
        const seenSignals = outcomes.messageSignals;
        if (await takeMessage(attempt, scope, key, participant, shouldWait)) continue;
        if (!shouldWait) return;
        await listen(attempt, scope, participant, seenSignals);
      }
    } finally {
      participant?.leave(replay.now());
      if (participant) attempt.changed.notify();
    }

    attempt.sendOutbox();
    yield asText(replay.records.get(key)?.result);
  }
}

interface SteeringMessage {
  id: string;
  content: string;
  inserted_at: string;
}

/**
 * Returns all steering messages of the task, oldest first. The ids of those already consumed are in
 * `attempt.messageIds`.
 */
export async function readSteering({ api, task, messageIds, replay }: Attempt): Promise<SteeringMessage[]> {
  const steering = await api.request<SteeringMessage[]>("GET", `${pathOf("tasks", task.id)}/messages?steering=true`);
  if (steering.every(({ id }) => messageIds.has(id))) return steering;
  // A framework integration consumes a message by writing it to the stream inside a step. This replay may not have
  // reached that step yet, so also look for consumed messages in the recorded output.
  for (const { status, output = [] } of replay.records.all()) {
    for (const part of output) {
      if (status === "completed" && part.type === "message") messageIds.add(part.id);
    }
  }
  return steering;
}

/** Consumes and records the next steering message. Returns false if there is none. */
async function takeMessage(
  attempt: Attempt,
  scope: Scope,
  key: string,
  participant: RaceParticipant | undefined,
  isListener: boolean,
): Promise<boolean> {
  const { outcomes, messageIds } = attempt;
  if (isListener) outcomes.messageReaders += 1;
  try {
    const steering = await readSteering(attempt);
    attempt.throwIfEnded(scope);

    const next = steering.find(({ id }) => !messageIds.has(id));
    if (!next) return false;
    if (participant) {
      await holdForCompetitors(attempt, scope, participant, participant.positionOf(Date.parse(next.inserted_at)));
      attempt.throwIfEnded(scope);
      if (messageIds.has(next.id)) {
        // Another listener has consumed the message meanwhile. Returning true makes the caller look for the next
        // message.
        participant.end = undefined;
        return true;
      }
    }

    messageIds.add(next.id);
    attempt.replay.recordMessage(scope, key, next.id, next.content, participant?.end?.time);
    return true;
  } finally {
    if (isListener) {
      outcomes.messageReaders -= 1;
      attempt.changed.notify();
    }
  }
}

async function listen(
  attempt: Attempt,
  scope: Scope,
  participant: RaceParticipant | undefined,
  seenSignals: number,
): Promise<void> {
  const { listening } = attempt.replay;
  const hasNewSignal = (): boolean => attempt.outcomes.messageSignals !== seenSignals;

  listening.push(scope);
  if (participant) participant.mayHaveEnded = hasNewSignal;
  attempt.changed.notify();
  await attempt.changed.until(() => attempt.hasEnded || scope.isAborted || hasNewSignal());

  listening.splice(listening.indexOf(scope), 1);
  if (participant) participant.mayHaveEnded = undefined;
  attempt.throwIfEnded(scope);
}

/** Warns if a steering message has stayed unread. In a conversation, it becomes the next turn instead. */
export async function warnOfLateMessages(attempt: Attempt): Promise<void> {
  const mayHaveMessage = attempt.hasSteeredAgent || attempt.outcomes.messageSignals > 0;
  if (!mayHaveMessage || attempt.task.conversation_id) return;

  // The handler has finished, so a failed check must not fail the task.
  const messages = await readSteering(attempt).catch(() => []);
  if (messages.every(({ id }) => attempt.messageIds.has(id))) return;
  attempt.warn("message_unread");
}
