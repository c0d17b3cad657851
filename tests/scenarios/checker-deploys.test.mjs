// The checks of deploys, holds and approvals, on logs that are written by hand.

import assert from "node:assert/strict";
import { test } from "node:test";
import { DAY_MS } from "./lib/scenario.mjs";
import {
  A,
  action,
  B,
  COMPLETED,
  having,
  line,
  op,
  ran,
  replayed,
  retry,
  sent,
  settled,
  task,
  verdict,
  warned,
} from "./lib/written-logs.mjs";

const HOLD = { reason: "replay_diverged", step: "step1", message: "the code has changed", since: "noon" };
const PARKED = task("A", "pending", { waiting_for: ["event"], tries: 0 });
const HELD = task("A", "pending", { hold: HOLD, tries: 0 });
const DIVERGED = { ...A, error: { type: "replay_diverged", message: "" } };
const [OLD, NEW] = ["old", "new"].map((release) => ({ release, language: "python", version: 1 }));

const begun = (...ids) => ids.map((id) => line("begun", "A", id));
const run = (fields, ...lines) => having(fields, begun("main/handler"), ...lines);
const firstRun = (...lines) => run({ ...OLD, worker: "a" }, ...lines);
const newRun = (...lines) => run({ ...NEW, worker: "b", attempt: 2 }, ...lines);
const sameProcess = (...lines) => run({ ...OLD, worker: "a", attempt: 2 }, ...lines);

const RENAMED = [op("step1", { change: "rename" }), op("receive2")];
const BEFORE_DEPLOY = [...firstRun(ran("A", "step1", "x", { key: "k" }), begun("receive2")), settled(PARKED)];
const afterDeploy = (entries, setup) => verdict(RENAMED, [BEFORE_DEPLOY, newRun(begun("step1")), ...entries], setup);

test("G19: a renamed step gets a new key only if it had not finished", () => {
  const renaming = (lines) =>
    verdict(RENAMED, [firstRun(lines), newRun(ran("A", "step1", "y", { key: "new" })), settled(PARKED)]);
  const finished = ran("A", "step1", "x", { key: "k" });
  assert.equal(renaming(finished.slice(0, -1)), "");
  assert.equal(renaming(finished), "G19 a replay doubled an effect under a new key");
});

test("G21: a deploy that does not match holds a task, and only a strict worker fails it", () => {
  assert.deepEqual([afterDeploy([settled(HELD)]), afterDeploy([settled(DIVERGED)], { strict: true })], ["", ""]);
  assert.equal(afterDeploy([settled(DIVERGED)]), "G21 a mismatch failed its task instead of holding it");
  assert.equal(afterDeploy([settled(HELD)], { strict: true }), "G21 a strict worker held a task");
});

test("G21: a mismatch fails a task only in the process that wrote its records", () => {
  const handler = [op("step1"), op("defer2", { reference: "time" })];
  const replaying = (lines, ended) =>
    verdict(handler, [firstRun(ran("A", "step1", "x"), begun("defer2")), lines(begun("defer2")), settled(ended)]);
  assert.deepEqual([replaying(sameProcess, DIVERGED), replaying(newRun, HELD)], ["", ""]);
  assert.match(replaying(sameProcess, HELD), /^G21 a task was held by the process that wrote/);
  assert.match(replaying(newRun, DIVERGED), /^G21 a mismatch failed its task/);
});

test("G16: only a change that contradicts the records is a mismatch", () => {
  const holding = (...handler) => {
    const old = handler.filter(({ change }) => change !== "add").map(({ id }) => id);
    return verdict(handler, [firstRun(begun(...old)), newRun(), settled(HELD)]);
  };
  const [wait, question] = [op("receive8"), op("ask9")];
  for (const handler of [
    [op("step1", { change: "add" }), op("step2")],
    [op("step1", { change: "remove" }), wait],
    [op("step1", { change: "swap" }), op("step2")],
    [op("approve1", { change: "reword" })],
    [op("ask1", { change: "reword" }), op("step2")],
    [op("call1", { reference: "release", body: [] })],
    [op("write1", { reference: "release" }), question],
  ])
    assert.equal(holding(...handler), "", JSON.stringify(handler));
  for (const handler of [
    [wait],
    [wait, op("step1", { change: "add" })],
    [op("receive1", { change: "remove" }), wait],
    [op("ask1", { change: "reword" })],
    [op("all1", { body: [op("ask2", { change: "reword" }), wait] })],
    [op("ask1", { change: "timeout" }), op("step2")],
    [op("approve1", { change: "default" }), op("step2")],
    [op("step1", { reference: "time" }), wait],
    [op("write1", { reference: "time" }), wait],
  ])
    assert.match(holding(...handler), /^G16 a replay was stopped without a cause/, JSON.stringify(handler));
  const unchanged = verdict(RENAMED, [BEFORE_DEPLOY, having(OLD, newRun()), settled(HELD)]);
  assert.match(unchanged, /^G16 a replay was stopped without a cause/);
});

