// The checks of task trees, reassignments and deletions, on logs that are written by hand.

import assert from "node:assert/strict";
import { test } from "node:test";
import { awaitsServer } from "./checker/check.mjs";
import {
  A,
  B,
  COMPLETED,
  cleanup,
  FINISHED,
  inAttempt,
  line,
  op,
  printed,
  ran,
  replayed,
  retry,
  settled,
  task,
  verdict,
  withCleanups,
} from "./lib/written-logs.mjs";

const OPEN = task("A", "pending");
const child = (id, status, fields) => task(id, status, { handler: "call1", parent_task_id: "A", ...fields });
const time = (ms) => new Date(ms).toISOString();

test("G22: an unsuccessful ending reaches below a completed child, and a completed task leaves no call open", () => {
  const handler = [op("call1", { body: [op("start2", { body: [] })] })];
  const below = [child("C", "completed"), child("D", "pending", { handler: "start2", parent_task_id: "C" })];
  assert.equal(verdict(handler, [settled(COMPLETED, ...below)]), "");
  assert.equal(verdict(handler, [retry("start", "D"), settled(A, ...below)]), "");
  assert.equal(verdict(handler, [settled(A, ...below)]), "G22 a descendant outlived its failed or cancelled task");
  assert.equal(verdict(handler, [settled(COMPLETED, child("C", "pending"))]), "G22 a call outlived its completed task");
});

const SAGA = [op("step0"), op("call1", { body: [op("step2", { undo: true })] })];
const CHARGED = [...ran("A", "step0", "a"), ...ran("C", "step2", "b", { key: "k" }), ...replayed("A", "call1", "C")];
const C = child("C", "completed");
const UNDO = cleanup("X", "step2", { of: "C", completed_at: time(1_000) });

test("G22: a completed child is undone when its parent fails, unless a step around the call has an undo", () => {
  const ending = (ended, ...cleanups) => verdict(SAGA, [CHARGED, withCleanups([ended, C], ...cleanups)]);
  assert.deepEqual([ending(A, UNDO), ending(COMPLETED), ending(OPEN)], ["", "", ""]);
  assert.equal(ending(A), "G22 the undo of a completed child was not submitted");
  assert.equal(ending(COMPLETED, UNDO), "G17 an undo was submitted that was not due");

  const covered = (...cleanups) =>
    verdict(
      [SAGA[0], op("group3", { undo: true, body: [SAGA[1]] })],
      [CHARGED, ran("A", "group3", "c"), withCleanups([A, C], cleanup("Y", "group3"), ...cleanups)],
    );
  assert.equal(covered(), "");
  assert.equal(covered(UNDO), "G17 an undo was submitted that was not due");
});

test("G17: a child's undo runs before that of an earlier step of its parent", () => {
  const handler = [op("step0", { undo: true }), SAGA[1]];
  const adopted = { ...UNDO, of: "A", outcome: { undoing: { key: "k" } } };
  const violations = (ownUndoAt) => {
    const own = cleanup("Y", "step0", { completed_at: time(ownUndoAt) });
    return verdict(handler, [CHARGED, withCleanups([A, C], own, adopted), FINISHED]);
  };
  assert.doesNotMatch(violations(2_000), /reverse order/);
  assert.match(violations(500), /G17 undos did not run in reverse order/);
});

test("a run waits for the server only while its last snapshot lacks something", () => {
  const awaits = (...snapshots) => awaitsServer({ setup: {}, handler: SAGA }, [...CHARGED, ...snapshots]);
  assert.equal(awaits(withCleanups([A, C])), true);
  assert.equal(awaits(withCleanups([A, C]), withCleanups([A, C], UNDO)), false);
});

test("G22: a retry runs an undone child again after its undo, and keeps the steps before it", () => {
  const retrying = (...lines) =>
    verdict(SAGA, [
      [...CHARGED, withCleanups([A, C], UNDO), retry()],
      ...lines,
      settled(A, C, B, child("D", "completed", { parent_task_id: "B" })),
    ]);
  const again = (key, at) => ran("D", "step2", "c", { key, at });
  assert.equal(retrying(replayed("B", "step0", "a"), again("new", 1_000), replayed("B", "call1", "D")), "");
  assert.equal(retrying(ran("B", "step0", "d")), "G1 a retry repeated a recorded step");
  assert.equal(retrying(replayed("B", "call1", "C")), "G22 a retry kept an undone child");
  assert.match(retrying(again("k", 1_000)), /^G22 a retry used the key/);
  assert.match(retrying(again("new", 500)), /^G22 a retry ran a child again before/);
});

test("G22: a retry keeps a child that a client has retried, until that retry's own end undoes the child", () => {
  const adopted = child("D", "completed", { retry_of: "C" });
  const tasks = [A, child("C", "cancelled"), adopted, task("B", "cancelled", { retry_of: "A" })];
  const undo = cleanup("X", "step2", { of: "B", outcome: { undoing: { key: "k" } } });
  const keptBy = (id) =>
    verdict(SAGA, [
      [{ type: "retry", task: "C", created: "D" }, ...ran("D", "step2", "b", { key: "k" }), retry()],
      replayed(id, "call1", "D"),
      withCleanups([...tasks, task("E", "pending", { retry_of: "B" })], undo),
    ]);
  assert.doesNotMatch(keptBy("B"), /kept an undone child/);
  assert.match(keptBy("E"), /G22 a retry kept an undone child/);
});

