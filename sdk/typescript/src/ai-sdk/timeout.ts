// Warns if an agent has outlasted the AI SDK's `timeout`, which starts again after each question and in each replay.
// The agent is not stopped, because a retry of a task that has timed out must be able to continue.

import type { StepRecord } from "../worker/replay/records.js";
import type { AgentRun } from "./run.js";
import { CALLBACK } from "./settings.js";

/** Call this when a call of the AI SDK has ended. */
export function warnIfPastTimeout(run: AgentRun, ownTimeout: AgentRun["timeout"]): void {
  const timeout = ownTimeout ?? run.timeout;
  const limitMs = typeof timeout === "number" ? timeout : timeout?.totalMs;
  if (limitMs === undefined) return;

  // The last callbacks run after the timeout has been cleared. A step with several tries includes its pauses, and one
  // with nested operations may have waited for a person.
  const { records } = run.attempt.replay;
  const isWork = ({ name, key, tries = 1 }: StepRecord): boolean =>
    !CALLBACK.test(name) && tries === 1 && records.inside(key).length === 0;
  if (workedMs(run.records().filter(isWork), limitMs) > limitMs) run.attempt.warn("option_ignored", "timeout");
}

/** Parallel steps overlap, and their common time counts once. */
function workedMs(steps: StepRecord[], limitMs: number): number {
  let totalMs = 0;
  let countedUntil = 0;
  steps.sort((first, second) => (first.started_ms ?? 0) - (second.started_ms ?? 0));
  for (const { started_ms: start, ended_ms: end } of steps) {
    // The timeout would have aborted a longer step, so that step was parked, for example by a rate limit.
    if (!start || !end || end - start > limitMs) continue;
    totalMs += Math.max(0, end - Math.max(start, countedUntil));
    countedUntil = Math.max(countedUntil, end);
  }
  return totalMs;
}
