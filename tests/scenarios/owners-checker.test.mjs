// The checker of generated markets, on logs that are written by hand. Each case has a log that keeps a guarantee, and a log that
// differs from it only in the violation.

import assert from "node:assert/strict";
import { test } from "node:test";
import { check } from "./owners/checker/check.mjs";

const PARTIES = {
  a: { language: "python", sells: {}, funds: "10" },
  b: {
    language: "python",
    sells: { write: { price: "4" }, film: { price: "9" }, help: {} },
    disputes: true,
    free: true,
  },
  c: { language: "rust", sells: { help: {} } },
};

const op = (id, fields) => ({ id, kind: id.replace(/\d+$/, ""), ...fields });
const order = (fields) => op("order1", { party: "a", seller: "b", good: "write", body: [], ...fields });
const line = (type, id, fields) => ({ type, op: id, ...fields });
const request = (type, fields) => ({ type, op: "order1", ok: true, ...fields });
const placed = (id, price) => [line("begun", id), line("priced", id, { price }), line("placed", id, { task: id })];
const task = (id, status, fields) => ({ op: id, id, status, escrow: "held", price: "4", ...fields });
const cancelled = (id) => task(id, "cancelled", { error: { type: "cancelled" } });

/** `balances` has texts such as "6+4", for 6 that are available and 4 in escrow. */
function settled(balances, ...tasks) {
  const accounts = {};
  for (const [name, text] of Object.entries(balances)) {
    const [available, held = "0"] = text.split("+");
    accounts[name] = { available, held };
  }
  return { type: "settled", balances: accounts, tasks, mailboxes: [] };
}

const OPENING = [{ type: "credit", party: "a", amount: "10", ok: true }, settled({ a: "10" })];
const DONE = task("order1", "completed");
const SOLD = [...placed("order1", "4"), line("finished", "order1")];
const PAID = [...SOLD, settled({ a: "6", b: "3.9" }, DONE)];
const IN_REVIEW = [...SOLD, settled({ a: "6+4" }, DONE)];
const QUEUED = [
  { type: "away", party: "b" },
  ...placed("order1", "4"),
  settled({ a: "6+4" }, task("order1", "pending")),
];

/** Returns a function that gives the kinds of violation in the rest of a log, as one text. */
function after(actions, ...beginning) {
  return (...rest) => {
    const violations = check({ setup: { parties: PARTIES }, actions }, [OPENING, beginning, rest].flat(3));
    return violations.map(({ kind }) => kind).join("; ");
  };
}

test("a sale pays the seller its price less the fee", () => {
  const verdict = after([order()], SOLD);
  assert.equal(verdict(settled({ a: "6", b: "3.9" }, DONE)), "");
  assert.match(verdict(settled({ a: "6", b: "4" }, DONE)), /^M2 a balance differs/);
  assert.match(verdict(settled({ a: "6+4" }, DONE)), /^M2 a balance differs/);
});

