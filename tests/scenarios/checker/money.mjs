// G1 and G8 for money: the seller gets exactly what was agreed or charged, once, and within the buyer's budget.

import { FLOOR, FUNDS, isOpen, isOverPaidBudget, PRICE, ROOT, UP_TO } from "../lib/scenario.mjs";
import { violation } from "./history.mjs";

const micros = (amount) => Math.round(Number(amount ?? 0) * 1e6);
const sum = (items, amountOf) => items.reduce((total, item) => total + micros(amountOf(item)), 0);
const paidBy = ({ status, price, charged }) => charged ?? (status === "completed" ? price : 0);
const paidOrHeldBy = (task) => (isOpen(task) ? (task.up_to ?? task.price) : paidBy(task));
const paymentOf = (history, { id }) => history.operation(history.tasks.get(id).handler ?? "")?.pay;

export function* ledger(history) {
  for (const entry of history.all("ledger")) {
    const { audit, buyer, seller } = entry;
    const earned = sum([...history.tasks.values()], paidBy);
    if ([audit.unbalanced_entries, audit.mismatched_accounts, audit.sum_micros].some((count) => count !== 0))
      yield violation("G8 the ledger does not balance", entry, JSON.stringify(audit));
    if (sum([buyer, seller], ({ escrow }) => escrow) !== 0)
      yield violation("G8 money stayed in escrow", entry, buyer.escrow);
    if (sum([buyer, seller], ({ total }) => total) !== micros(FUNDS))
      yield violation("G8 money appeared or vanished", entry, `${buyer.total} and ${seller.total}`);
    if (micros(seller.total) !== earned)
      yield violation("G8 the seller's earnings are wrong", entry, `${seller.total} instead of ${earned / 1e6}`);
  }
}

export function* prices(history) {
  const deals = history.all("returned").filter(({ op, value }) => history.kindOf(op) === "deal" && value);
  for (const entry of deals) {
    const amount = micros(entry.value.amount);
    if (amount < micros(FLOOR) || amount > micros(history.operation(entry.op).atMost))
      yield violation("G8 an agreement is outside its floor and limit", entry, `${entry.op}: ${entry.value.amount}`);
  }
  for (const { task, snapshot } of history.firstSeen((one) => ["price", "deal"].includes(paymentOf(history, one)))) {
    const deal = deals.find(({ op, value }) => op === `${task.handler}/deal` && value.id === task.agreement_id);
    const agreed = paymentOf(history, task) === "deal" ? deal?.value.amount : PRICE;
    if (!agreed || micros(task.price) !== micros(agreed))
      yield violation("G8 a task does not have the agreed price", snapshot, `${task.handler}: ${task.price}`);
  }
  const paid = new Set();
  for (const { task, snapshot } of history.firstSeen((one) => one.agreement_id && one.status === "completed")) {
    if (paid.has(task.agreement_id)) yield violation("G1 an agreement paid twice", snapshot, task.handler);
    paid.add(task.agreement_id);
  }
}

/** The sum of the distinct charges for which one of these tasks has printed a line of this type. */
function chargesOf(history, type, tasks) {
  const lines = history.all(type).filter(({ task, op }) => tasks.includes(task) && history.kindOf(op) === "paid");
  return sum([...new Set(lines.map(({ op }) => op))], (op) => history.operation(op).amount);
}

export function* charges(history) {
  for (const { task, snapshot } of history.firstSeen((one) => paymentOf(history, one) === "upTo" && !isOpen(one))) {
    const lineage = history.lineage(task.id);
    const total = sum(lineage, (id) => history.tasks.get(id)?.charged);
    // A retry from an earlier step may charge again, so only this task's own charges have a known maximum.
    const mayRepeat = lineage.some((id) => history.retryThatMade(id)?.from);
    const [tasks, charged] = mayRepeat ? [[task.id], micros(task.charged)] : [lineage, total];
    const found = (kind) => violation(kind, snapshot, `${task.handler}: ${total / 1e6}`);
    // A charge that was interrupted may count, but a completed task has seen the end of each.
    const most = chargesOf(history, task.status === "completed" ? "returned" : "begun", tasks);
    if (charged > micros(UP_TO)) yield found("G8 charges exceeded their maximum");
    else if (charged > most) yield found("G1 a charge was paid twice, or without its record");
    if (total < chargesOf(history, "returned", lineage)) yield found("G8 a recorded charge was not paid");
    const hadRoom = !mayRepeat && chargesOf(history, "begun", lineage) <= micros(UP_TO);
    if (hadRoom && task.status === "completed" && chargesOf(history, "raised", [task.id]) > 0)
      yield found("G8 a charge within its maximum was refused");
  }
}

export function* paidBudgets(history) {
  const { paid, sender } = history.scenario.setup;
  if (!paid || sender === "forwarded") return;
  const familyOf = ({ id }) => history.lineage(history.ancestry(id).at(-1)).at(-1);
  const [paidTasks, families] = [new Map(), new Set()];
  let limit = micros(paid);
  for (const entry of history.all("settled", "sent", "budget raised")) {
    if (entry.type === "budget raised") break;
    // A yes raises the limit on prices only if its question names the new limit.
    const raised = entry.type === "sent" && entry.ok && /Raise the budget \(@paid ([\d.]+)\)/.exec(entry.op);
    if (raised) limit = Math.max(limit, micros(raised[1]));
    if (entry.type !== "settled") continue;
    // What a task has paid still counts after retention has deleted it.
    for (const task of entry.tasks.filter((one) => !isOpen(one))) paidTasks.set(task.id, task);
    for (const task of entry.tasks.filter(({ handler }) => handler === ROOT)) families.add(familyOf(task));
    for (const family of families) {
      const tasks = [...paidTasks.values(), ...entry.tasks.filter(isOpen)].filter((one) => familyOf(one) === family);
      const used = sum(tasks, paidOrHeldBy);
      if (used > limit) yield violation("G8 a price overdrew a budget", entry, `${used / 1e6} of ${limit / 1e6}`);
    }
  }
}

/** If every call fits at once, a budget can be spent only because a refund was not given back to it. */
export function* refunds(history) {
  const most = sum(history.operations, ({ pay, atMost }) => ({ price: PRICE, deal: atMost, upTo: UP_TO })[pay]);
  if (most > micros(history.scenario.setup.paid) || history.all("retry").some(({ from }) => from)) return;
  for (const { task, snapshot } of history.firstSeen(isOverPaidBudget))
    yield violation("G8 a budget refused a price that it had room for", snapshot, task.handler);
}
