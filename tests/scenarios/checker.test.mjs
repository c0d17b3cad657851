// The checker on logs that are written by hand. Each test has a correct run, and one that differs only in its fault.

import assert from "node:assert/strict";
import { test } from "node:test";
import { BALLOT, DAY_MS, PLANNED } from "./lib/scenario.mjs";
import {
  A,
  action,
  B,
  cleanup,
  FINISHED,
  line,
  op,
  printed,
  ran,
  retry,
  sent,
  settled,
  task,
  verdict,
} from "./lib/written-logs.mjs";

const STEPS = [op("step1"), op("step2")];

test("G1: a recorded step may run again only at or after the retry point", () => {
  const after = (from) => verdict(STEPS, [ran("A", "step1", "x"), retry(from), ran("B", "step1", "y"), settled(A, B)]);
  for (const from of ["start", "step1"]) assert.equal(after(from), "");
  for (const from of [undefined, "step2"]) assert.equal(after(from), "G1 a retry repeated a recorded step");
});

test("G19: a step that was cut short keeps its idempotency key", () => {
  const withKey = (key) =>
    verdict(STEPS, [
      line("effect", "A", "step1", "x", { key: "k" }),
      ran("A", "step1", "y", { key, attempt: 2 }),
      settled(A),
    ]);
  assert.equal(withKey("k"), "");
  assert.equal(withKey("other"), "G19 a replay doubled an effect under a new key");
});

test("G1: a second retry may return the first, be refused, or name a step", () => {
  const C = { ...B, id: "C" };
  assert.equal(verdict(STEPS, [retry(), retry(), retry(undefined, null), retry("step1", "C"), settled(A, B, C)]), "");
  assert.match(verdict(STEPS, [retry(), retry(undefined, "C"), settled(A, B, C)]), /^G1 a second retry/);
});

test("G1: a second retry may continue the first, with the results that the first has made anew", () => {
  const first = [ran("A", "step1", "x"), retry("step1"), ran("B", "step1", "y"), retry(undefined, "C")].flat();
  const replaying = (value) =>
    verdict(STEPS, [first, line("returned", "C", "step1", value), settled(A, B, { ...B, id: "C", retry_of: "B" })]);
  assert.equal(replaying("y"), "");
  assert.equal(replaying("x"), "G2 a retry changed an earlier result");
});

test("G2: a caught failure stays one, unless the retry begins there", () => {
  const handler = [op("catch1", { body: [op("call2", { body: [] })] }), op("step3")];
  const after = (from) =>
    verdict(handler, [
      ran("A", "catch1/fallback", "x"),
      retry(from),
      line("returned", "B", "call2", "y"),
      settled(A, B),
    ]);
  assert.equal(after("call2"), "");
  assert.match(after("step3"), /^G2 a failure/);
});

test("G2: a step is not kept when what came before it has changed", () => {
  const changed = [
    line("returned", "A", "map1", [PLANNED]),
    ran("A", "step2", "x"),
    retry(),
    line("returned", "B", "map1", ["y"]),
  ];
  const log = [...changed, line("returned", "B", "step2", "x"), settled(A, B)];
  assert.equal(verdict([op("all3", { body: [op("map1"), op("step2")] })], log), "");
  assert.match(verdict([op("map1"), op("step2")], log), /^G2 a kept step/);
});

test("G3: a retry from an earlier step is owed an event, but not a callback", () => {
  const waiting = { ...B, status: "pending", waiting_for: ["event"] };
  const at = (id) =>
    verdict([op("step1"), op(id)], [sent(id), retry("step1"), line("begun", "B", id), settled(A, waiting)]);
  assert.equal(at("callback2"), "");
  assert.equal(at("receive2"), "G3 an event did not reach a retry");
});

