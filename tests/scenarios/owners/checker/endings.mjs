// A task ends badly, or vanishes, only for a reason that the rules give (M4, M6). Only a seller's own failures count
// against it (M7).

import { lineageOf } from "../market.mjs";
import { chargeOf, costOf, exceedsPayment, isUnpaid } from "./accounts.mjs";
import { overdue, wrong } from "./model.mjs";

/** Retention, the default deadline and a question's expiry each take more than one skip, and less than two. */
export const SKIPS_UNTIL_EXPIRY = 2;

/** The operations of the same party above a task, and its own. A cleanup is not below the task that has deferred it. */
function ownLineage(work) {
  if (work.op.kind === "cleanup") return [];
  return lineageOf(work.op).filter(({ actor }) => actor === work.op.actor);
}

function wasForgotten(model, work) {
  const isForUser = ownLineage(work).some(({ user }) => user);
  // An erasure that meets a review after it has begun reports an error, and finishes when the review has ended.
  const mayCover = ({ type, party, ok, rush, index }) =>
    type === "forget" && party === work.op.actor && (ok === false ? rush : index > model.originOf(work));
  return isForUser && model.entries.some(mayCover);
}

function mayVanish(model, work) {
  const erasure = model.since(-1, "erase").find(({ party }) => party === work.op.actor);
  if (erasure && (erasure.wholeUser || work.op.kind !== "errand")) return true;
  const deleted = model.since(-1, "delete").map(({ op }) => op);
  if (ownLineage(work).some(({ id }) => deleted.includes(id)) || wasForgotten(model, work)) return true;

  // A handler can finish just before a skip, and its task is then first seen to have ended after that skip.
  if (work.endedAt === undefined) return false;
  const end = Math.min(work.endedAt.index, work.lines.finished?.index ?? Infinity);
  return model.skipsSince(end) >= SKIPS_UNTIL_EXPIRY;
}

const hasPlannedFailure = (model, work) =>
  model.bodyOf(work).some(({ op, lines }) => op.kind === "fail" && lines.begun);

function mayFail(model, work) {
  const { error } = work.view;
  if (error.message === "planned" && hasPlannedFailure(model, work)) return true;
  if (error.type === "deadline_exceeded") return model.skipsSince(model.originOf(work)) >= SKIPS_UNTIL_EXPIRY;
  if (error.type === "input_expired") {
    const hasAsked = model.bodyOf(work).some(({ op, lines }) => op.kind === "ask" && lines.begun);
    return hasAsked && model.skipsSince(model.originOf(work)) >= SKIPS_UNTIL_EXPIRY;
  }
  if (error.type === "budget_spent") return model.bodyOf(work).some((one) => exceedsPayment(model, one));
  const hasCharged = model.bodyOf(work).some(({ op, lines }) => op.kind === "charge" && lines.begun);
  return hasCharged && !chargeOf(model, work);
}

function mayBeCancelled(model, work) {
  const origin = model.originOf(work);
  const parent = model.parentOf(work);
  const provider = model.providerOf(work);
  if (model.clientOf(work).gone || provider.gone || wasForgotten(model, work)) return true;
  if (model.since(origin, "cancel").some(({ op }) => op === work.id)) return true;
  if (parent && work.op.kind !== "cleanup" && !parent.isOpen && !parent.isCompleted) return true;
  return (
    work.op.kind === "order" && provider.termsSince(work.op.good, origin).some(({ state }) => state === "unregistered")
  );
}

export function* endings(model) {
  for (const work of model.tasks) {
    if (work.vanishedAt === model.settled && !mayVanish(model, work)) {
      yield wrong("M6 a task was deleted by somebody other than its owner", work.id);
    }
    if (work.endedAt !== model.settled) continue;

    const { status, error } = work.view;
    if (status === "completed") {
      if (!work.lines.finished) yield overdue("M6 a task was completed by somebody other than its handler", work.id);
    } else if (!(status === "failed" ? mayFail(model, work) : mayBeCancelled(model, work))) {
      const kind = work.op.kind === "order" ? "M4 an accepted order" : "M6 a party's own task";
      yield wrong(`${kind} has ended without a cause`, `${work.id} ${status}: ${error?.message}`);
    }
  }
}

export function* deletions(model) {
  for (const { op } of model.since(model.previous.index, "delete")) {
    if (!model.work.get(op).vanishedAt) yield wrong("M1 a deleted task still exists", op);
  }
}

const countBuyers = (orders) => new Set(orders.map(({ op }) => op.actor)).size;

/** A failure counts once for each buyer, if the seller's handler has caused it and the buyer has put money in escrow. */
export function* reputations(model, { failures }) {
  for (const [name, counted] of Object.entries(failures)) {
    const isOwnFailure = (order) => hasPlannedFailure(model, order) && !isUnpaid(order) && costOf(order) > 0;
    const own = model.orders.filter((order) => order.op.seller === name && isOwnFailure(order));
    const failed = own.filter(({ view }) => view?.status === "failed");
    const unfinished = own.filter(({ endedAt }) => !endedAt);
    const least = countBuyers(failed);
    const most = countBuyers([...failed, ...unfinished]);
    if (counted > most)
      yield wrong("M7 a seller is blamed for another's failure", `${name} has ${counted}, not ${most}`);
    if (counted < least)
      yield wrong("M7 a seller's own failure is not counted", `${name} has ${counted}, not ${least}`);
  }
}
