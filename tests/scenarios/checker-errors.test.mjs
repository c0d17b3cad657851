// The checks of error handling, warnings and undos, on logs that are written by hand.

import assert from "node:assert/strict";
import { test } from "node:test";
import { PLANNED } from "./lib/scenario.mjs";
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
  warned,
  withCleanups,
} from "./lib/written-logs.mjs";

const cutShort = (id, name) => ["begun", "effect"].map((type) => line(type, id, name, `${name} in ${id}`));
const failed = (name) => [...cutShort("A", name), line("raised", "A", name, PLANNED)];
const replayedFailure = (name) => ["begun", "raised"].map((type) => line(type, "A", name, PLANNED));
const around = (id, fields) => [op(id, { body: [op("step2")], ...fields })];

test("G11: the copy of an error takes the branch that the error took", () => {
  const first = [...failed("step2"), ...ran("A", "catch1/fallback", "x")];
  const replaying = (...lines) =>
    verdict(around("catch1", { only: "class" }), [
      first,
      inAttempt(2, replayedFailure("step2")),
      ...lines,
      settled(COMPLETED),
    ]);
  assert.equal(replaying(inAttempt(2, replayed("A", "catch1/fallback", "x"))), "");
  assert.match(replaying(inAttempt(2, ran("A", "catch1/otherwise", "y"))), /^G11 .* took another branch$/);
  const uncaught = inAttempt(2, line("raised", "A", "catch1"));
  assert.match(replaying(uncaught, inAttempt(3, ran("A", "step2", "y"))), /^G11 .* the failed step ran again$/);
});

test("G11: a replay may stop only after an error that a record cannot hold", () => {
  const error = { type: "replay_diverged", message: "the handler took another path after the copy of that error" };
  const stopping = (shape) =>
    verdict(
      [op("step1", { error: shape })],
      [failed("step1"), inAttempt(2, replayedFailure("step1")), settled({ ...A, error })],
    );
  assert.equal(stopping("opaque"), "");
  assert.match(stopping("response"), /^G11 an error that can be restored/);
});

test("G12: a caught step stays failed once its fallback has had an effect, whatever happens to the fallback", () => {
  const after = (...lines) =>
    verdict(around("cleanup1"), [failed("step2"), ...lines, inAttempt(2, ran("A", "step2", "y")), settled(COMPLETED)]);
  assert.equal(after(line("begun", "A", "cleanup1/fallback")), "");
  for (const fallback of [cutShort("A", "cleanup1/fallback"), failed("cleanup1/fallback")])
    assert.equal(after(fallback), "G12 a caught failure was reopened");
});

test("G12: a caught rejection stays one, unless the retry begins before it", () => {
  const handler = [op("catch1", { body: [op("approach2")] })];
  const first = [...replayedFailure("approach2"), ...ran("A", "catch1/fallback", "x")];
  const after = (from) => verdict(handler, [first, retry(from), printed("approach2", "B"), settled(A, B)]);
  assert.equal(after("start"), "");
  assert.match(after(), /^G12 a rejection/);
});

test("G12: the word of a caught failure is always taken back", () => {
  const body = [op("step4"), op("step3", { writes: true })];
  const reading = (text) =>
    verdict(
      [op("catch1", { body: [op("call2", { stream: true, body })] })],
      [ran("A", "catch1/fallback", "x"), settled(COMPLETED), { type: "output", task: "A", text }],
    );
  assert.equal(reading(""), "");
  assert.match(reading("step3 "), /^G12 the partial output/);
});

const child = (id, parent, fields) => task(id, "completed", { handler: "call1", parent_task_id: parent, ...fields });
const calling = (reference) => [op("call1", { reference, body: [] })];

test("G13: a retry's new id makes a new child only if the caller asks for that", () => {
  const after = (from, fields) =>
    verdict(calling("id"), [
      [line("begun", "A", "call1"), retry(from), line("begun", "B", "call1")],
      settled(A, child("C", "A"), B, child("D", "B", fields)),
    ]);
  assert.deepEqual([after("call1"), after(undefined, { retry_of: "C" })], ["", ""]);
  assert.equal(after(), "G13 a retry's new id made a new child");
});

test("G19: a new date or release makes no second child", () => {
  for (const reference of ["date", "release"]) {
    const buying = (...children) => verdict(calling(reference), [settled(task("A", "pending"), ...children)]);
    assert.equal(buying(child("C", "A")), "");
    assert.equal(buying(child("C", "A"), child("D", "A")), "G19 a new input made a second child");
  }
});

