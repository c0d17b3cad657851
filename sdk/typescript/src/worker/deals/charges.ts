// Takes payment for a task. The payment is either a fixed price that the handler declares, or amounts that the handler
// bills with `task.charge`. The client limits those charges with the task's `up_to` option.
//
// Amounts are computed in millionths ("micros"). Escrow is money that the server holds for the task until the task
// ends. A charge runs as a step: the server stores a record of it, so that a replay does not charge again.

import { toDecimal, toMicros } from "../../client/agents/amounts.js";
import { InvalidRequest } from "../../client/errors.js";
import type { Amount } from "../../client/tasks/options.js";
import type { Attempt } from "../attempt/attempt.js";
import { checkedAmount } from "../replay/encoding.js";
import { asFatalRejection, type Fatal, libraryFatal } from "../errors.js";
import { isFinished, ROOT } from "../replay/records.js";
import { orderStep } from "../operations/race-waits.js";
import { replayOutcome, requestOperation, retryOrThrow, checkInput } from "../operations/steps.js";

/** Whether the agent submitted this task to itself. Such a task is free, because an agent cannot pay itself. */
const isOwnTask = ({ task }: Attempt): boolean => task.client_agent_id === task.provider_agent_id;

/**
 * Throws unless the task is paid. The server checks the amount when it accepts an order, and the order then keeps its
 * price. This check is still needed, because a task without any payment may have been submitted before the handler had
 * a price.
 */
export function requirePrice(attempt: Attempt, price: bigint): void {
  const { task, replay } = attempt;
  // No payment is due in a dry run (`muster-agents check`), or if a negotiated agreement covers the task.
  if (attempt.isCheck || task.agreement_id || isOwnTask(attempt)) return;

  // A metered task has no fixed price, but may continue if it began before the price was set.
  if (task.escrow === "held" && replay.records.inside(ROOT).length > 0) return;

  const escrowed = task.escrow === "held" ? toMicros(task.price ?? 0) : 0n;
  if (escrowed === 0n) {
    throw libraryFatal(
      `the price of '${task.capability}' is ${toDecimal(price)}, but this task has ${toDecimal(escrowed)} ` +
        `in escrow: submit the task with a price of ${toDecimal(price)}, or negotiate a deal`,
      { clientFault: true },
    );
  }
}

function chargeError({ task }: Attempt, charged: bigint, amount: bigint): Fatal | undefined {
  const rejection = (reason: string): Fatal =>
    asFatalRejection(new InvalidRequest(`cannot charge ${toDecimal(amount)}: ${reason}`, "invalid_amount"));
  if (!task.up_to) return rejection("the client must set `up_to` when it submits the task");
  const remaining = toMicros(task.up_to) - charged;
  if (amount <= remaining) return undefined;
  return rejection(`only ${toDecimal(remaining)} of the task's \`up_to\` limit is left`);
}

export async function charge(attempt: Attempt, rawAmount: Amount): Promise<void> {
  const amount = checkedAmount("a charge", rawAmount);
  const about = toDecimal(amount);

  // The record's key omits the amount. Otherwise a replay that computes a different amount would charge again.
  const operation = {
    ...requestOperation(attempt, { name: "charge", about, isEffect: true }),
    name: "charge",
    label: `charge ${about}`,
    pathLabel: "charge",
  };

  await attempt.operation(operation, async (scope, record) => {
    if (isFinished(record)) {
      checkInput(attempt, operation, record);
      return replayOutcome(attempt, scope, record);
    }

    // In `task.race`, only the first branch to finish wins. Before charging, wait until it is certain that no other
    // branch has already won.
    if (scope.participant) await orderStep(attempt, scope, scope.participant);
    attempt.throwIfEnded(scope);

    // Nothing is awaited between here and `save`, so that the record and the new total are always sent together.
    const isFree = isOwnTask(attempt);
    if (!isFree) {
      const charged = toMicros(attempt.task.charged ?? 0);
      const error = chargeError(attempt, charged, amount);
      if (error) return retryOrThrow(attempt, scope, error, {});
      attempt.task.charged = toDecimal(charged + amount);
    }

    attempt.replay.finish(scope, { status: "completed" });
    return attempt.save(scope, isFree ? undefined : attempt.task.charged);
  });
}
