// The requests that refund, accept or dispute a task that has ended.

import { type Api, pathOf } from "../http/api.js";
import { checkOptionNames } from "../option-names.js";
import type { Amount } from "../tasks/options.js";
import type { Dispute, TaskView } from "../values.js";
import { toDecimal, toMicros } from "./amounts.js";

/** The options of `refund`. */
export interface RefundOptions {
  /** The amount that the buyer gets back. By default, everything that is left is refunded. */
  amount?: Amount | undefined;
  /** Identifies the refund. Each key refunds a task once. */
  key?: string | undefined;
}

/** Money that a seller has returned to a buyer. */
export interface Refund {
  /** The id of the ledger entry that paid the buyer. */
  id: string;
  amount: string;
  /** True if an earlier request with the same key made the refund. */
  duplicate: boolean;
}

/**
 * Sends a refund. A partial refund without a key gets its key from `makeKey`.
 * @internal
 */
export async function refund(
  api: Api,
  taskId: string,
  options: RefundOptions,
  makeKey: () => string | Promise<string>,
): Promise<Refund> {
  checkOptionNames("refund()", options, ["amount", "key"]);

  const amount = options.amount === undefined ? undefined : toDecimal(toMicros(options.amount, "a refund"));
  const key = options.key ?? (amount === undefined ? undefined : await makeKey());
  const made = await api.request<Refund>("POST", `${pathOf("tasks", taskId)}/refund`, { amount, key });
  return { id: made.id, amount: made.amount, duplicate: made.duplicate };
}

/** @internal */
export async function accept(api: Api, taskId: string): Promise<void> {
  await api.request("POST", `${pathOf("tasks", taskId)}/accept`, {});
}

/** @internal */
export async function openDispute(api: Api, taskId: string, reason: string, key: string): Promise<Dispute> {
  const path = `${pathOf("tasks", taskId)}/dispute`;
  const task = await api.request<{ dispute: Dispute }>("POST", path, { reason, key });
  return task.dispute;
}

/** @internal */
export async function withdrawDispute(api: Api, taskId: string): Promise<Dispute> {
  const path = `${pathOf("tasks", taskId)}/dispute/withdraw`;
  const task = await api.request<{ dispute: Dispute }>("POST", path, {});
  return task.dispute;
}

/** @internal */
export function disputedTasks(api: Api, limit: number | undefined): Promise<TaskView[]> {
  return api.listNewest<TaskView>("/api/v1/tasks?disputed=true", limit, "disputedTasks");
}
