// Accompanies a handler, and completes, fails, parks or releases its task.

import { inSpan } from "../client/tracing.js";
import type { Attempt } from "./attempt.js";
import { describe, isAlreadyAnswered, isFatal, Retry } from "./errors.js";
import type { Wait } from "./replay.js";

/** How long a waiting task keeps its slot, since a quick answer spares it a replay. */
const HOLD_MS = 2_000;
/** Enough for branches that start together to reach their operations. */
const SHORT_HOLD_MS = 20;
const DELAY_MS_MAX = 30 * 86_400_000;

type Outcome = { output: unknown } | { error: unknown } | { waits: Wait[] };

export async function supervise(attempt: Attempt, handler: () => Promise<unknown>): Promise<void> {
  try {
    const outcome = attempt.hasEnded ? undefined : await outcomeOf(attempt, handler);
    await attempt.flush();
    if (!outcome) await attempt.send("release", { delay_ms: 0, reason: "the worker is shutting down" });
    else if ("waits" in outcome) await park(attempt, outcome.waits);
    else if ("error" in outcome) await fail(attempt, outcome.error, !isFatal(outcome.error));
    else await complete(attempt, outcome.output);
  } catch (error) {
    attempt.interrupt();
    await fail(attempt, error, false);
  }
}

/** Nothing if the attempt was interrupted from outside. */
async function outcomeOf(attempt: Attempt, handler: () => Promise<unknown>): Promise<Outcome | undefined> {
  const { replay, changed, task } = attempt;
  let returned: Outcome | undefined;
  let isParked = false;
  const settle = (outcome: Outcome): void => {
    if (isParked && "output" in outcome)
      console.warn(`task ${task.id}: the handler went on after it was parked; its result is ignored`);
    returned = outcome;
    changed.notify();
  };
  inSpan(task, attempt.signal, handler).then(
    (output) => settle({ output }),
    (error: unknown) => settle({ error }),
  );
  while (!attempt.hasEnded) {
    // Steps of other branches may commit first, or the next try would repeat them.
    if (returned && !replay.isWorking) {
      attempt.end();
      return returned;
    }
    const { waits } = replay;
    if (await changed.wait(holdMs(waits, attempt.transport.needsSlot))) continue;
    replay.checkWaits();
    isParked = true;
    attempt.interrupt();
    return { waits };
  }
  return undefined;
}

const sleepsMs = (waits: Wait[]): number[] => waits.flatMap(({ until }) => (until ? until - Date.now() : []));

const asDelay = (ms: number): number => Math.max(0, Math.min(Math.round(ms), DELAY_MS_MAX));

function holdMs(waits: Wait[], needsSlot: boolean): number | undefined {
  const sleeps = sleepsMs(waits);
  if (waits.length === 0 || Math.min(...sleeps) <= HOLD_MS) return undefined;
  return needsSlot || sleeps.length === waits.length ? SHORT_HOLD_MS : HOLD_MS;
}

async function park(attempt: Attempt, waits: Wait[]): Promise<void> {
  const { checkpoint } = attempt.replay;
  const sleeps = sleepsMs(waits);
  try {
    await attempt.send("release", {
      checkpoint,
      // The server has all open questions. Naming one reveals an answer that came just now.
      questions: waits.flatMap(({ question }) => question ?? []).slice(0, 1),
      tasks: waits.flatMap(({ child }) => child ?? []),
      sleep_ms: sleeps.length > 0 ? asDelay(Math.min(...sleeps)) : undefined,
    });
  } catch (error) {
    if (!isAlreadyAnswered(error)) throw error;
    await attempt.send("release", { checkpoint, sleep_ms: 0 });
  }
}

async function complete(attempt: Attempt, output: unknown): Promise<void> {
  attempt.replay.checkOutput(attempt.replay.root);
  if (attempt.hasEarlierOutput && attempt.replay.outbox.sentChunks === 0) {
    // Only a chunk discards an earlier attempt's unfinished output.
    await attempt.send("stream_chunk", { part: { type: "step" }, idempotency_key: "end" });
  }
  await attempt.send("complete", { output });
}

async function fail(attempt: Attempt, error: unknown, retry: boolean): Promise<void> {
  await attempt.transport.reportFailure(attempt, error);
  if (retry && Object.keys(attempt.replay.entries).length > 0) {
    attempt.replay.prepareRetry(error);
    await attempt.send("renew", { checkpoint: attempt.replay.checkpointWithoutStep });
  }
  await attempt.send("fail", {
    error: describe(error),
    retry,
    retry_in_ms: error instanceof Retry ? asDelay(error.afterMs) : undefined,
  });
}