test("G4: the winner is the branch that was ready first, however late the worker is", () => {
  const handler = [op("race1", { body: [op("sleep2", { days: 1 }), op("receive3")] })];
  const parked = settled(task("A", "pending", { waiting_for: ["event", "time"] }));
  const race = (at, winner) =>
    verdict(handler, [
      ["race1", "sleep2", "receive3"].map((id) => line("begun", "A", id)),
      [parked, sent("receive3", at), { ...settled(task("A", "pending")), at }],
      line("returned", "A", "race1", [`${winner}/branch`], { attempt: 2, at: 8 * DAY_MS }),
    ]);
  assert.deepEqual([race(1, "receive3"), race(4 * DAY_MS, "sleep2")], ["", ""]);
  for (const wrong of [race(1, "sleep2"), race(4 * DAY_MS, "receive3")]) assert.match(wrong, /^G4 a later branch/);
});

test("G5: a parent may expire after its child's long sleep, but not during it", () => {
  const handler = [op("call1", { body: [op("sleep2", { days: 9 })] })];
  const open = settled(task("A", "pending"), task("C", "pending", { parent_task_id: "A", handler: "call1" }));
  const expired = settled({ ...A, error: { type: "deadline_exceeded" } });
  const onDay = (day) => verdict(handler, [line("begun", "C", "sleep2"), open, { ...expired, at: day * DAY_MS }]);
  assert.equal(onDay(20), "");
  assert.match(onDay(8), /^G5 a task expired during a descendant's/);
});

test("G5: a task may pass its child's expiry on during its own long sleep, but may not expire itself", () => {
  const error = { type: "deadline_exceeded" };
  const day = (number) => new Date(number * DAY_MS).toISOString();
  const child = task("C", "failed", { parent_task_id: "A", handler: "call2", error });
  const withDeadline = (number) =>
    verdict(
      [op("sleep1", { days: 9 }), op("call2", { body: [] })],
      [
        line("begun", "A", "sleep1"),
        settled(task("A", "pending")),
        { ...settled({ ...A, error, completed_at: day(8), deadline_at: day(number) }, child), at: 8 * DAY_MS },
      ],
    );
  assert.equal(withDeadline(16), "");
  assert.match(withDeadline(7), /^G5 a task expired during its own/);
});

test("G6: a retry keeps its end user, and nothing is left after an erasure", () => {
  assert.equal(verdict(STEPS, [settled(A, B), { type: "erased" }, settled()]), "");
  assert.match(verdict(STEPS, [settled(A, { ...B, external_client: null })]), /^G6 .* lost its end user/);
  assert.match(verdict(STEPS, [settled(A, B), { type: "erased" }, settled(B)]), /^G6 .* erasure/);
});

test("G7: only the staff's answer reaches an approval, and no error's text reaches a page", () => {
  const seen = (text, value) =>
    verdict([op("approve1")], [{ type: "page", text }, line("returned", "A", "approve1", value)]);
  assert.equal(seen("It could not be completed.", true), "");
  assert.equal(seen(PLANNED, false), "G7 a page saw a handler's error; G7 a page answered a question for staff");
});

test("G8: acknowledged usage counts once, and a report that a kill interrupted may count", () => {
  const reports = ["begun", "begun", "returned"].map((type) => line(type, "A", "step1/use"));
  const isWrong = (tokens) =>
    verdict([op("step1", { tokens: 2 })], [reports, { type: "usage", task: "A", tokens }]).startsWith("G8");
  assert.deepEqual([0, 2, 4, 6].map(isWrong), [true, false, false, true]);
});

test("G9: a task that version 2 has continued goes to version 1 only to start over", () => {
  const after = (from) =>
    verdict(STEPS, [ran("A", "step1", "x", { version: 2 }), retry(from), line("begun", "B", "step1"), settled(A, B)]);
  assert.equal(after("start"), "");
  assert.match(after(), /^G9 an older version/);
});

test("G10: a bad value may raise an error, but neither hang its task nor end the worker", () => {
  const then = (entry) => verdict([op("bad1")], [line("begun", "A", "bad1"), entry]);
  assert.equal(then(ran("A", "bad1/fallback", "x")), "");
  assert.match(then({ type: "stuck", task: "A", tasks: [task("A", "in_progress")] }), /^G10 .* hung/);
  assert.match(then({ type: "crashed" }), /^G10 .* crashed/);
});

const sale = (id, status, fields) => task(id, status, { parent_task_id: "A", handler: "call1", ...fields });
const PRICED = [op("call1", { pay: "price", body: [] })];
const NEGOTIATED = [op("call1", { pay: "deal", atMost: "3", body: [] })];
const agreed = (amount) => line("returned", "A", "call1/deal", amount && { id: "deal", amount });

test("G8: the seller has its completed prices and its charges, and the buyer has the rest", () => {
  const sales = [sale("C", "completed", { price: "4" }), sale("D", "cancelled", { price: "4" })];
  const audit = { unbalanced_entries: 0, mismatched_accounts: 0, sum_micros: 0 };
  const ending = (fields) =>
    verdict(PRICED, [
      settled(A, ...sales, task("E", "failed", { charged: "0.1" })),
      { type: "ledger", audit, buyer: { total: "995.9" }, seller: { total: "4.1" }, ...fields },
    ]);
  assert.equal(ending(), "");
  for (const name of Object.keys(audit))
    assert.equal(ending({ audit: { ...audit, [name]: 1 } }), "G8 the ledger does not balance");
  assert.equal(ending({ buyer: { total: "995.9", escrow: "4" } }), "G8 money stayed in escrow");
  assert.equal(ending({ buyer: { total: "991.9" } }), "G8 money appeared or vanished");
  assert.equal(ending({ buyer: { total: "991.9" }, seller: { total: "8.1" } }), "G8 the seller's earnings are wrong");
});

test("G8: an agreement is between floor and limit, sets the price, and pays once", () => {
  const paying = (amount, price = amount, first = "failed") => {
    const terms = { price, agreement_id: "deal" };
    return verdict(NEGOTIATED, [agreed(amount), settled(A, sale("C", first, terms), sale("D", "completed", terms))]);
  };
  for (const amount of ["2.5", "3"]) assert.equal(paying(amount), "");
  for (const amount of ["2.499999", "3.000001"]) assert.match(paying(amount), /^G8 .* outside its floor and limit$/);
  assert.equal(paying("3", "4"), "G8 a task does not have the agreed price");
  assert.equal(paying("3", "3", "completed"), "G1 an agreement paid twice");
});

test("G8: a task and its retry pay a recorded charge once, and an interrupted one at most once", () => {
  const handler = [op("call1", { pay: "upTo", body: [op("charge2", { amount: "0.25" })] })];
  const charging = (first, second, end = "returned") =>
    verdict(handler, [
      ["C", "D"].map((id) => line("begun", id, "charge2/paid")),
      line(end, "D", "charge2/paid"),
      settled(A, sale("C", "failed", { charged: first }), sale("D", "completed", { charged: second, retry_of: "C" })),
    ]);
  assert.deepEqual([charging("0.25", "0"), charging("0", "0.25")], ["", ""]);
  assert.match(charging("0.25", "0.25"), /^G1 a charge was paid twice/);
  assert.equal(charging("0", "0"), "G8 a recorded charge was not paid");
  assert.equal(charging("0.25", "1"), "G8 charges exceeded their maximum");
  assert.equal(charging("0", "0", "raised"), "G8 a charge within its maximum was refused");
});

test("G8: a task and its retry share a limit on prices, in which a refund or a grant makes room", () => {
  const held = sale("D", "pending", { price: "4", parent_task_id: "B" });
  const after = (status, ...entries) =>
    verdict(
      PRICED,
      [settled(A, sale("C", status, { price: "4" })), ...entries, settled({ ...B, status: "pending" }, held)],
      { paid: "5" },
    );
  assert.deepEqual([after("cancelled"), after("completed", sent("Raise the budget (@paid 8) and pay?"))], ["", ""]);
  for (const question of ["Raise the budget (@paid 7.9) and pay?", "This has reached its budget (tokens 2). Go on?"])
    assert.equal(after("completed", sent(question)), "G8 a price overdrew a budget");
  assert.equal(after("completed"), "G8 a price overdrew a budget");
  const refused = settled({ ...A, error: { type: "budget_spent", message: "a price of 4 would exceed the budget" } });
  assert.equal(verdict(PRICED, [refused], { paid: "3" }), "");
  assert.match(verdict(PRICED, [refused], { paid: "4" }), /^G8 a budget refused a price/);
});

test("G5: only a retry from a step may find that its agreement has paid already", () => {
  const refused = { ...B, status: "failed", error: { type: "agreement_used", message: "" } };
  const after = (request, status = "completed") =>
    verdict(NEGOTIATED, [
      request,
      { ...agreed("3"), task: "B" },
      settled(A, sale("C", status, { price: "3", agreement_id: "deal" }), refused),
    ]);
  assert.equal(after(retry("call1")), "");
  const others = [retry(), retry("start"), retry("call1", "other")].map((request) => after(request));
  for (const wrong of [...others, after(retry("call1"), "cancelled")]) assert.match(wrong, /^G5 .* without a cause/);
});

test("G5: an agreement expires only in a skip", () => {
  const expired = { ...A, error: { type: "NoDeal", message: "agreement_expired" } };
  const after = (kind) => verdict(NEGOTIATED, [agreed("3"), action(kind), settled(expired)]);
  assert.equal(after("skip"), "");
  assert.match(after("away"), /^G5 .* without a cause/);
});

test("G1: a second message, publication, vote or negotiation needs a retry that asks for it", () => {
  for (const type of ["message", "publish", "vote", "call"]) {
    const both = ["x", "y"].map((id) => ({ type, id, op: `${type}1`, status: "accepted" }));
    const seen = type === "call" ? { ...settled(), market: { negotiations: both } } : both;
    const after = (from) => verdict([op(`${type}1`)], [retry(from), settled(A, B), seen]);
    assert.equal(after("start"), "");
    assert.match(after(), /^G1 .* was created twice$/);
  }
});

test("G1: only a retry replaces an expired negotiation", () => {
  const negotiations = ["expired", "accepted"].map((status) => ({ id: status, op: "call1", status }));
  const seen = { ...settled(), market: { negotiations } };
  assert.equal(verdict([op("call1")], [retry(), settled(A, B), seen]), "");
  assert.equal(verdict([op("call1")], [settled(A), seen]), "G1 a negotiation was created twice");
});

test("G3: a message is handled once and then acknowledged, and a publication is stored", () => {
  const ending = (status, ...runs) =>
    verdict(
      [op("message1", { body: [op("step2")] })],
      [line("returned", "A", "message1", "M"), ...runs, settled(A), { type: "message", id: "M", status }, FINISHED],
    );
  const once = ran("M", "step2", "x");
  assert.equal(ending("acknowledged", once), "");
  assert.equal(ending("expired", action("away", { seller: true }), action("skip")), "");
  assert.equal(ending("expired", action("away"), action("skip")), "G3 a message was never handled");
  assert.equal(ending("acknowledged", once, ran("M", "step2", "y", { attempt: 2 })), "G1 a message was handled twice");
  assert.match(ending("pending", once), /^G3 a message's status/);
  const storing = (stored) =>
    verdict([op("publish1")], [line("returned", "A", "publish1"), settled(A), stored, FINISHED]);
  assert.equal(storing({ type: "publish", op: "publish1" }), "");
  assert.equal(storing([]), "G3 a publication was lost");
});

test("G3: a vote counts its ballot, and a negotiation with room for a deal fails only by expiring", () => {
  const voting = (abstains, value) => verdict([op("vote1", { abstains })], [line("returned", "A", "vote1", value)]);
  assert.deepEqual([voting(false, BALLOT), voting(true, null)], ["", ""]);
  for (const wrong of [voting(false, null), voting(true, BALLOT)]) assert.match(wrong, /^G3 a vote's result/);
  const after = (kind) => verdict(NEGOTIATED, [line("begun", "A", "call1/deal"), action(kind), agreed(null)]);
  assert.equal(after("skip"), "");
  assert.match(after("cancel"), /^G5 a negotiation failed/);
});

test("G5: a negotiation or a vote is open only as long as its task", () => {
  for (const [list, id] of Object.entries({ negotiations: "call1", votes: "vote1" })) {
    const market = { negotiations: [], votes: [], [list]: [{ op: id, status: "open" }] };
    const stuck = (status) => verdict([op(id)], [{ type: "stuck", tasks: [task("A", status)], market }]);
    assert.equal(stuck("pending"), "G5 an open task did not go on");
    assert.equal(stuck("cancelled"), `G5 a ${list.slice(0, -1)} outlived its task`);
  }
});

test("G1: a task's text has each word once and in order, with those of a child only if it streams them", () => {
  const reading = (text, stream = true) =>
    verdict(
      [op("write1"), op("call2", { stream, body: [op("step3", { writes: true })] })],
      [settled(task("A", "completed")), { type: "output", task: "A", text }],
    );
  assert.deepEqual([reading("write1 step3 "), reading("write1 ", false)], ["", ""]);
  assert.equal(reading("write1 step3 step3 "), "G1 streamed output appeared twice");
  assert.equal(reading("write1 "), "G3 streamed output was lost");
  for (const wrong of [reading("step3 write1 "), reading("write1 step3 ", false)]) assert.match(wrong, /wrong place$/);
});

test("G1 and G3: a cleanup is submitted once if it is due, and otherwise not at all", () => {
  const [lost, surplus] = [
    "G3 a cleanup that was due was not submitted",
    "G1 a cleanup was submitted that was not due",
  ];
  const [always, compensating, hold] = [
    op("defer1"),
    op("defer1", { when: "unsuccessful" }),
    op("hold1", { body: [] }),
  ];
  const holding = [line("begun", "A", "hold1"), line("begun", "A", "hold1/body")];
  for (const [operation, lines, status, withNone, withOne] of [
    [always, printed("defer1"), "completed", lost, ""],
    [always, printed("defer1"), "pending", "", surplus],
    [always, line("begun", "A", "defer1"), "cancelled", "", ""],
    [always, [], "cancelled", "", surplus],
    [compensating, printed("defer1"), "failed", lost, ""],
    [compensating, printed("defer1"), "completed", "", surplus],
    [hold, holding, "cancelled", lost, ""],
    [hold, [...holding, line("returned", "A", "hold1/body")], "cancelled", "", ""],
    [hold, printed("hold1"), "failed", "", surplus],
  ]) {
    const submitting = (...ids) =>
      verdict(
        [operation],
        [lines, { ...settled(task("A", status)), cleanups: ids.map((id) => cleanup(id, operation.id)) }],
      );
    assert.deepEqual(
      [submitting(), submitting("X"), submitting("X", "Y")],
      [withNone, withOne, "G1 a cleanup was submitted twice"],
    );
  }
  assert.equal(verdict([always], [printed("defer1"), settled(task("A", "pending")), settled()]), lost);
});

test("G2 and G3: a retry after a cleanup names a step, and owes the cleanup inside a step that it keeps", () => {
  const first = [...printed("defer2"), { ...settled(A), cleanups: [cleanup("X", "defer2")] }];
  const retrying = (from, ...cleanups) =>
    verdict(
      [op("group1", { body: [op("defer2")] }), op("step3")],
      [first, retry(from), printed("group1", "B"), { ...settled(A, B), cleanups }],
    );
  const again = cleanup("Y", "defer2", { of: "B" });
  assert.equal(retrying("step3", again), "");
  assert.match(retrying("step3"), /^G3 a cleanup that was due/);
  assert.match(retrying(undefined, again), /^G2 a retry went on after a cleanup/);
});

test("G3: cleanups complete in reverse order, and see how their task ended", () => {
  const running = (status, fields) =>
    verdict(
      [op("defer1"), op("defer2")],
      [
        printed("defer1"),
        printed("defer2"),
        line("returned", "Y", "defer2/outcome", ["A", "failed"]),
        line("returned", "X", "defer1/outcome", ["A", status]),
        { ...settled(A), cleanups: [cleanup("X", "defer1", fields), cleanup("Y", "defer2", { completed_at: 2 })] },
        FINISHED,
      ],
    );
  assert.equal(running("failed", { completed_at: 3 }), "");
  assert.match(running("failed", { completed_at: 1 }), /reverse order$/);
  assert.match(running("completed"), /wrong outcome$/);
  assert.match(running("failed", { status: "cancelled" }), /did not complete$/);
});

test("G3: a cleanup may expire only if no worker was there until its deadline", () => {
  const expiring = (days, ...presences) => {
    const times = { created_at: new Date(0).toISOString(), completed_at: new Date(days * DAY_MS).toISOString() };
    const seen = (fields, more) => ({
      ...settled(A),
      cleanups: [cleanup("X", "defer1", { ...times, ...fields })],
      ...more,
    });
    return verdict(
      [op("defer1")],
      [
        printed("defer1").map((one) => ({ ...one, worker: "a" })),
        { type: "signalled", worker: "a", signal: "SIGKILL" },
        presences.map((at) => seen({ status: "pending" }, { at, workers: [{}] })),
        seen({ status: "failed", error: { type: "deadline_exceeded" } }, { at: days * DAY_MS }),
        FINISHED,
      ],
    );
  };
  // In its first minute, the cleanup waits for the killed worker's report.
  assert.deepEqual([expiring(8), expiring(8, 59_000)], ["", ""]);
  for (const wrong of [expiring(4), expiring(8, 61_000), expiring(8, 4 * DAY_MS)])
    assert.match(wrong, /did not complete$/);
});

test("G1: a kill may cut a step short, but a drain may not", () => {
  const cut = line("effect", "A", "step1", "x", { worker: "a" });
  const after = (type) =>
    verdict(STEPS, [cut, { type, worker: "a" }, ran("A", "step1", "y", { attempt: 2 }), settled(A)]);
  assert.deepEqual([after("killed"), after("drained")], ["", "G1 a drain repeated a step"]);
});

test("G6: a sticky task moves only if its worker has left, and is told so", () => {
  const parked = [
    line("begun", "A", "moved1", null, { worker: "a" }),
    settled(task("A", "pending", { attempt: 1, waiting_for: ["event"] })),
  ];
  const waking = (worker, moved, ...between) =>
    verdict([op("moved1")], [parked, between, line("returned", "A", "moved1", moved, { attempt: 2, worker })], {
      sticky: true,
    });
  const left = { type: "signalled", worker: "a" };
  assert.deepEqual([waking("a", false), waking("b", true, left)], ["", ""]);
  assert.match(waking("b", true), /^G6 a sticky task left/);
  for (const wrong of [waking("a", true), waking("b", false, left)]) assert.match(wrong, /misinformed/);
});

test("G6: a kept handler still knows of the move before its start", () => {
  const start = (attempt, worker) => line("begun", "A", "main/handler", null, { attempt, worker });
  const told = (moved) =>
    verdict(
      [op("moved1")],
      [start(1, "a"), start(2, "b"), line("returned", "A", "moved1", moved, { attempt: 3, worker: "b" })],
    );
  assert.equal(told(true), "");
  assert.match(told(false), /misinformed/);
});
