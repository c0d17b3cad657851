// Notices if a tool, a callback or a hook calls the AI SDK directly, so that no budget counts the tokens.
//
// The tokens are not counted here, because the application may report them with `task.use`.

import { AsyncLocalStorage } from "node:async_hooks";
import * as ai from "ai";
import type { Attempt } from "../worker/attempt/attempt.js";
import { kindsOf, noteMissing, storeMarks } from "./uncounted-usage.js";

interface CallWatch {
  attempt: Attempt;
  /** The length of `attempt.ownReports` when the watch began. */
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
  attempt.afterOwnReport = storeMarks;

  const watch: CallWatch = { attempt, reportCount: attempt.ownReports.length, directCallCount: -ownCallCount };
  try {
    return await currentWatch.run(watch, work);
  } finally {
    await reportDirectCalls(watch);
  }
}

/** Call this before a model request too, because a hook such as `prepareStep` may have called the AI SDK. */
export async function reportDirectCalls(watch = currentWatch.getStore()): Promise<void> {
  if (!watch || watch.attempt.hasEnded || watch.directCallCount <= 0) return;
  const { attempt, reportCount } = watch;
  watch.directCallCount = 0;

  const isReported = kindsOf(attempt.ownReports.slice(reportCount)).size > 0;
  if (!isReported) attempt.warn("usage_missing", "a direct call of the AI SDK");
  await noteMissing(attempt, "tokens", "cost");
}
