// M3. Prices belong to capabilities. M4. An accepted order keeps its terms. M9. The buyer's loop works with any seller.
//
// An order that a handler places may meet any of the terms that its seller has had since the action that led to the order.

import { amountOf, defaultPriceOf, lineageOf } from "../market.mjs";
import { costOf, isUnpaid, leastAvailable } from "./accounts.mjs";
import { wrong } from "./model.mjs";

const termsFor = (model, order) => model.providerOf(order).termsSince(order.op.good, model.originOf(order));
const lowestPriceIn = ({ price, floor }) => amountOf(floor ?? price);

const listedPriceIn = ({ price }, seller) => amountOf(price ?? defaultPriceOf(seller.setup));

/** Whether an order offers less than some terms of its seller demand. A limit for charges is not a price. */
function isTooCheap(model, order, terms) {
  if (terms.metered) return costOf(order) === 0;
  return order.price < listedPriceIn(terms, model.providerOf(order));
}

/** The error codes that the state of an order's agreement justifies. */
function faultsOfAgreement(model, order) {
  const agreed = model.work.get(order.op.deal)?.lines.agreed;
  if (!agreed) return [];
  const before = (type) => model.since(agreed.index, type).filter(({ index }) => index < model.originOf(order));
  const codes = [];
  if (before("revoke").some(({ op }) => op === order.op.deal)) codes.push("agreement_withdrawn");
  if (!model.providerOf(order).setup.lastingDeals && before("skip").length > 0) codes.push("agreement_expired");
  return codes;
}

/** The error codes with which an order may be refused once its price is settled. */
function reasonsToRefuse(model, order) {
  const { op } = order;
  const seller = model.providerOf(order);
  const terms = termsFor(model, order);
  const codes = faultsOfAgreement(model, order);
  if (seller.gone) codes.push("not_found", "agent_unavailable");
  if (seller.setup.closed) codes.push("forbidden");
  if (terms.some(({ state }) => state === "unregistered")) codes.push("capability_mismatch");
  // A library reports a deal that has ended, or whose seller has left, as NoDeal.
  const mayHaveExpired = op.offer && model.skipsSince(order.lines.begun.index) > 0;
  if ((op.offer || op.deal) && (codes.length > 0 || mayHaveExpired)) codes.push("no_deal");
  if (!op.offer && !op.deal && terms.some((one) => isTooCheap(model, order, one))) codes.push("invalid_amount");
  if (leastAvailable(model, order) < costOf(order)) codes.push("insufficient_balance");
  return codes;
}

function mayFindNoDeal(model, order) {
  const seller = model.providerOf(order);
  if (seller.gone || seller.isRaw || seller.setup.closed || seller.setup.brokenOffers) return true;
  if (model.skipsSince(order.lines.begun.index) > 0) return true;
  const refuses = (terms) => terms.state !== "served" || amountOf(order.op.limit) < lowestPriceIn(terms);
  return termsFor(model, order).some(refuses);
}

function* judgeRefusal(model, order) {
  const { raised, unlisted, priced } = order.lines;
  const detail = `${order.id}: ${raised?.code} ${raised?.message}`;
  if (unlisted) {
    const isOff = model.providerOf(order).gone || termsFor(model, order).some(({ state }) => state === "unregistered");
    if (!isOff) yield wrong("M3 a search missed a seller", order.id);
  } else if (order.op.offer && !priced) {
    if (raised.code !== "no_deal") yield wrong("M9 a negotiation failed with another error than NoDeal", detail);
    else if (!mayFindNoDeal(model, order)) yield wrong("M9 a willing seller made no deal", detail);
  } else if (!reasonsToRefuse(model, order).includes(raised.code)) {
    yield wrong("M4 a valid order was refused", detail);
  }
}

/** A request may fail in any way if its task is ended, or its agent removed, while the request is on its way. */
function wasOvertaken(model, work) {
  const parent = model.parentOf(work);
  const hasLostTask = parent && !parent.isOpen && !parent.isCompleted;
  return Boolean(model.clientOf(work).gone || hasLostTask);
}

function* judgeMessage(model, send) {
  const sender = model.clientOf(send).setup;
  const recipient = model.parties.get(send.op.to);
  const versions = [sender.versions, recipient.setup.versions];
  const sharesVersion = !(versions.includes("signed") && versions.includes(undefined));
  if (sharesVersion && !recipient.gone && !recipient.setup.closed) {
    yield wrong("M9 a message was refused", `${send.id}: ${send.lines.raised.message}`);
  }
}

/** A seller's work on an unpaid order uses the buyer's share of its storage, of which a flood leaves very little. */
function mayLackShare(model, work) {
  const purchase = lineageOf(work.op.outer).find(({ kind }) => kind === "order");
  const isFlooded = model.since(-1, "flood").some(({ party }) => party === work.op.actor);
  return isFlooded && purchase !== undefined && isUnpaid(model.work.get(purchase.id));
}

export function* refusals(model) {
  for (const work of model.work.values()) {
    if (work.refusedAt !== model.settled || wasOvertaken(model, work)) continue;
    const { raised } = work.lines;
    if (raised?.code === "quota_exceeded" && mayLackShare(model, work)) continue;
    if (raised?.code === "quota_exceeded") yield wrong("M7 strangers have used up a party's quota", work.id);
    else if (work.op.kind === "order") yield* judgeRefusal(model, work);
    else if (work.op.kind === "send") yield* judgeMessage(model, work);
    else yield wrong("M8 an operation has failed without a cause", `${work.id}: ${raised.message}`);
  }
}

export function* prices(model) {
  for (const order of model.orders.filter(({ seenAt }) => seenAt === model.settled)) {
    const { op, price, view } = order;
    const terms = termsFor(model, order);
    const detail = `${order.id} at ${price / 1e6}`;
    if (amountOf(op.upTo ? view.up_to : view.price) !== costOf(order)) {
      yield wrong("M4 an order has another price than its buyer named", detail);
    }
    if (faultsOfAgreement(model, order).length > 0) yield wrong("M4 an agreement was used after its end", order.id);

    if (op.offer) {
      const isAboveFloor = terms.some((one) => price >= lowestPriceIn(one));
      if (!isAboveFloor || price > amountOf(op.limit)) yield wrong("M9 a deal is outside its floor and limit", detail);
    } else if (op.discovers) {
      const isListed = terms.some((one) => price === listedPriceIn(one, model.providerOf(order)));
      if (!isListed) yield wrong("M3 a buyer paid a listed price that is not the capability's", detail);
    } else if (!op.deal && terms.every((one) => isTooCheap(model, order, one))) {
      yield wrong("M3 an order below the capability's price was accepted", detail);
    }
  }
}

export function* duplicates(model) {
  for (const work of model.tasks) {
    const ids = model.settled.tasks.filter(({ op }) => op === work.id).map(({ id }) => id);
    const known = new Set([...ids, work.lines.started?.task, work.lines.placed?.task].filter(Boolean));
    if (known.size > 1) yield wrong("M4 one order made two tasks", work.id);
  }
}

export function* repeat(_, { op, isSame, code }) {
  if (!isSame) yield wrong("M4 a repeated order did not return the first", `${op}: ${code ?? "another task"}`);
}

export function* revoke(_, { op, ok, message }) {
  if (!ok) yield wrong("M4 an unused agreement could not be withdrawn", `${op}: ${message}`);
}
