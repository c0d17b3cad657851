// The checker on logs that are written by hand. Each test has a correct run, and one that differs only in its fault.

import assert from "node:assert/strict";
import { test } from "node:test";
import { check } from "./checker/check.mjs";
import { DAY_MS, PLANNED, ROOT, USER } from "./lib/scenario.mjs";

const op = (id, fields) => ({ id, kind: id.replace(/\d+$/, ""), ...fields });
const task = (id, status, fields) => ({
  id,
  status,
  handler: ROOT,
  external_client: USER,
  tags: { org: "acme" },
  error: { message: PLANNED },
  ...fields,
});
const settled = (...tasks) => ({ type: "settled", tasks });
const line = (type, id, name, value, fields) => ({
  type,
  task: id,
  attempt: 1,
  op: name,
  value,
  version: 1,
  ...fields,
});
const ran = (id, name, value, fields) =>
  ["begun", "effect", "returned"].map((type) => line(type, id, name, value, fields));
const retry = (from, created = "B") => ({ type: "retry", task: "A", created, from });
const sent = (name, at = 0) => ({ type: "sent", op: name, to: ["A"], ok: true, at });
const [A, B] = [task("A", "failed"), task("B", "completed", { retry_of: "A" })];
const STEPS = [op("step1"), op("step2")];

/** The kinds of violation in a log, as one text. */
function verdict(handler, entries, setup = {}) {
  const log = entries.flat().map((entry) => ({ at: 0, ...entry }));
  return check({ setup, handler }, log)
    .map(({ kind }) => kind)
    .join("; ");
}

test("G1: a recorded step may run again only at or after the retry point", () => {
  const after = (from) => verdict(STEPS, [ran("A", "step1", "x"), retry(from), ran("B", "step1", "y"), settled(A, B)]);
  for (const from of ["start", "step1"]) assert.equal(after(from), "");
  for (const from of [undefined, "step2"]) assert.equal(after(from), "G1 a retry repeated a recorded step");
});

test("G1: a step that was cut short keeps its idempotency key", () => {
  const withKey = (key) =>
    verdict(STEPS, [
      line("effect", "A", "step1", "x", { key: "k" }),
      ran("A", "step1", "y", { key, attempt: 2 }),
      settled(A),
    ]);
  assert.equal(withKey("k"), "");
  assert.equal(withKey("other"), "G1 a replay changed an idempotency key");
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
