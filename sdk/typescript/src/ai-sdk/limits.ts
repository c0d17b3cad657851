// Continues the AI SDK's `timeout` and `stopWhen`, which the SDK starts again after each question and in each replay.

import type { ModelMessage, StepResult, StopCondition, TimeoutConfiguration, ToolSet } from "ai";
import type { Records, StepRecord } from "../worker/replay/records.js";

type Condition = StopCondition<ToolSet>;

/** Ends a call of the AI SDK that has only run the approved tools, because the agent has reached its `stopWhen`. */
export class StopReached extends Error {
  /** @param responses The message with the results of those tools. */
  constructor(readonly responses: ModelMessage[]) {
    super("the agent has reached its `stopWhen`");
  }
}

/** Returns conditions that also get `earlierSteps`, the model's responses before the newest question. */
export const continuing = (stopWhen: Condition | Condition[], earlierSteps: StepResult<ToolSet>[]): Condition[] =>
  [stopWhen]
    .flat()
    .map((condition) => (options) => condition({ ...options, steps: [...earlierSteps, ...options.steps] }));

/** The AI SDK checks its conditions only after a response, so it would always make a request after a question. */
export async function throwIfStopReached(conditions: Condition[], responses: ModelMessage[]): Promise<void> {
  const results = await Promise.all(conditions.map(async (condition) => condition({ steps: [] })));
  if (results.some(Boolean)) throw new StopReached(responses);
}

/** Returns how much of the timeout is left after these steps of a run, or `undefined` if there is no timeout. */
export function msLeft(
  timeout: TimeoutConfiguration<ToolSet> | undefined,
  steps: () => StepRecord[],
  records: Records,
): number | undefined {
  const limitMs = typeof timeout === "number" ? timeout : timeout?.totalMs;
  return limitMs === undefined ? undefined : limitMs - workedMs(steps().flatMap((step) => workIn(step, records)));
}

/**
 * A step with operations inside it may have waited for a person, and one with several tries includes its pauses. The
 * steps that a retry has inherited do not count either, so that a task which has timed out can be retried.
 */
function workIn(record: StepRecord, records: Records): StepRecord[] {
  const inner = records.inside(record.key);
  if (inner.length > 0) return inner.flatMap((it) => workIn(it, records));
  return record.kind === "step" && record.attempt && (record.tries ?? 1) === 1 ? [record] : [];
}

/** Parallel steps overlap, and their common time counts once. */
function workedMs(steps: StepRecord[]): number {
  let totalMs = 0;
  let countedUntil = 0;
  steps.sort((first, second) => (first.started_ms ?? 0) - (second.started_ms ?? 0));
  for (const { started_ms: start, ended_ms: end } of steps) {
    if (!start || !end) continue;
    totalMs += Math.max(0, end - Math.max(start, countedUntil));
    countedUntil = Math.max(countedUntil, end);
  }
  return totalMs;
}