test("G18: a turn waits up to a minute for the previous turn's cleanups", () => {
  const turns = [
    { ...COMPLETED, conversation_id: "chat", completed_at: time(0) },
    task("T", "completed", { conversation_id: "chat", handler: "say" }),
  ];
  const beginning = (at, cleanedUp) =>
    verdict(
      [op("defer1")],
      [
        [...printed("defer1"), line("begun", "T", "post2/handler", null, { at })],
        withCleanups(turns, cleanup("X", "defer1", { completed_at: time(cleanedUp) })),
      ],
    );
  assert.deepEqual([beginning(2_000, 1_000), beginning(60_000, 90_000)], ["", ""]);
  assert.match(beginning(500, 1_000), /^G18 a turn began before/);
});

test("G3: each try of a step registers its cleanup anew", () => {
  const firstTry = [line("begun", "A", "hold2"), ...printed("hold2/body"), line("returned", "A", "hold2")];
  const secondTry = inAttempt(2, line("begun", "A", "hold2"), line("raised", "A", "hold2/body"));
  const ending = (lines, ...cleanups) =>
    verdict([op("group1", { body: [op("hold2", { body: [] })] })], [firstTry, lines, withCleanups([A], ...cleanups)]);
  assert.deepEqual([ending([]), ending(secondTry, cleanup("X", "hold2"))], ["", ""]);
  assert.equal(ending(secondTry), "G3 a cleanup that was due was not submitted");
});

const reassign = (from, ok = true) => ({ type: "reassign", task: "A", from, ok });

test("G19 and G17: a reassignment repeats a step only if it starts over, and then only after the step's undo", () => {
  const after = (request, fields) =>
    verdict(
      [op("step1", fields)],
      [
        [...ran("A", "step1", "x", { key: "k" }), settled(OPEN), request],
        [...inAttempt(2, ran("A", "step1", "y", { key: "new" })), settled(COMPLETED)],
      ],
    );
  assert.equal(after(reassign("start")), "");
  for (const request of [reassign(), reassign("start", false)]) assert.match(after(request), /^G19 a replay doubled/);
  assert.equal(after(reassign("start"), { undo: true }), "G17 an undo that was due was not submitted");
});

test("G3: a task that starts over still owes its deferred cleanup", () => {
  const ending = (...cleanups) =>
    verdict([op("defer1")], [printed("defer1"), settled(OPEN), reassign("start"), withCleanups([A], ...cleanups)]);
  assert.equal(ending(cleanup("X", "defer1")), "");
  assert.equal(ending(), "G3 a cleanup that was due was not submitted");
  assert.equal(ending(cleanup("X", "defer1"), cleanup("Y", "defer1")), "G1 a cleanup was submitted twice");
});

test("G1: an attempt that began while a reassignment was on its way belongs to the time before the restart", () => {
  const after = (lastAttempt) =>
    verdict(
      [op("step1")],
      [
        [settled(OPEN), { ...reassign("start"), lastAttempt }, ...ran("A", "step1", "x")],
        [...inAttempt(2, ran("A", "step1", "y")), settled(COMPLETED)],
      ],
    );
  assert.deepEqual([after(1), after(0)], ["", "G1 a replay repeated a recorded step"]);
});

test("G8: a task that starts over keeps its usage, but none of its effects", () => {
  const working = (key) => [line("effect", "A", "step1", key, { key }), ...printed("step1/use")];
  const counting = (tokens) =>
    verdict(
      [op("step1", { tokens: 1 })],
      [
        [...working("k"), settled(OPEN), reassign("start"), ...inAttempt(2, working("new"))],
        [settled(COMPLETED), { type: "usage", task: "A", tokens }],
      ],
    );
  assert.deepEqual([counting(2), counting(1)], ["", "G8 a task's usage is wrong"]);
});

test("G5: a task that starts over does not go on waiting for its callback", () => {
  const parked = settled({ ...OPEN, waiting_for: ["event"] });
  const after = (...lines) =>
    verdict([op("callback1")], [line("begun", "A", "callback1"), parked, reassign("start"), ...lines, parked]);
  assert.equal(after(inAttempt(2, line("begun", "A", "callback1"))), "");
  assert.match(after(), /^G5 a reassigned task waits for a callback/);
});

test("G5: every open task has a deadline", () => {
  assert.equal(verdict([], [settled({ ...OPEN, deadline_at: undefined })]), "G5 an open task has no deadline");
});

test("G6 and G8: a deletion is refused only for unfinished work, and keeps the usage totals", () => {
  const refusing = (snapshot) => verdict(SAGA, [snapshot, { type: "deletion refused" }]);
  assert.deepEqual([refusing(settled(OPEN)), refusing({ ...settled(A), type: "glimpse" })], ["", ""]);
  assert.match(refusing(settled(A)), /^G6 a deletion was refused/);
  for (const type of ["deleted", "erased", "chat deleted"]) {
    assert.equal(verdict([], [{ type, before: 2, after: 2 }]), "");
    assert.equal(verdict([], [{ type, before: 2, after: 0 }]), "G8 a deletion lowered the usage totals");
  }
});

test("G19: the deletion of a task excuses no doubled effect in its retry", () => {
  const found = verdict(
    [op("step1")],
    [
      [...ran("A", "step1", "x", { key: "k" }), retry(), settled(A, B), { type: "deleted", task: "A" }],
      [...ran("B", "step1", "y", { key: "new" }), settled({ ...B, retry_of: undefined })],
    ],
  );
  assert.equal(found, "G19 a retry doubled an effect under a new key");
});

test("G3: a task that is erased as it returns may have completed", () => {
  const erasing = (...lines) =>
    verdict(
      [op("defer1")],
      [
        [...printed("defer1"), { ...settled(OPEN), type: "glimpse" }, ...lines],
        line("returned", "X", "defer1/outcome", ["A", "completed"]),
        [withCleanups([], cleanup("X", "defer1")), FINISHED],
      ],
    );
  assert.equal(erasing(line("returned", "A", "main/handler")), "");
  assert.equal(erasing(), "G3 a cleanup got a wrong outcome");
});
