// M5. A payment can be returned.
//
// Each rule says whether a request `must` succeed (true), must be refused (false) or may do either, and what its success changes.

import { amountOf } from "../market.mjs";
import { feeOn, grossOf, isInReview, predictAccounts } from "./accounts.mjs";
import { wrong } from "./model.mjs";

const leftOf = (order) => grossOf(order) - order.refunded;

function refund(model, order, { amount, key, byBuyer }) {
  if (byBuyer) return { must: false };
  if (order.refundKeys.has(key)) {
    const first = order.refundKeys.get(key);
    if (first.amount === amount) return { must: true };
    // A repeat that leaves out the amount, or that names the amount which "everything" came to, contradicts nothing.
    return amount === undefined || amountOf(amount) === first.returned ? {} : { must: false };
  }

  // An order outlives its buyer if it is the child of another agent's task. Its money would have nowhere to go.
  if (model.clientOf(order).gone === "erased") return { must: false };

  const returned = amount === undefined ? leftOf(order) : amountOf(amount);
  const { available } = predictAccounts(model).balances[order.op.seller];
  const isCovered = isInReview(model, order) || available >= returned - feeOn(returned);
  function effect() {
    order.refundKeys.set(key, { amount, returned });
    order.refunded += returned;
    if (order.dispute && leftOf(order) === 0) order.dispute = "closed";
  }
  return { must: !order.isOpen && returned > 0 && returned <= leftOf(order) && isCovered, effect };
}

function dispute(model, order) {
  const isAllowed = Boolean(model.providerOf(order).setup.disputes);
  return { must: isAllowed && isInReview(model, order), effect: () => (order.dispute = "open") };
}

function relent(_, order) {
  if (order.dispute === "closed") return {};
  return { must: order.dispute === "open", effect: () => (order.dispute = "closed") };
}

function decide(_, order, { amount }) {
  if (order.dispute === "closed") return {};
  function effect() {
    order.refunded += amountOf(amount);
    order.dispute = "closed";
  }
  return { must: order.dispute === "open" && amountOf(amount) <= leftOf(order), effect };
}

function accept(model, order) {
  if (!isInReview(model, order)) return {};
  return { must: order.dispute !== "open", effect: () => (order.isAccepted = true) };
}

const RULES = { refund, dispute, relent, decide, accept };

/** Checks the answer to a request, and applies its effect to the model. */
export function* request(model, entry) {
  const { must, effect } = RULES[entry.type](model, model.work.get(entry.op), entry);
  if (must === true && !entry.ok) yield wrong(`M5 a valid ${entry.type} was refused`, `${entry.op}: ${entry.message}`);
  if (must === false && entry.ok) yield wrong(`M5 an invalid ${entry.type} was accepted`, entry.op);
  if (entry.ok) effect?.();
}