test("the platform has the fees of all sales, and no money is stranded", () => {
  const verdict = after([order()], PAID);
  const sound = { unbalanced_entries: 0, mismatched_accounts: 0, sum_micros: 0, stranded_accounts: 0 };
  const ledger = (fees, audit) => ({
    type: "ledger",
    totals: { fees },
    predictedFees: 100_000,
    audit: { ...sound, ...audit },
  });
  assert.equal(verdict(ledger("0.1")), "");
  assert.match(verdict(ledger("0")), /^M2 the platform's fees/);
  assert.match(verdict(ledger("0.1", { sum_micros: 1 })), /^M1 the ledger does not balance/);
  assert.match(verdict(ledger("0.1", { stranded_accounts: 1 })), /^M1 the audit finds stranded/);
});

test("a deletion waits for the review, and a review does not last to the end", () => {
  const verdict = after([order({ review: true })], IN_REVIEW);
  assert.equal(verdict(request("delete", { ok: false, code: "erasure_blocked" }), IN_REVIEW.at(-1)), "");
  assert.equal(verdict(request("accept"), request("delete"), settled({ a: "6", b: "3.9" })), "");
  assert.match(verdict(request("delete"), settled({ a: "6", b: "3.9" })), /^M1 an order in review was deleted/);
  assert.match(verdict({ type: "closed", failures: {} }), /^M1 money is in escrow at the end/);
});

test("an erasure is blocked exactly while the party has money or awaits some", () => {
  const verdict = after([order({ review: true })], IN_REVIEW);
  const erase = (party, ok) => ({ type: "erase", party, ok, code: "erasure_blocked" });
  assert.equal(verdict(erase("b", false)), "");
  assert.match(verdict(erase("b", true), settled({ a: "6+4" }, DONE)), /^M1 a payment waits for an erased seller/);
  assert.match(verdict(erase("c", false)), /^M1 an erasure was blocked for nothing/);
});

test("an order that an erasure overtakes is paid only if its handler has finished", () => {
  const verdict = after([order({ user: true })], placed("order1", "4"), { type: "forget", party: "a", ok: true });
  assert.equal(verdict(settled({ a: "10" })), "");
  assert.equal(verdict(line("finished", "order1"), settled({ a: "6", b: "3.9" })), "");
  assert.match(verdict(settled({ a: "6", b: "3.9" })), /a balance differs/);
});

test("a price is in escrow, and is at least the seller's default price", () => {
  const sold = (seller, price, escrow) => {
    const verdict = after([order({ seller, good: "help" })], placed("order1", price), line("finished", "order1"));
    return verdict(settled({ a: "10" }, task("order1", "completed", { escrow, price })));
  };
  assert.equal(sold("b", undefined, "none"), "");
  assert.match(sold("b", "2", "none"), /^M2 an order's price is not in escrow/);
  assert.match(sold("c", undefined, "none"), /^M3 an order below/);
});

test("a seller buys nothing for an order that has paid nothing", () => {
  const purchase = op("order2", { seller: "c", good: "help", body: [] });
  const funded = { type: "credit", party: "b", amount: "2", ok: true };
  const verdict = after([order({ good: "help", body: [purchase] })], funded, placed("order1"));
  const free = (status, error) => task("order1", status, { escrow: "none", price: null, error });

  const asked = [line("begun", "order2"), line("priced", "order2", { price: "2" })];
  assert.equal(verdict(asked, settled({ a: "10", b: "2" }, free("failed", { type: "budget_spent" }))), "");
  const finished = [line("finished", "order2"), line("finished", "order1")];
  const bought = settled({ a: "10", c: "1.95" }, free("completed"), task("order2", "completed", { price: "2" }));
  assert.match(verdict(asked, finished, bought), /^M2 a party has spent its money for a stranger/);
});

test("a search goes by the searched capability's price and worker", () => {
  const verdict = after([]);
  const found = { party: "b", price: "4", pricing: "fixed", isOnline: true };
  const search = (...results) => ({ ...settled({ a: "10" }), search: { good: "write", maxPrice: "5", results } });
  const unlist = (unregisters) => ({ type: "unlist", party: "b", handler: "write", unregisters });
  assert.equal(verdict(search(found)), "");
  assert.match(verdict(search()), /^M3 a search missed a seller/);
  assert.match(verdict(search({ ...found, price: "9" })), /^M3 a search reports another price/);
  assert.match(verdict(unlist(false), search(found)), /^M8 a seller is online without a worker/);
  assert.match(verdict(unlist(true), search(found)), /^M8 a search offers a capability that is gone/);
});

test("an accepted order outlasts a higher price", () => {
  const verdict = after([order()], QUEUED, { type: "reprice", party: "b", good: "write", price: "5" });
  const failed = task("order1", "failed", { error: { type: "Fatal", message: "the price is 5" } });
  assert.equal(verdict(line("finished", "order1"), settled({ a: "6", b: "3.9" }, DONE)), "");
  assert.match(verdict(settled({ a: "10" }, failed)), /^M4 an accepted order has ended without a cause/);
  assert.match(verdict(line("repeat", "order1", { isSame: false })), /^M4 a repeated order/);
});

test("an order is refused only for a reason that holds", () => {
  const refused = (price, code) => [line("priced", "order1", { price }), line("raised", "order1", { code })];
  const verdict = (...refusal) => after([order()], line("begun", "order1"), refused(...refusal))(settled({ a: "10" }));
  assert.equal(verdict("3", "invalid_amount"), "");
  assert.equal(verdict("11", "insufficient_balance"), "");
  assert.match(verdict("4", "invalid_amount"), /^M4 a valid order was refused/);
  assert.match(verdict("4", "insufficient_balance"), /^M4 a valid order was refused/);
  assert.match(verdict("4", "quota_exceeded"), /^M7 strangers have used up/);
});

test("a refund returns its part of the fee, once for each key", () => {
  const refund = request("refund", { amount: "1", key: "first" });
  const verdict = after([order()], PAID, refund);
  assert.equal(verdict(refund, settled({ a: "7", b: "2.925" }, DONE)), "");
  assert.match(verdict(settled({ a: "7", b: "2.9" }, DONE)), /^M5 a balance differs/);
  assert.match(verdict(refund, settled({ a: "8", b: "1.95" }, DONE)), /^M5 a balance differs/);
  assert.match(verdict(request("refund", { amount: "3.5", key: "second" })), /^M5 an invalid refund was accepted/);
  assert.match(verdict(request("refund", { amount: "3", key: "second", ok: false })), /^M5 a valid refund was refused/);
});

test("a dispute keeps the money in escrow until it is decided", () => {
  const verdict = after([order({ review: true })], IN_REVIEW, request("dispute"), { type: "skip" });
  assert.equal(verdict(settled({ a: "6+4" }, DONE)), "");
  assert.equal(verdict(request("decide", { amount: "2" }), settled({ a: "8", b: "1.95" }, DONE)), "");
  assert.match(verdict(settled({ a: "6", b: "3.9" }, DONE)), /^M5 a balance differs/);
  assert.match(verdict(request("delete"), settled({ a: "6", b: "3.9" })), /^M1 a disputed order was deleted/);
});

test("a buyer neither sees nor deletes the seller's own work", () => {
  const subtask = task("subtask2", "completed", { escrow: "none" });
  const work = [SOLD, line("finished", "subtask2"), settled({ a: "6", b: "3.9" }, DONE, subtask)];
  const verdict = after([order({ body: [op("subtask2", { body: [] })] })], work);
  const response = { path: "/tasks/ID", op: "order1", secrets: [], tasks: ["order1"] };
  const saw = (fields) => ({ type: "pried", party: "a", seen: [{ ...response, ...fields }], changed: [] });

  assert.equal(verdict(saw({})), "");
  assert.match(verdict(saw({ op: "subtask2" })), /^M6 a party read another's task/);
  assert.match(verdict(saw({ secrets: ["b"] })), /^M6 a party saw another's private data/);
  assert.match(verdict(saw({ hasSource: true })), /^M6 a party saw another's traceback/);
  assert.match(verdict(saw({ tasks: ["subtask2"] })), /^M6 a party saw the ids/);
  assert.match(verdict({ ...saw({}), changed: [{ op: "subtask2" }] }), /^M6 a party changed/);

  assert.equal(verdict(request("delete"), settled({ a: "6", b: "3.9" }, subtask)), "");
  assert.match(verdict(request("delete"), settled({ a: "6", b: "3.9" })), /^M6 a task was deleted/);
});

test("a child's stream is readable only if the seller streams that child, and never with its private result", () => {
  const stream = (id, tasks, secrets = []) => ({ path: "/tasks/ID/stream", op: id, tasks, secrets });
  function verdict(isStreamed, ...seen) {
    const child = op("order2", { seller: "c", good: "help", stream: isStreamed, body: [] });
    return after([order({ body: [child] })])({ type: "pried", party: "a", seen, changed: [] });
  }

  const announcement = stream("order1", ["order2"]);
  assert.equal(verdict(true, announcement, stream("order2", [])), "");
  assert.match(verdict(true, announcement, stream("order2", [], ["c"])), /^M6 a party saw another's private data/);
  assert.match(verdict(true, stream("order2", [])), /^M6 a party read another's task/);
  assert.match(verdict(false, announcement), /^M6 a party saw the ids/);
});

test("a buyer's mistake is not the seller's failure", () => {
  const failed = task("order1", "failed", { escrow: "none", price: null, error: { type: "invalid_amount" } });
  const careless = order({ good: "help", body: [op("charge2", { amount: "1" })] });
  const verdict = after([careless], placed("order1"), line("begun", "charge2"), settled({ a: "10" }, failed));
  assert.equal(verdict({ type: "closed", failures: { b: 0 } }), "");
  assert.match(verdict({ type: "closed", failures: { b: 1 } }), /^M7 a seller is blamed/);
});

test("an order waits for an offline seller, but not for one that is gone", () => {
  const verdict = after([order()], QUEUED);
  const waiting = QUEUED.at(-1);
  const ban = { type: "ban", party: "b" };
  const unregister = { type: "unlist", party: "b", handler: "write", unregisters: true };
  assert.equal(verdict(waiting), "");
  assert.equal(verdict(ban, settled({ a: "10" }, cancelled("order1"))), "");
  assert.match(verdict(settled({ a: "10" }, cancelled("order1"))), /^M4 an accepted order has ended/);
  assert.match(verdict(ban, waiting), /^M8 an order has outlived its seller/);
  assert.match(verdict(unregister, waiting), /^M8 an order has outlived its handler/);
  assert.match(verdict({ type: "back", party: "b" }, waiting), /^M8 a task makes no progress/);
});

test("a negotiation waits only for an offline seller, and ends in a deal or in NoDeal", () => {
  const errand = (limit) => op("errand2", { party: "a", body: [order({ party: undefined, offer: "2", limit })] });
  const haggling = (limit) => after([errand(limit)], line("begun", "errand2"), line("begun", "order1"));
  const parked = settled({ a: "10" }, task("errand2", "pending", { waiting_for: ["event"] }));
  const ended = (code) => [
    line("raised", "order1", { code }),
    line("finished", "errand2"),
    settled({ a: "10" }, task("errand2", "completed")),
  ];

  assert.equal(haggling("3")({ type: "away", party: "b" }, parked), "");
  assert.match(haggling("3")(parked), /^M9 a connected seller has not answered/);
  assert.match(haggling("3")({ type: "ban", party: "b" }, parked), /^M8 a negotiation has outlived its seller/);
  assert.equal(haggling("3")(ended("no_deal")), "");
  assert.match(haggling("3")(ended("forbidden")), /^M9 a negotiation failed with another error/);
  assert.match(haggling("4")(ended("no_deal")), /^M9 a willing seller made no deal/);
});

test("a vote awaits an offline member, but not a banned one", () => {
  const opened = [line("team", "errand1", { members: ["b", "c"] }), line("begun", "errand1"), line("begun", "vote2")];
  const verdict = after([op("errand1", { party: "a", body: [op("vote2")] })], opened);
  const parked = settled({ a: "10" }, task("errand1", "pending", { waiting_for: ["event"] }));
  assert.equal(verdict({ type: "away", party: "b" }, parked), "");
  assert.match(verdict({ type: "ban", party: "b" }, parked), /^M8 a vote awaits/);
});
