// The rules of money, as a function from the state of each order to the balance of each party. Amounts are in millionths.

import { amountOf, FEE_BPS } from "../market.mjs";

export const feeOn = (amount) => Math.floor((amount * FEE_BPS) / 10_000);

/** The most that an order can cost. */
export const costOf = (order) => (order.op.upTo ? amountOf(order.op.upTo) : order.price);

export const isUnpaid = (order) => order.view?.escrow === "none";

/**
 * Whether an order costs more than its buyer may spend. A handler that works for another owner spends at most what that
 * owner has offered, unless the owner has paid a price that the seller lists. An `upTo` counts only for a metered handler.
 */
export function exceedsPayment(model, order) {
  const sale = model.parentOf(order);
  if (sale?.op.kind !== "order") return false;
  const seller = model.providerOf(sale);
  const { price, metered } = seller.termsOf(sale.op.good);
  const hasListedPrice = price !== undefined || (!metered && !seller.setup.free);
  const offered = sale.op.upTo && !metered ? 0 : costOf(sale);
  return (costOf(sale) === 0 || !hasListedPrice) && costOf(order) > offered;
}

/** The operation with which an order's handler charges, if the buyer's limit has room for it. */
export function chargeOf(model, order) {
  return model.bodyOf(order).find(({ op }) => op.kind === "charge" && amountOf(op.amount) <= amountOf(order.op.upTo));
}

/** What an order has cost its buyer before refunds, whether or not the seller has the money yet. */
export function grossOf(order) {
  if (isUnpaid(order)) return 0;
  if (order.op.upTo) return order.unseenEnd?.charged ?? amountOf(order.view?.charged);
  return order.isCompleted ? order.price : 0;
}

/** Whether a completed order's money still waits for its review or its dispute to end. */
export function isInReview(model, order) {
  if (!order.op.review || grossOf(order) === order.refunded) return false;
  if (order.dispute) return order.dispute === "open";
  return !order.isAccepted && model.skipsSince(order.endedAt.index) === 0;
}

/** How much of the buyer's money is in escrow for an order, and how much has gone to the seller and the platform. */
export function settlementOf(model, order) {
  const kept = grossOf(order) - order.refunded;
  if (isInReview(model, order)) return { held: kept, paid: 0 };
  const held = order.isOpen && !isUnpaid(order) ? costOf(order) - kept : 0;
  return { held, paid: kept };
}

export function predictAccounts(model) {
  const balances = {};
  for (const { name, deposits } of model.parties.values()) balances[name] = { available: deposits, held: 0 };

  let fees = 0;
  for (const order of model.orders.filter(({ hasTask }) => hasTask)) {
    const { held, paid } = settlementOf(model, order);
    balances[order.op.actor].available -= held + paid;
    balances[order.op.actor].held += held;
    balances[order.op.seller].available += paid - feeOn(paid);
    fees += feeOn(paid);
  }
  return { balances, fees };
}

export function observedBalance({ balances }, name) {
  return { available: amountOf(balances[name]?.available), held: amountOf(balances[name]?.held) };
}

/** The parties whose balances at the latest `settled` entry differ from the predicted ones. */
export function mismatches(model) {
  const found = [];
  for (const [name, predicted] of Object.entries(predictAccounts(model).balances)) {
    const observed = observedBalance(model.settled, name);
    if (observed.available !== predicted.available || observed.held !== predicted.held) {
      found.push({ name, predicted, observed });
    }
  }
  return found;
}

/** The least that a buyer can have had for an order since the previous `settled` entry. */
export function leastAvailable(model, order) {
  const { previous, settled } = model;
  const { actor } = order.op;
  let least = observedBalance(previous, actor).available;
  for (const { party, amount } of model.since(previous.index, "debit")) {
    if (party === actor) least -= amountOf(amount);
  }
  for (const other of model.orders) {
    const isNew = (other.seenAt ?? other.vanishedAt) === settled;
    if (other !== order && other.op.actor === actor && isNew) least -= costOf(other);
  }
  return least;
}

/** The ways in which an order may have ended that an erasure has overtaken. Its handler's lines limit the choice. */
function possibleEnds(model, order) {
  const charge = chargeOf(model, order);
  const charges = [];
  if (!charge?.lines.returned) charges.push(0);
  if (charge?.lines.begun) charges.push(amountOf(charge.op.amount));

  const ends = charges.map((charged) => ({ isCompleted: false, charged }));
  // An order that completes with a review is not deleted.
  if (order.lines.finished && !order.op.review) ends.push({ isCompleted: true, charged: charges.at(-1) });
  return ends;
}

/** Chooses, for the orders that have just vanished before their end was seen, possible ends that explain the balances. */
export function explainUnseenEnds(model) {
  function choose([order, ...others]) {
    if (!order) return mismatches(model).length === 0;
    for (const end of possibleEnds(model, order)) {
      order.unseenEnd = end;
      if (choose(others)) return true;
    }
    return false;
  }
  choose(model.orders.filter(({ vanishedAt, endedAt }) => vanishedAt === model.settled && !endedAt));
}