test("G21 and G7: a hold says where and why, but not to an end user", () => {
  const lacking = (field) => afterDeploy([settled({ ...HELD, hold: { ...HOLD, [field]: undefined } })]);
  for (const field of Object.keys(HOLD)) assert.match(lacking(field), /^G21 a hold (lacks|does not name)/);
  const showing = (value) => afterDeploy([settled(HELD), { type: "hold shown", task: "A", value }]);
  assert.equal(showing({ since: "noon" }), "");
  assert.equal(showing(HOLD), "G7 an end user saw why a turn is held");
});

test("G21: a hold uses no try, and a held task does nothing new", () => {
  assert.equal(afterDeploy([settled({ ...HELD, tries: 1 })]), "G21 a hold used a try");
  assert.equal(afterDeploy([{ type: "killed" }, settled({ ...HELD, tries: 1 })]), "");

  const going = (hold) =>
    verdict(
      [...RENAMED, op("step3")],
      [
        BEFORE_DEPLOY,
        newRun(),
        settled(HELD),
        newRun(ran("A", "step3", "y", { key: "new" })),
        settled({ ...HELD, hold }),
      ],
    );
  assert.equal(going({ ...HOLD, since: "evening" }), "");
  assert.equal(going(HOLD), "G21 a held task did something new");
});

test("G21: a task stays held only while no matching worker may claim it", () => {
  const beside = (workers, fields) => afterDeploy([{ ...settled({ ...HELD, version: 1 }), workers, ...fields }]);
  assert.deepEqual([beside([NEW]), beside([OLD], { isLimited: true }), beside([{ ...OLD, version: 0 }])], ["", "", ""]);
  assert.equal(beside([NEW, OLD]), "G21 matching code did not continue a held task");

  const ported = { ...HELD, hold: { ...HOLD, message: "the records are from another language (Python)" } };
  const running = (language) =>
    verdict(
      [op("step1")],
      [firstRun(), action("deploy", { language: "rust" }), { ...settled(ported), workers: [{ ...OLD, language }] }],
    );
  assert.equal(running("rust"), "");
  assert.equal(running("python"), "G21 matching code did not continue a held task");
});

test("G21: a deadline, a retry from a step and a new message end a hold", () => {
  assert.equal(afterDeploy([{ ...settled(HELD), at: 101 * DAY_MS }]), "G21 a held task outlived its deadline");

  const retrying = (fields, ...tasks) =>
    afterDeploy([settled(HELD), { ...retry("start"), wasHeld: true, ...fields }, settled(...tasks)]);
  assert.equal(retrying({}, DIVERGED, B), "");
  assert.equal(retrying({}, HELD, B), "G21 a held task stayed open beside its retry");
  assert.equal(retrying({ created: undefined, refusal: "no" }, HELD), "G21 a held task could not start over");

  const turn = { ...HELD, conversation_id: "chat" };
  const saying = (after) => afterDeploy([settled(turn), { type: "said", ok: true }, settled(after)]);
  assert.equal(saying(task("A", "cancelled")), "");
  assert.equal(saying(turn), "G21 a new message did not supersede a held turn");
});

test("G1: a retry may repeat what either release runs after its retry point", () => {
  const repeating = (change) =>
    verdict(
      [op("step1", { change }), op("step2")],
      [ran("A", "step1", "x"), retry("step2"), ran("B", "step1", "y"), settled(A, B)],
    );
  assert.deepEqual([repeating("swap"), repeating("add")], ["", ""]);
  assert.equal(repeating("rename"), "G1 a retry repeated a recorded step");
});

test("G2 and G5: a reworded question is a new question, and the old one is withdrawn", () => {
  const answering = (change) =>
    verdict(
      [op("ask1", { change })],
      [firstRun(replayed("A", "ask1", "x")), newRun(replayed("A", "ask1", "y")), settled(PARKED)],
    );
  assert.equal(answering("reword"), "");
  assert.equal(answering("default"), "G2 a replay changed an earlier result");

  const asking = (...prompts) =>
    verdict(
      [op("ask1", { change: "reword" })],
      [newRun(begun("ask1")), settled({ ...PARKED, questions: prompts.map((prompt) => ({ prompt })) })],
    );
  assert.equal(asking("ask1/new"), "");
  assert.match(asking("ask1", "ask1/new"), /^G5 a question that the handler no longer asks/);
});

