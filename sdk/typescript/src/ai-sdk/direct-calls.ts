// Warns if a tool, a callback or a hook calls the AI SDK directly, so that no budget counts the tokens.
//
// The tokens are not counted here, because the application may report them with `task.use`.

import * as ai from "ai";
import { currentContext } from "../worker/attempt/attempt.js";
import { ownReportCount } from "../worker/operations/usage.js";
import type { Scope } from "../worker/replay/scope.js";
import { type AgentRun, currentRun } from "./run.js";

interface CallWatch {
  /** The handler or step in which the run makes its own calls. Its tools and callbacks run in nested steps. */
  ownScope: Scope | undefined;
  /** The calls in that scope. One is the run's own, and any other comes from a hook such as `prepareStep`. */
  ownScopeCallCount: number;
  hasDirectCall: boolean;
}

const watches = new WeakMap<AgentRun, CallWatch>();
let isRegistered = false;

function noteCall({ operationId }: { operationId: string }): void {
  const run = currentRun.getStore();
  const watch = run && watches.get(run);
  const isModelCall = /^ai\.(generate|stream)(Text|Object)$/.test(operationId);
  if (!watch || !isModelCall) return;

  const isInOwnScope = currentContext.getStore()?.scope === watch.ownScope;
  if (isInOwnScope) watch.ownScopeCallCount += 1;
  if (!isInOwnScope || watch.ownScopeCallCount > 1) watch.hasDirectCall = true;
}

/** Runs `work`, which is one call of the AI SDK by `run`. */
export async function watchingDirectCalls<Result>(run: AgentRun, work: () => Promise<Result>): Promise<Result> {
  // A telemetry integration is the AI SDK's hook for all calls of a process.
  if (!isRegistered && "registerTelemetry" in ai) ai.registerTelemetry({ onStart: noteCall });
  isRegistered = true;

  const { attempt } = run;
  const reportCount = ownReportCount(attempt);
  const watch: CallWatch = { ownScope: currentContext.getStore()?.scope, ownScopeCallCount: 0, hasDirectCall: false };
  watches.set(run, watch);

  try {
    return await work();
  } finally {
    const hasReported = ownReportCount(attempt) > reportCount;
    if (watch.hasDirectCall && !hasReported && !attempt.hasEnded) attempt.warn("usage_missing");
  }
}