test("G16: a step before a raise allows another try or a plain retry only if it reverses nothing", () => {
  for (const kind of ["rethrow", "finally"]) {
    const first = [...failed("step2"), ...ran("A", `${kind}1/fallback`, "x"), line("raised", "A", `${kind}1`)];
    const after = (reversesNothing, ...entries) =>
      verdict(around(`${kind}1`, { reversesNothing }), [first, ...entries]);
    const anotherTry = [inAttempt(2, ran("A", "step2", "y")), settled(COMPLETED)];
    const retrying = (from) => [retry(from), ran("B", "step2", "y"), settled(A, B)];
    const refusal = [settled(A), { ...retry(undefined, null), refusal: "The step ran after the failure" }];

    assert.deepEqual([after(true, ...anotherTry), after(true, ...retrying())], ["", ""]);
    assert.deepEqual([after(false, ...retrying("step2")), after(false, ...refusal)], ["", ""]);
    assert.equal(after(false, ...anotherTry), "G16 another try followed a possible rollback");
    assert.equal(after(false, ...retrying()), "G16 a plain retry followed a possible rollback");
    assert.match(after(true, ...refusal), /^G16 a retry was refused/);
  }
});

test("G16: a stop has a cause in its scenario", () => {
  const stopping = (warning, handler) =>
    verdict(handler, [settled({ ...A, error: { type: "strict_stop", message: "", details: { warning } } })]);
  assert.equal(stopping("step_after_failure", around("rethrow1")), "");
  for (const wrong of [
    stopping("step_after_failure", around("catch1")),
    stopping("step_after_failure", around("rethrow1", { reversesNothing: true })),
    stopping("race_uncertain", around("rethrow1")),
  ])
    assert.match(wrong, /^G16 the stop .* has no cause/);
});

test("G15: a warning is complete, and is one of the diagnostics", () => {
  const seeing = (ended) => verdict([op("step1")], [settled(ended)]);
  for (const code of ["event_unread", "no_worker_version", "undo_not_run"])
    assert.equal(seeing(warned(COMPLETED, code)), "");
  for (const code of ["cleanup_withdrawn", "step_after_failure", "undo_not_run"])
    assert.equal(seeing(warned(A, code)), `G15 a task has the warning ${code}`);
  assert.match(seeing({ ...A, warnings: [{ code: "event_unread" }] }), /^G15 a warning lacks/);
});

