// Output that differs in a replay replaces the stream, unless a person has been asked about it.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Unavailable } from "../typescript/dist/client/errors.js";
import { digest } from "../typescript/dist/worker/replay/digests.js";
import { park, stopOf, TaskModel } from "./task-model.mjs";

test("output that differs in a replay replaces the stream", async () => {
  const model = new TaskModel();
  const handler = async (task) => {
    await task.write(`Draft ${Math.min(task.attempt, 2)}. `);
    await task.step("sign", () => task.write("Signed. "));
    await park(task);
    await task.step("end", () => task.write("End."));
  };

  assert.equal((await model.runTwice(handler)).sleep_ms, 0);
  assert.deepEqual([(await model.run(handler)).action, model.text], ["complete", "Draft 2. Signed. End."]);
});

test("output that is only split differently, or has its keys in another order, is the same", async () => {
  const model = new TaskModel();
  const end = await model.runTwice(async (task) => {
    for (const text of task.attempt === 1 ? ["Dra", "ft. "] : ["Draft. "]) await task.write(text);
    await task.part({ type: "data", name: "size", data: task.attempt === 1 ? { x: 1, y: 2 } : { y: 2, x: 1 } });
    await park(task);
  });
  assert.deepEqual([end.action, model.text], ["complete", "Draft. "]);
});

test("a restart does not give a steering message to a loop that the handler has already passed", async () => {
  const model = new TaskModel();
  model.routes.messages = () => (model.attempt.claim.attempt > 1 ? [{ id: "late", content: "Stop" }] : []);
  const handler = async (task) => {
    await task.write(`Draft ${Math.min(task.attempt, 2)}. `);
    const early = await Array.fromAsync(task.messages({ wait: false }));
    await task.step("sign", () => {});
    await park(task);
    return early;
  };

  await model.runTwice(handler);
  assert.deepEqual((await model.run(handler)).output, []);
});

function answer(model, value) {
  const record = [...model.records.values()].find(({ question }) => question);
  Object.assign(record, { outcome: { type: "answer", value }, answered_at: new Date().toJSON() });
  return record;
}

test("an approval does not cover other output, but a retry's id and a new default make no difference", async () => {
  async function replay(textOf) {
    const model = new TaskModel();
    const handler = async (task) => {
      await task.write(textOf(task));
      return task.approve("Send?", { default: task.attempt > 1, timeoutMs: task.attempt });
    };
    await model.run(handler);
    answer(model, true);
    model.retry();
    return model.run(handler);
  }

  assert.deepEqual(stopOf(await replay(({ attempt }) => `Draft ${attempt}`)), ["replay_diverged", true]);
  assert.equal((await replay(({ id }) => `Order ${id}`)).output, true);
});

test("an approval of format 1 is found, although its digest covers another default", async () => {
  const model = new TaskModel();
  await model.run((task) => task.approve("Send?"));
  const oldDigest = digest({ kind: "approval", prompt: "Send?", default: true });
  const oldFields = { key: `/question:${oldDigest}#1`, digest: oldDigest, state: { language: "TypeScript" } };
  Object.assign(answer(model, true), oldFields);
  assert.equal((await model.run((task) => task.approve("Send?", { default: false }))).output, true);
});

/** The child's first answer is final, and is then replaced by a restart of its whole stream. */
function modelWithRestartingChild() {
  const model = new TaskModel();
  const child = { id: "child", capability: "writer", status: "completed", output: "", completed_at: "" };
  const step = { event: "stream.chunk", content: "", part: { type: "step" } };
  const { promise: isCopied, resolve } = Promise.withResolvers();
  const timer = setInterval(() => model.record("writer")?.state.relayed && resolve(), 1);

  model.routes.children = () => [{ child: { ...child, status: "pending" } }];
  model.routes.events = async function* () {
    yield { event: "stream.joined", seq: 2 };
    yield* [
      { event: "stream.chunk", seq: 1, content: "Old" },
      { ...step, seq: 2 },
    ];
    await isCopied.then(() => clearInterval(timer));
    yield* [
      { event: "stream.restart", keep_seq: 0 },
      { ...step, seq: 3 },
    ];
    yield { event: "stream.chunk", seq: 4, content: "New" };
    model.attempt.outcomes.childEnded(child);
    yield { event: "stream.done" };
  };
  return model;
}

for (const [where, wrap] of Object.entries({
  "the handler": (_, work) => work(),
  "a step": (task, work) => task.step("tool", work),
})) {
  test(`a streamed call in ${where} takes back final output that its child has replaced`, async () => {
    const model = modelWithRestartingChild();
    const handler = async (task) => {
      await task.step("greet", () => task.write("Hi. "));
      await wrap(task, () => task.call("writer", "x", { stream: true }));
    };

    assert.deepEqual([(await model.runTwice(handler)).action, model.text], ["complete", "Hi. New"]);
    assert.equal(model.record("tool")?.tries ?? 1, 1);
  });
}

test("a step does not run again because its child's stream is unavailable", async () => {
  const model = new TaskModel();
  const child = { id: "child", capability: "writer", status: "completed", output: "", completed_at: "" };
  model.routes.children = () => [{ child: { ...child, status: "pending" } }];
  model.routes.child = () => ({ status: "in_progress" });
  model.routes.events = async function* (_path, after) {
    yield { event: "stream.joined", seq: 0 };
    yield { event: "stream.chunk", seq: Number(after) + 1, content: `After ${after}. ` };
    if (after === "0") throw new Unavailable("no node answers");
    model.attempt.outcomes.childEnded(child);
    yield { event: "stream.done" };
  };

  const end = await model.run((task) => task.step("tool", () => task.call("writer", "x", { stream: true })));
  assert.deepEqual([end.action, model.text], ["complete", "After 0. After 1. "]);
});
