// M8. A wait ends when the other side is gone. M9. A seller whose worker is connected answers an offer at once.
//
// Every open task must have a reason to be open. These checks therefore also tell the run whether a market is at rest.

import { SKIPS_UNTIL_EXPIRY } from "./endings.mjs";
import { overdue } from "./model.mjs";

const isDone = ({ lines }) => Boolean(lines.returned ?? lines.raised ?? lines.unlisted);
const isParked = ({ view }) => view.waiting_for?.length > 0;

/** The violation, if the other side of an open task is gone. */
function departure(model, work) {
  const { id, op } = work;
  const parent = model.parentOf(work);
  if (op.kind === "errand" || op.kind === "cleanup") return undefined;
  if (model.clientOf(work).gone) return overdue("M8 a task has outlived its client", id);
  if (model.providerOf(work).gone) return overdue("M8 an order has outlived its seller", id);
  if (op.kind === "order" && model.providerOf(work).hasUnregistered(op.good)) {
    return overdue("M8 an order has outlived its handler", id);
  }
  if (parent && !parent.isOpen) return overdue("M6 work goes on for a task that has ended", id);
  return undefined;
}

function stalledNegotiation(model, order) {
  const seller = model.providerOf(order);
  const { good, timeoutMs } = order.op;
  if (seller.gone || seller.hasUnregistered(good)) return overdue("M8 a negotiation has outlived its seller", order.id);
  if (seller.serves(good)) return overdue("M9 a connected seller has not answered an offer", order.id);
  const hasExpired = timeoutMs !== undefined || model.skipsSince(order.lines.begun.index) > 0;
  return hasExpired ? overdue("M9 a negotiation has outlived its timeout", order.id) : undefined;
}

function stalledVote(model, vote) {
  const names = [vote.op.actor, ...model.parentOf(vote).lines.team.members];
  const isSilent = (member) => !member.gone && !member.hasUnregistered("on:vote") && !member.serves("on:vote");
  const mayWait = names.some((name) => isSilent(model.parties.get(name)));
  if (mayWait && model.skipsSince(vote.lines.begun.index) === 0) return undefined;
  return overdue("M8 a vote awaits a member that is gone", vote.id);
}

/** The violation, if a task whose worker is connected has no reason to wait. */
function standstill(model, work) {
  const stuck = overdue("M8 a task makes no progress", work.id);
  const current = model.bodyOf(work).find((one) => !isDone(one));
  if (!current?.lines.begun) return stuck;

  // A parent keeps its slot while it streams a child, until its worker needs the slot.
  const { kind, offer, stream } = current.op;
  if (current.isOpen && kind !== "cleanup") return isParked(work) || stream ? undefined : stuck;
  if (!isParked(work)) return stuck;
  if (kind === "wait" || kind === "ask") return current.lines.released ? stuck : undefined;
  if (kind === "vote") return stalledVote(model, current);
  if (offer && !current.lines.priced) return stalledNegotiation(model, current);
  return stuck;
}

export function* openTasks(model) {
  for (const work of model.tasks.filter(({ isOpen }) => isOpen)) {
    // A cleanup may wait a minute for a worker to report that its steps have stopped.
    const mayWait = work.op.kind === "cleanup" && model.skipsSince(work.seenAt.index) === 0;
    const isServed = model.providerOf(work).serves(work.op.good);
    const violation = departure(model, work) ?? (isServed && !mayWait && standstill(model, work));
    if (violation) yield violation;
  }
}

export function* messages(model, { mailboxes }) {
  for (const send of model.work.values()) {
    const { returned, received } = send.lines;
    if (send.op.kind !== "send" || !returned || received) continue;
    const recipient = model.parties.get(send.op.to);
    const hasExpired = model.skipsSince(returned.index) >= SKIPS_UNTIL_EXPIRY;
    if (hasExpired || recipient.gone || model.clientOf(send).gone) continue;

    if (recipient.serves("on:note")) yield overdue("M9 a message has not been handled", send.id);
    if (recipient.hasUnregistered("on:note") && !mailboxes.includes(send.id)) {
      yield overdue("M8 a message has not returned to its mailbox", send.id);
    }
  }
}