const approval = (fields) => ({ ...sent("approve2"), value: true, ...fields });

test("G20: an effect follows the text that the person saw, also if the question is inside a finished step", () => {
  const question = op("approve2");
  for (const holder of [question, op("group4", { body: [question] })]) {
    const sending = (word) =>
      verdict(
        [op("write1", { reference: "time" }), holder, op("step3")],
        [
          firstRun(replayed("A", "write1", "write1/1"), begun(holder.id, "approve2")),
          approval({ seen: "write1/1 " }),
          having({ ...OLD, worker: "a" }, line("returned", "A", "approve2", true)),
          newRun(replayed("A", "write1", word), replayed("A", holder.id, true), ran("A", "step3", "x")),
        ],
      );
    assert.equal(sending("write1/1"), "");
    assert.equal(sending("write1/2"), "G20 an effect followed other text than the person saw");
  }
});

test("G20: an approval covers neither another prompt, nor the result of a child that has run again", () => {
  const merging = ({ change, result = "C", asksAgain }) =>
    verdict(
      [op("call1", { body: [] }), op("approve2", { change }), op("step3")],
      [
        firstRun(replayed("A", "call1", "C"), begun("approve2")),
        approval(),
        retry(result === "C" ? undefined : "call1"),
        having({ ...NEW, task: "B" }, replayed("B", "call1", result), begun("approve2")),
        asksAgain ? approval({ to: ["B"] }) : [],
        having(NEW, line("returned", "B", "approve2", true), ran("B", "step3", "x")),
        settled(A, B),
      ],
    );
  assert.deepEqual([merging({}), merging({ result: "D", asksAgain: true })], ["", ""]);
  assert.equal(merging({ result: "D" }), "G20 an effect followed another result than the person saw");
  assert.equal(merging({ change: "reword" }), "G20 an effect followed another question than the person saw");
});

test("G3: a completed task has the text of its last run", () => {
  const reading = (text) =>
    verdict(
      [op("write1", { reference: "release" })],
      [
        firstRun(replayed("A", "write1", "write1/old")),
        newRun(replayed("A", "write1", "write1/new")),
        [settled(COMPLETED), { type: "output", task: "A", text }],
      ],
    );
  assert.equal(reading("write1/new "), "");
  assert.equal(reading("write1/old "), "G3 a task's text is not that of its last run");
  assert.equal(reading("write1/old write1/new "), "G1 streamed output appeared twice");
});

test("G15: a finished step with other arguments leaves a diagnostic", () => {
  const ending = (ended) =>
    verdict(
      [op("step1", { reference: "time" })],
      [firstRun(ran("A", "step1", "x")), sameProcess(replayed("A", "step1", "x")), settled(ended)],
    );
  assert.equal(ending(warned(COMPLETED, "step_input_changed")), "");
  assert.match(ending(COMPLETED), /^G15 a step's new arguments/);
});

test("G1: a wait restarts its step only if the step is repeatable, or its worker has stopped", () => {
  const waking = (repeatable, ...entries) =>
    verdict(
      [op("group1", { repeatable, body: [op("receive2")] })],
      [firstRun(begun("group1", "receive2")), settled(PARKED), ...entries],
    );
  const resumed = line("returned", "A", "receive2", "x", { worker: "a", attempt: 2 });
  assert.deepEqual([waking(false, resumed), waking(true, sameProcess())], ["", ""]);
  assert.equal(waking(false, { type: "signalled", worker: "a" }, newRun()), "");
  for (const replay of [sameProcess(), newRun()]) assert.equal(waking(false, replay), "G1 a wait restarted its step");
});

test("G20: a run that is resumed under a new attempt number still has what it did before", () => {
  const found = verdict(
    [op("write1", { reference: "time" }), op("approve2"), op("step3")],
    [
      firstRun(replayed("A", "write1", "write1/2"), begun("approve2")),
      approval({ seen: "write1/1 " }),
      having({ ...OLD, worker: "a", attempt: 2 }, line("returned", "A", "approve2", true), ran("A", "step3", "x")),
    ],
  );
  assert.match(found, /^G20 an effect followed other text/);
});
