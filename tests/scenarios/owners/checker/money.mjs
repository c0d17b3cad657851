// M1. Money in escrow always has a way out. M2. A price is in escrow, and a stranger spends nobody else's money.

import { amountOf } from "../market.mjs";
import {
  chargeOf,
  costOf,
  exceedsPayment,
  isInReview,
  isUnpaid,
  mismatches,
  predictAccounts,
  settlementOf,
} from "./accounts.mjs";
import { overdue, wrong } from "./model.mjs";

const show = ({ available, held }) => `${available / 1e6} and ${held / 1e6} in escrow`;

/** A wrong balance belongs to the guarantee about what has happened since the balances were last right. */
function guaranteeOfBalances(model) {
  const hasHappened = (...types) => model.since(model.previous.index, ...types).length > 0;
  if (hasHappened("refund", "dispute", "relent", "decide")) return "M5";
  if (hasHappened("delete", "forget", "erase", "skip")) return "M1";
  return "M2";
}

export function* balances(model) {
  for (const [name, balance] of Object.entries(predictAccounts(model).balances)) {
    if (balance.available < 0) yield wrong("M2 a party has spent more than it had", `${name} has ${show(balance)}`);
    if (model.parties.get(name).gone === "erased" && (balance.available !== 0 || balance.held !== 0)) {
      yield wrong("M1 money belongs to an erased account", `${name} should have ${show(balance)}`);
    }
  }
  for (const { name, predicted, observed } of mismatches(model)) {
    const detail = `${name} has ${show(observed)}, not ${show(predicted)}`;
    yield overdue(`${guaranteeOfBalances(model)} a balance differs from the model`, detail);
  }
}

export function* heldPayments(model) {
  for (const order of model.orders) {
    if (order.vanishedAt && order.dispute === "open") yield wrong("M1 a disputed order was deleted", order.id);
    else if (order.vanishedAt && isInReview(model, order)) yield wrong("M1 an order in review was deleted", order.id);
    if (model.providerOf(order).gone === "erased" && isInReview(model, order)) {
      yield overdue("M1 a payment waits for an erased seller", order.id);
    }
  }
}

export function* unpaidPrices(model) {
  for (const order of model.orders.filter((one) => isUnpaid(one) && costOf(one) > 0)) {
    yield wrong("M2 an order's price is not in escrow", order.id);
  }
}

export function* purchases(model) {
  for (const order of model.orders.filter((one) => one.hasTask && exceedsPayment(model, one))) {
    yield wrong("M2 a party has spent its money for a stranger", order.id);
  }
}

export function* charges(model) {
  for (const order of model.orders.filter(({ view, vanishedAt }) => view && !vanishedAt)) {
    const charge = chargeOf(model, order);
    const charged = amountOf(order.view.charged);
    const isRight =
      charged === 0 ? !charge?.lines.returned : charge?.lines.begun && charged === amountOf(charge.op.amount);
    if (!isRight) yield wrong("M2 an order was charged another amount", `${order.id} has ${charged / 1e6}`);
  }
}

/** Whether there is money that an erasure of a party would have to settle. */
function hasMoney(model, name) {
  const { available, held } = predictAccounts(model).balances[name];
  return available + held > 0 || model.orders.some((order) => order.op.seller === name && isInReview(model, order));
}

/** Whether a party has deferred a cleanup that has yet to end. */
function hasPendingCleanup(model, name) {
  const cleanups = model.tasks.filter(({ op }) => op.kind === "cleanup" && op.actor === name);
  return cleanups.some((cleanup) => cleanup.isOpen || (cleanup.lines.begun && model.parentOf(cleanup).isOpen));
}

function hasReasonToRefuse(model, { type, op, party }) {
  if (type === "erase") return hasMoney(model, party) || hasPendingCleanup(model, party);
  if (type === "forget") return model.orders.some((order) => order.op.actor === party && isInReview(model, order));
  const work = model.work.get(op);
  const relatives = [model.parentOf(work), ...model.treeOf(work)].filter(Boolean);
  return relatives.some((one) => one.isOpen || isInReview(model, one));
}

/** Checks the answer to a deletion or an erasure. The state is not known exactly if the request was rushed. */
export function* erasure(model, entry) {
  if (entry.ok) return;
  const detail = `${entry.type} of ${entry.op ?? entry.party}: ${entry.message}`;
  if (entry.code !== "erasure_blocked") yield wrong("M1 an erasure failed without the reason", detail);
  else if (!entry.rush && !hasReasonToRefuse(model, entry))
    yield wrong("M1 an erasure was blocked for nothing", detail);
}

export function* emptyEscrow(model) {
  for (const order of model.orders.filter((one) => one.hasTask && settlementOf(model, one).held > 0)) {
    yield wrong("M1 money is in escrow at the end", order.id);
  }
}

export function* ledger(_, { audit, totals, predictedFees }) {
  if (audit.unbalanced_entries !== 0 || audit.mismatched_accounts !== 0 || audit.sum_micros !== 0) {
    yield wrong("M1 the ledger does not balance", JSON.stringify(audit));
  }
  if (audit.stranded_accounts > 0) yield wrong("M1 the audit finds stranded money", JSON.stringify(audit));
  if (amountOf(totals.fees) !== predictedFees) {
    yield wrong("M2 the platform's fees differ from the model", `${totals.fees}, not ${predictedFees / 1e6}`);
  }
}
