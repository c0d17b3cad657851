// Implements `task.sleep`, and `task.messages`, which yields the steering messages that users send to a running task.

import { pathOf } from "../client/api.js";
import { MusterError } from "../client/errors.js";
import { asText } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import { Contender } from "./contenders.js";
import { Fatal } from "./errors.js";
import type { StepRecord } from "./records.js";
import { hold, orderTimer, TIMER_MS_MAX, timerStart } from "./rivals.js";
import type { Scope, Wait } from "./scope.js";

const DAY_MS = 86_400_000;
/** A shorter sleep stays on its worker, and extends the deadline only if it would actually pass it. */
const SHORT_SLEEP_MS = 2_000;

/**
 * Extends the task's default deadline if a wait would come close to it. Returns false if the client has set a deadline
 * that is too early.
 */
export async function makeTime(attempt: Attempt, ms: number): Promise<boolean> {
  const leftMs = Date.parse(attempt.task.deadline_at ?? "") - attempt.replay.now();
  const marginMs = ms > SHORT_SLEEP_MS ? DAY_MS : 0;
  const needsExtension = ms + marginMs > leftMs;
  if (!needsExtension) return true;

  try {
    await attempt.send("renew", { needs_ms: Math.round(ms) });
    return true;
  } catch (error) {
    if (error instanceof MusterError && error.details.field === "needs_ms") return false;
    throw error;
  }
}

/** Extends the deadline for a wait that a retry has inherited. The retry is a new task with its own deadline. */
export async function makeTimeAgain(attempt: Attempt, record: StepRecord): Promise<void> {
  const leftMs = (record.state?.until ?? 0) - attempt.replay.now();
  if (!record.attempt && leftMs > 0) await makeTime(attempt, leftMs);
}

/** Waits until `wait.until`, but at most for `msMax`. The task may be parked meanwhile. */
export async function waitUntil(
  attempt: Attempt,
  scope: Scope,
  wait: Wait & { until: number },
  msMax = Infinity,
): Promise<void> {
  if (wait.needsNewAttempt) return attempt.wait(scope, wait, () => false);
  const { now } = attempt.replay;
  const until = Math.min(wait.until, now() + msMax);

  while (now() < until) {
    let isOver = false;
    const end = (): void => {
      isOver = true;
      attempt.wake(scope);
    };
    const timer = setTimeout(end, Math.min(until - now(), TIMER_MS_MAX));
    await attempt.wait(scope, wait, () => isOver || now() >= until).finally(() => clearTimeout(timer));
  }
}

export function sleep(attempt: Attempt, given: number): Promise<void> {
  if (!Number.isFinite(given)) throw new Fatal("the duration of task.sleep() must be a finite number of milliseconds");
  const ms = Math.max(0, Math.round(given));

  // A sleep's key leaves out its duration, which is often computed from the clock.
  return attempt.operation(
    { kind: "sleep", name: "sleep", digest: String(ms), recognition: "sleep" },
    async (scope, record) => {
      if (record?.status === "completed") return;
      let until = record?.status === "waiting" ? record.state?.until : undefined;
      if (until === undefined) {
        until = timerStart(attempt, scope) + ms;
        // In a race, a sleep serves as a timeout, so it may extend beyond the deadline.
        if (!(await makeTime(attempt, ms)) && !scope.path.some(({ operation }) => operation.kind === "race")) {
          // A replay builds this text again, so rewording it could make a parked task diverge.
          throw new Fatal(`a sleep of ${ms} ms would end after the deadline that the task's caller has set`);
        }
        await attempt.begin(scope, { state: { until } });
      } else if (record) {
        await makeTimeAgain(attempt, record);
      }

      await waitUntil(attempt, scope, { until });
      await orderTimer(attempt, scope, until);
      attempt.throwIfEnded(scope);
      attempt.replay.finish(scope, { status: "completed" });
    },
  );
}

export async function* messages(attempt: Attempt, waits: boolean): AsyncGenerator<string, void> {
  const { replay, outcomes } = attempt;
  const scope = attempt.scope();
  const prefix = replay.nextKey(scope, "messages");

  for (let number = 1; ; number += 1) {
    const key = `${prefix}/${number}`;
    const recorded = replay.records.get(key);
    if (!recorded && scope.isReplaying && !waits) return;

    const outer = scope.contender;
    const contender = outer && new Contender(outer, "message", key, outer.clock, replay.now());
    try {
      if (recorded) replay.showMessage(recorded);
      if (recorded) contender?.restore(recorded);
      while (!replay.records.get(key)) {
        const news = outcomes.messageNews;
        if (await takeMessage(attempt, scope, key, contender, waits)) continue;
        if (!waits) return;
        await listen(attempt, scope, contender, news);
      }
    } finally {
      contender?.leave(replay.now());
      if (contender) attempt.changed.notify();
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
  // A framework integration consumes a message by writing it in a step, which a replay may not have reached yet.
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
  contender: Contender | undefined,
  isListener: boolean,
): Promise<boolean> {
  const { outcomes, messageIds } = attempt;
  if (isListener) outcomes.messageReaders += 1;
  try {
    const steering = await readSteering(attempt);
    attempt.throwIfEnded(scope);

    const next = steering.find(({ id }) => !messageIds.has(id));
    if (!next) return false;
    if (contender) {
      await hold(attempt, scope, contender, contender.positionOf(Date.parse(next.inserted_at)));
      attempt.throwIfEnded(scope);
      if (messageIds.has(next.id)) {
        // Another listener has taken it meanwhile.
        contender.end = undefined;
        return true;
      }
    }

    messageIds.add(next.id);
    attempt.replay.takeMessage(scope, key, next.id, next.content, contender?.end?.time);
    return true;
  } finally {
    if (isListener) {
      outcomes.messageReaders -= 1;
      attempt.changed.notify();
    }
  }
}

async function listen(attempt: Attempt, scope: Scope, contender: Contender | undefined, news: number): Promise<void> {
  const { listening } = attempt.replay;
  const hasNews = (): boolean => attempt.outcomes.messageNews !== news;

  listening.push(scope);
  if (contender) contender.hasNews = hasNews;
  attempt.changed.notify();
  await attempt.changed.until(() => attempt.hasEnded || scope.isAborted || hasNews());

  listening.splice(listening.indexOf(scope), 1);
  if (contender) contender.hasNews = undefined;
  attempt.throwIfEnded(scope);
}
