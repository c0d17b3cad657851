// The steps that refund, accept or dispute another task, so that a replay does not repeat the request.

import { toMicros } from "../../client/agents/amounts.js";
import * as requests from "../../client/agents/refunds.js";
import type { Dispute } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { idempotencyKey, requestStep } from "../operations/steps.js";
import { changedEffectError } from "../replay/record-matching.js";

export async function refund(
  attempt: Attempt,
  taskId: string,
  options: requests.RefundOptions,
): Promise<requests.Refund> {
  // The amount does not identify the step. Otherwise, a replay that computes a different amount would not find the
  // record, and would refund again.
  const step = { name: `refund ${taskId}`, about: options.key ?? null, isEffect: true };
  const post = (): Promise<requests.Refund> =>
    requests.refund(attempt.api, taskId, options, () => idempotencyKey(attempt));
  const made = await requestStep(attempt, step, post);

  if (options.amount !== undefined && toMicros(options.amount, "a refund") !== toMicros(made.amount)) {
    attempt.stop(changedEffectError(step.name));
  }
  return made;
}

export async function accept(attempt: Attempt, taskId: string): Promise<void> {
  const step = { name: `accept ${taskId}`, about: null, isEffect: true };
  await requestStep(attempt, step, () => requests.accept(attempt.api, taskId));
}

export function dispute(attempt: Attempt, taskId: string, reason: string): Promise<Dispute> {
  const step = { name: `dispute ${taskId}`, about: null, isEffect: true };
  return requestStep(attempt, step, async () =>
    requests.openDispute(attempt.api, taskId, reason, await idempotencyKey(attempt)),
  );
}

export function withdrawDispute(attempt: Attempt, taskId: string): Promise<Dispute> {
  const step = { name: `withdraw dispute ${taskId}`, about: null, isEffect: true };
  return requestStep(attempt, step, () => requests.withdrawDispute(attempt.api, taskId));
}
