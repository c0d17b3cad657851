// Follows the log of a market, and keeps what the checks need to know at each entry. It shares no code with the server.

import { isOpen } from "../../lib/scenario.mjs";
import { amountOf, lineageOf, operationsOf, TASK_KINDS } from "../market.mjs";

/**
 * @typedef {{ type: string, index?: number, op?: string, party?: string, ok?: boolean }} Entry
 *   A line of a worker, a request with its result, or the `settled` state of the market.
 * @typedef {{ kind: string, detail: string, isOverdue?: boolean, index?: number }} Violation
 *   `isOverdue` marks something that has not happened yet, and that the run therefore waits longer for.
 */

export const wrong = (kind, detail) => ({ kind, detail });
export const overdue = (kind, detail) => ({ kind, detail, isOverdue: true });

const LINES = ["begun", "returned", "raised", "started", "finished", "priced", "unlisted", "placed", "received"];
const NOTES = ["released", "team", "agreed"];

/** What is known about one operation, and about its task if it has one. */
class Work {
  /** The first entry of each type about the operation, but the last `priced`. */
  lines = {};
  /** The task when it was last seen. */
  view;
  /** The `settled` entries at which the task was first seen, first seen to have ended, and first missed. */
  seenAt;
  endedAt;
  vanishedAt;
  /** The `settled` entry at which the operation was first known to have been refused. */
  refusedAt;
  /** Whether a task that vanished before its end was seen has completed, and what it has charged. */
  unseenEnd;
  isAccepted = false;
  /** `open` or `closed`, once the order has been disputed. */
  dispute;
  refunded = 0;
  /** The amount that was requested with each refund key. */
  refundKeys = new Map();

  constructor(op) {
    Object.assign(this, { op, id: op.id });
  }

  get hasTask() {
    return Boolean(this.view ?? this.lines.started ?? this.lines.placed);
  }

  get isOpen() {
    return this.view !== undefined && !this.vanishedAt && isOpen(this.view);
  }

  get isCompleted() {
    return this.unseenEnd?.isCompleted ?? this.view?.status === "completed";
  }

  /** The price that the buyer has named, in millionths. */
  get price() {
    return amountOf(this.lines.priced?.price);
  }
}

class Trader {
  /** `banned` or `erased`. */
  gone;
  isAway = false;
  /** What the operator has credited, less what it has debited. */
  deposits = 0;
  /** For each handler: its terms over time. `state` is `served`, `unserved` or `unregistered`. */
  #terms = new Map();

  constructor(name, setup) {
    Object.assign(this, { name, setup, isRaw: setup.language === "raw" });
    for (const [handler, terms] of Object.entries({ ...setup.sells, "on:vote": {}, "on:note": {} })) {
      this.#terms.set(handler, [{ ...terms, state: "served", index: -1 }]);
    }
  }

  termsOf(handler) {
    return this.#terms.get(handler)?.at(-1);
  }

  /** All terms that a handler has had since an entry. */
  termsSince(handler, index) {
    const all = this.#terms.get(handler);
    return all.slice(all.findLastIndex((terms) => terms.index < index));
  }

  /** A change of terms is a deployment, which also brings back a worker that was away. */
  deploy(handler, terms) {
    this.#terms.get(handler).push({ ...this.termsOf(handler), ...terms });
    this.isAway = false;
  }

  /** Whether a worker is connected for a handler. Without `handler`, whether any worker is. */
  serves(handler) {
    const hasHandler = handler === undefined || this.termsOf(handler).state === "served";
    return !this.isRaw && !this.gone && !this.isAway && hasHandler;
  }

  hasUnregistered(handler) {
    return this.termsOf(handler).state === "unregistered";
  }
}

export class Model {
  /** @type {Entry[]} */
  entries = [];
  /** The latest `settled` entry, and the one before it. */
  settled = { index: -1, balances: {} };
  previous;

  /** @param {import("../market.mjs").Market} market */
  constructor(market) {
    const parties = Object.entries(market.setup.parties);
    this.parties = new Map(parties.map(([name, setup]) => [name, new Trader(name, setup)]));
    this.work = new Map([...operationsOf(market)].map(([id, op]) => [id, new Work(op)]));
    this.tasks = [...this.work.values()].filter(({ op }) => TASK_KINDS.includes(op.kind));
    this.orders = this.tasks.filter(({ op }) => op.kind === "order");
  }

  clientOf(work) {
    return this.parties.get(work.op.actor);
  }

  providerOf(work) {
    return this.parties.get(work.op.provider);
  }

  parentOf(work) {
    return this.work.get(work.op.outer?.id);
  }

  bodyOf(work) {
    return work.op.body.map(({ id }) => this.work.get(id));
  }

  /** A task and all tasks that may be created below it. */
  treeOf(work) {
    return this.tasks.filter(({ op }) => lineageOf(op).includes(work.op));
  }

  /** The index of the action that has led to an operation. */
  originOf(work) {
    return this.work.get(lineageOf(work.op).at(-1).id).lines.begun.index;
  }

  /** The entries of some types after an index, other than refused requests. */
  since(index, ...types) {
    return this.entries.slice(index + 1).filter(({ type, ok }) => types.includes(type) && ok !== false);
  }

  skipsSince(index) {
    return this.since(index, "skip").length;
  }

  apply(entry) {
    this.entries.push(entry);
    const work = this.work.get(entry.op);
    if (entry.type === "settled") this.#observe(entry);
    else if (entry.type === "priced") work.lines.priced = entry;
    else if ([...LINES, ...NOTES].includes(entry.type) && work) work.lines[entry.type] ??= entry;
    else if (entry.party && entry.ok !== false) this.#changeParty(this.parties.get(entry.party), entry);
  }

  #changeParty(party, entry) {
    const { type, index } = entry;
    if (type === "credit") party.deposits += amountOf(entry.amount);
    if (type === "debit") party.deposits -= amountOf(entry.amount);
    if (type === "ban") party.gone = "banned";
    if (type === "erase") party.gone = "erased";
    if (type === "away" || type === "back") party.isAway = type === "away";
    if (type === "reprice")
      party.deploy(entry.good, { price: entry.price, floor: entry.floor, state: "served", index });
    if (type === "unlist")
      party.deploy(entry.handler, { state: entry.unregisters ? "unregistered" : "unserved", index });
  }

  #observe(entry) {
    this.previous = this.settled;
    this.settled = entry;
    for (const work of this.work.values()) {
      const view = entry.tasks.find(({ op }) => op === work.id);
      if (view) {
        work.view = view;
        work.seenAt ??= entry;
        if (!isOpen(view)) work.endedAt ??= entry;
      } else if (work.hasTask) {
        work.vanishedAt ??= entry;
      } else if (work.lines.raised ?? work.lines.unlisted) {
        work.refusedAt ??= entry;
      }
    }
  }
}
