// Notices if a tool, a callback or a hook calls the AI SDK directly, so that no budget counts the tokens.
//
// The tokens are not counted here, because the application may report them with `task.use`.

import { AsyncLocalStorage } from "node:async_hooks";
import * as ai from "ai";
import type { Attempt } from "../worker/attempt/attempt.js";
import { ownReportCount, use } from "../worker/operations/usage.js";
import { noteUncounted, recordOwnReport, UNCOUNTED_RUNS } from "./uncounted-usage.js";

interface CallWatch {
  attempt: Attempt;
  /** How often the application had reported usage when the watch began. */
  reportCount: number;
  /** The calls that are neither the adapter's own nor reported yet. */
  directCallCount: number;
}

const currentWatch = new AsyncLocalStorage<CallWatch>();
let isRegistered = false;

function noteCall({ operationId }: { operationId: string }): void {
  const watch = currentWatch.getStore();
  if (watch && /^ai\.(generate|stream)(Text|Object)$/.test(operationId)) watch.directCallCount += 1;
}

/** Runs `work`, in which the adapter calls the AI SDK `ownCallCount` times, and reports any further calls. */
export async function watchingDirectCalls<Result>(
  attempt: Attempt,
  { ownCallCount }: { ownCallCount: number },
  work: () => Promise<Result>,
): Promise<Result> {
  // A telemetry integration is the AI SDK's hook for all calls of a process.
  if (!isRegistered && "registerTelemetry" in ai) ai.registerTelemetry({ onStart: noteCall });
  isRegistered = true;

  const watch: CallWatch = { attempt, reportCount: ownReportCount(attempt), directCallCount: -ownCallCount };
  try {
    return await currentWatch.run(watch, work);
  } finally {
    await reportDirectCalls(watch);
  }
}

/** Call this before a model request too, because a hook such as `prepareStep` may have called the AI SDK. */
export async function reportDirectCalls(watch = currentWatch.getStore()): Promise<void> {
  if (!watch || watch.attempt.hasEnded) return;
  await recordOwnReport(watch.attempt);

  if (watch.directCallCount <= 0) return;
  const { attempt, reportCount, directCallCount } = watch;
  watch.directCallCount = 0;
  if (ownReportCount(attempt) > reportCount) return;

  noteUncounted(attempt, "a direct call of the AI SDK", "tokens", "cost");
  if (attempt.hasBudget) await use(attempt, { [UNCOUNTED_RUNS]: directCallCount });
}
