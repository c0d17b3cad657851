// Counts the tokens of a model's request, and their cost.

import type { Amount } from "../client/options.js";
import { warn } from "../worker/attempt.js";
import { Fatal } from "../worker/errors.js";
import { use } from "../worker/meters.js";
import type { Run } from "./run.js";
import type { StatedUsage } from "./stated-usage.js";

/** What a model has stated about a request. A count that it has not stated is 0. */
export interface ModelUsage {
  inputTokens: number;
  outputTokens: number;
}

/** Gives the cost of a request from the model's name and its usage. */
export type Cost = (model: string, usage: ModelUsage) => Amount | null | undefined;

const warnedModels = new Set<string>();

/** Within the request's step, also after a response that was stopped or broke off. */
export async function reportUsage(run: Run, model: string, { input, output, isFinal }: StatedUsage): Promise<void> {
  if (!input && !output) return isFinal ? warnOnce(model) : undefined;
  const usage = { inputTokens: input ?? 0, outputTokens: output ?? 0 };
  const tokens = { input_tokens: input, output_tokens: output, tokens: usage.inputTokens + usage.outputTokens };
  let cost: Amount | undefined;
  try {
    cost = checked(run.cost?.(model, usage));
  } catch (error) {
    // Another try would pay for the request again.
    await use(run.attempt, tokens);
    return run.attempt.failWith(new Fatal(`cost() has failed for the model "${model}": ${String(error)}`));
  }
  await use(run.attempt, { ...tokens, cost });
}

function checked(amount: Amount | null | undefined): Amount | undefined {
  if (amount === undefined || amount === null) return undefined;
  if (!(Number.isFinite(Number(amount)) && Number(amount) >= 0)) throw new RangeError(`${amount} is no amount`);
  return amount;
}

function warnOnce(model: string): void {
  if (!warnedModels.has(model))
    warn(`the model "${model}" states no usage, so no budget sees its tokens or their cost`);
  warnedModels.add(model);
}