test("G1: a timed-out step's next try waits for its function, unless the worker was killed", () => {
  const [first, second] = ["x", "y"].map((value) => line("effect", "A", "step1", value, { worker: "a" }));
  const trying = (...entries) => verdict([op("step1", { fault: "timeout" })], [first, ...entries, settled(A)]);
  const released = { type: "released", op: "step1" };
  assert.deepEqual([trying(released, second), trying({ type: "signalled", worker: "a" }, second, released)], ["", ""]);
  assert.match(trying(second, released), /^G1 a step's next try began before/);
});

const SAGA = [op("step1"), op("step2", { undo: true }), op("step3")];
const CHARGED = [...ran("A", "step1", "a"), ...ran("A", "step2", "b", { key: "k" })];
const UNDO = cleanup("X", "step2");
const undid = (value) => line("returned", "X", "step2/undoing", value);

test("G17: a step that has begun is undone once after an unsuccessful ending, with its key and result", () => {
  const ending = (ended, ...cleanups) => verdict(SAGA, [CHARGED, withCleanups([ended], ...cleanups)]);
  assert.deepEqual([ending(A, UNDO), ending(COMPLETED)], ["", ""]);
  assert.equal(ending(A), "G17 an undo that was due was not submitted");
  assert.equal(ending(COMPLETED, UNDO), "G17 an undo was submitted that was not due");
  assert.equal(ending(A, UNDO, { ...UNDO, id: "Y" }), "G17 an undo was submitted twice");

  const undoing = (key, result, lines = CHARGED) =>
    verdict(SAGA, [lines, undid({ key, result }), withCleanups([A], UNDO)]);
  assert.deepEqual([undoing("k", "b"), undoing("k", null, CHARGED.slice(0, -1))], ["", ""]);
  assert.equal(undoing("other", "b"), "G17 an undo got a wrong key");
  assert.equal(undoing("k", "a"), "G17 an undo got a wrong result");
  assert.match(undoing("k", null), /^G17 an undo did not get the result/);

  const landing = (language) =>
    undoing("k", null, [...CHARGED.slice(0, -1), line("landed", "A", "step2", "b", { language })]);
  assert.match(landing("rust"), /^G17 an undo did not get the result/);
  assert.match(landing("python"), /^G17 an undo did not get the result/);
});

test("G17: undos run in reverse order, also if one of them fails for good", () => {
  const handler = [op("step1", { undo: true }), op("step2", { undo: true, cleanupFault: "fatal" })];
  const broken = { ...UNDO, status: "failed", error: { message: PLANNED }, completed_at: 2 };
  const ending = (completed_at) =>
    verdict(handler, [
      CHARGED,
      line("returned", "Y", "step1/undoing", { result: "a" }),
      withCleanups([A], cleanup("Y", "step1", { completed_at }), broken),
      FINISHED,
    ]);
  assert.equal(ending(3), "");
  assert.equal(ending(1), "G17 undos did not run in reverse order");
});

test("G17: a plain retry repeats an undone step with a new key, and keeps the steps before it", () => {
  const retrying = (lines, { from, undo = UNDO } = {}) =>
    verdict(SAGA, [
      [...CHARGED, withCleanups([A], undo), retry(from), ...lines],
      line("returned", "B", "main/handler"),
      settled(A, B),
    ]);
  const again = (key) => ran("B", "step2", "c", { key });
  assert.equal(retrying([...replayed("B", "step1", "a"), ...again("new")]), "");
  assert.equal(retrying(ran("B", "step1", "d")), "G1 a retry repeated a recorded step");
  assert.equal(retrying(again("k")), "G17 a retry used the key of an undone step");
  for (const from of [undefined, "step3"])
    assert.equal(retrying(replayed("B", "step2", "b"), { from }), "G17 a retry kept an undone step");

  const undo = { ...UNDO, status: "failed" };
  assert.equal(retrying(again("new"), { from: "step2", undo }), "");
  assert.equal(retrying(again("new"), { undo }), "G17 a plain retry went on after an undo had failed");
});

test("G2: a plain retry may follow a cleanup only if the undos make it repeat all work", () => {
  const retrying = (...before) =>
    verdict(
      [...before, op("step2", { undo: true }), op("defer3")],
      [
        [...ran("A", "step2", "b"), ...printed("defer3")],
        [withCleanups([A], UNDO, cleanup("Y", "defer3")), retry(), settled(A, B)],
      ],
    );
  assert.equal(retrying(), "");
  assert.match(retrying(op("step1")), /^G2 a retry went on after a cleanup/);
});

test("G17: a child that its parent's retry continues repeats its undone step too", () => {
  const [first, second] = [child("C", "A", { status: "failed" }), child("D", "B", { retry_of: "C" })];
  const continuing = (key) =>
    verdict(
      [op("call1", { body: [op("step2", { undo: true })] })],
      [
        ran("C", "step2", "b", { key: "k" }),
        [withCleanups([A, first], { ...UNDO, of: "C" }), retry()],
        ran("D", "step2", "c", { key }),
        settled(A, first, B, second),
      ],
    );
  assert.equal(continuing("new"), "");
  assert.equal(continuing("k"), "G17 a retry used the key of an undone step");
});

test("G18: a cleanup waits for a cancelled child's step, or for a minute and leaves a warning", () => {
  const cancelled = task("A", "cancelled");
  const cancelling = (entries, ended = cancelled) =>
    verdict(
      [op("defer1"), op("call2", { body: [op("step3", { fault: "slow" })] })],
      [
        [...printed("defer1"), ...cutShort("C", "step3"), { type: "cancel", task: "A", ok: true }, ...entries],
        withCleanups([ended, child("C", "A", { handler: "call2", status: "cancelled" })], cleanup("X", "defer1")),
      ],
    );
  const [released, landed] = [{ type: "released", op: "step3" }, line("landed", "C", "step3")];
  const begun = (at) => line("begun", "X", "defer1/outcome", null, { at });
  assert.equal(cancelling([released, landed, begun(10)]), "");
  assert.equal(cancelling([begun(10), released, landed]), "G18 a cleanup began while a step was still running");
  assert.equal(cancelling([released, begun(60_000)], warned(cancelled, "cleanup_started_early")), "");
  assert.match(cancelling([released, begun(60_000)]), /^G15 a cleanup stopped waiting/);
});

test("G18: a retry waits for the cleanups, and names one of them meanwhile", () => {
  const first = [...printed("defer1"), retry("start")];
  const ended = cleanup("X", "defer1", { completed_at: new Date(1_000).toISOString() });
  const pending = { ...B, status: "pending" };
  const beginning = (at) =>
    verdict(
      [op("defer1")],
      [first, line("begun", "B", "main/handler", null, { at }), withCleanups([A, pending], ended)],
    );
  assert.equal(beginning(1_000), "");
  assert.equal(beginning(500), "G18 a retry began before a cleanup had ended");

  const queued = cleanup("X", "defer1", { status: "pending" });
  const naming = (waiting_for_cleanup) =>
    verdict([op("defer1")], [first, withCleanups([A, { ...pending, waiting_for_cleanup }], queued)]);
  assert.equal(naming({ task_id: "X" }), "");
  assert.match(naming(), /^G18 a retry does not name/);
});

test("G15 and G18: a failed cleanup shows in its task's list of cleanups, and leaves a warning", () => {
  const seeing = (value, ended) =>
    verdict([op("step1")], [{ type: "listed", task: "A", op: "step1", value }, settled(ended)]);
  assert.equal(seeing("failed", warned(A, "cleanup_failed")), "");
  assert.match(seeing(undefined, warned(A, "cleanup_failed")), /^G18 a client cannot see/);
  assert.equal(seeing("failed", A), "G15 a failed cleanup left no warning");
});
