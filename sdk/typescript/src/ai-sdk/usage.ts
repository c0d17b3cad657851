// Reports the tokens and the cost of a model request to Muster.

import type { Amount } from "../client/tasks/options.js";
import { libraryFatal } from "../worker/errors.js";
import { use } from "../worker/operations/usage.js";
import type { AgentRun } from "./run.js";
import type { BilledUsage, ReportedUsage } from "./reported-usage.js";
import { noteMissing } from "./uncounted-usage.js";

/**
 * A function that receives the model name and the token usage, and returns the cost of the request. If it returns
 * nothing although a budget limits the cost, the task fails with `usage_missing` before its next request.
 */
export type Cost = (model: string, usage: BilledUsage) => Amount | null | undefined;

/** Call this inside the request's step, even if the response was stopped or interrupted. */
export async function reportUsage(run: AgentRun, model: string, reported: ReportedUsage): Promise<void> {
  const usage = reported.billed();
  if (!usage.inputTokens && !usage.outputTokens) {
    if (!reported.isFinal) return;
    run.attempt.warn("usage_missing", model);
    return noteMissing(run.attempt, "tokens", "cost");
  }

  const counts = {
    input_tokens: usage.inputTokens,
    output_tokens: usage.outputTokens,
    tokens: usage.inputTokens + usage.outputTokens,
    cached_tokens: usage.cachedTokens,
    cache_write_tokens: usage.cacheWriteTokens,
    reasoning_tokens: usage.reasoningTokens,
  };

  const tokens = Object.fromEntries(Object.entries(counts).filter(([, count]) => count > 0));

  let cost: Amount | undefined;
  try {
    cost = checkedCost(run.cost?.(model, usage));
  } catch (error) {
    // The task fails without a retry, because another try would pay for the request again.
    await use(run.attempt, tokens);
    return run.attempt.failWith(
      libraryFatal(`the \`cost\` function failed for the model "${model}": ${String(error)}`),
    );
  }

  if (cost !== undefined) return use(run.attempt, { ...tokens, cost });
  if (run.cost && run.attempt.hasBudget) run.attempt.warn("usage_missing", model);
  await use(run.attempt, tokens);
  await noteMissing(run.attempt, "cost");
}

function checkedCost(amount: Amount | null | undefined): Amount | undefined {
  if (amount === undefined || amount === null) return undefined;
  if (!(Number.isFinite(Number(amount)) && Number(amount) >= 0)) {
    throw new RangeError(
      `${amount} is not a valid amount: the \`cost\` function must return a finite number that is 0 or more`,
    );
  }
  return amount;
}
