// Waits for a time, and for steering messages.

import { pathOf } from "../client/api.js";
import { MusterError } from "../client/errors.js";
import { asText } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import { now } from "./clock.js";
import { Fatal } from "./errors.js";
import type { Scope, Wait } from "./scope.js";

export const TIMER_MS_MAX = 2 ** 31 - 1;
const DAY_MS = 86_400_000;
/** A shorter sleep keeps its slot, and is worth no request unless it passes the deadline. */
const SHORT_SLEEP_MS = 2_000;

/** Moves a default deadline that a wait comes close to. Returns false if the client's own is in the way. */
export async function makeTime(attempt: Attempt, ms: number): Promise<boolean> {
  const leftMs = Date.parse(attempt.task.deadline_at ?? "") - now();
  if (!(ms + (ms > SHORT_SLEEP_MS ? DAY_MS : 0) > leftMs)) return true;
  try {
    await attempt.send("renew", { needs_ms: Math.round(ms) });
    return true;
  } catch (error) {
    if (error instanceof MusterError && error.details.field === "needs_ms") return false;
    throw error;
  }
}

/** Returns after `msMax` at the latest, unless the task is parked. */
export async function waitUntil(
  attempt: Attempt,
  scope: Scope,
  wait: Wait & { until: number },
  msMax = Infinity,
): Promise<void> {
  if (wait.needsNewAttempt) return attempt.wait(scope, wait, () => false);
  const until = Math.min(wait.until, now() + msMax);
  while (now() < until) {
    let isOver = false;
    const end = (): void => {
      isOver = true;
      attempt.wake(scope);
    };
    const timer = setTimeout(end, Math.min(until - now(), TIMER_MS_MAX));
    await attempt.wait(scope, wait, () => isOver).finally(() => clearTimeout(timer));
  }
}

export function sleep(attempt: Attempt, given: number): Promise<void> {
  if (!Number.isFinite(given)) throw new Fatal("sleep takes a number of milliseconds");
  const ms = Math.max(0, Math.round(given));
  // A sleep's key leaves out its duration, which is often computed from the clock.
  return attempt.operation(
    { kind: "sleep", name: "sleep", digest: String(ms), recognition: "sleep" },
    async (scope, record) => {
      if (record?.status === "completed") return;
      let until = record?.status === "waiting" ? record.state?.until : undefined;
      if (until === undefined) {
        until = now() + ms;
        // In a race a sleep is a timeout, which need not end.
        if (!(await makeTime(attempt, ms)) && !scope.path.some(({ operation }) => operation.kind === "race"))
          throw new Fatal(`a sleep of ${ms} ms would end after the deadline that the task's caller has set`);
        await attempt.begin(scope, { state: { until } });
      }
      await waitUntil(attempt, scope, { until });
      attempt.replay.finish(scope, { status: "completed" });
    },
  );
}

export async function* messages(attempt: Attempt, waits: boolean): AsyncGenerator<string, void> {
  const { replay, outcomes, messageIds } = attempt;
  const scope = attempt.scope();
  const prefix = replay.nextKey(scope, "messages");
  for (let number = 1; ; number += 1) {
    const key = `${prefix}/${number}`;
    const recorded = replay.records.get(key);
    if (recorded) replay.showMessage(recorded);
    while (!replay.records.get(key)) {
      if (scope.isReplaying && !waits) return;
      outcomes.hasNewMessages = false;
      const path = `${pathOf("tasks", attempt.task.id)}/messages?steering=true`;
      const steering = await attempt.api.request<{ id: string; content: string }[]>("GET", path);
      attempt.throwIfEnded(scope);
      const next = steering.find(({ id }) => !messageIds.has(id));
      if (next) {
        messageIds.add(next.id);
        replay.takeMessage(scope, key, next.id, next.content);
      } else if (waits) {
        await attempt.changed.until(() => attempt.hasEnded || outcomes.hasNewMessages);
        attempt.throwIfEnded(scope);
      } else {
        return;
      }
    }
    attempt.sendOutbox();
    yield asText(replay.records.get(key)?.result);
  }
}
