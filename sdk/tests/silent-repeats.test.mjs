// Work that may be repeated, and values that change, are reported on the task.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { once } from "node:events";
import { mock, test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { withType } from "../typescript/dist/worker/runtime/consumer.js";
import { park, TaskModel } from "./task-model.mjs";

mock.method(console, "warn", () => {});

test("a timed-out function is reported unless it obeys its signal", async () => {
  const model = new TaskModel();
  await model.run(async (task) => {
    const timed = (name, work) => assert.rejects(task.step({ name, timeoutMs: 5 }, work), { name: "TimedOut" });
    await timed("obedient", () => once(task.stepSignal(), "abort"));
    await timed("deaf", () => new Promise(() => {}));
  });
  assert.deepEqual([model.warningCodes, model.warnings.length], [["step_still_running"], 1]);
  assert.match(model.warnings[0].message, /'deaf'/);
});

test("output that is assigned to a step by a guess is reported", async () => {
  const model = new TaskModel();
  const outside = new AsyncResource("connection");
  await model.run((task) => task.step("listen", () => outside.runInAsyncScope(() => task.write("data"))));
  assert.deepEqual([model.text, model.warningCodes], ["data", ["listener_unbound"]]);
});

test("a misspelt field and a default from the clock are reported", async () => {
  const input = { "~standard": { validate: ({ number }) => ({ value: { number, at: Date.now() } }) } };
  const typed = withType(park, { capability: "job", input, inputSchema: { properties: { number: {}, at: {} } } });
  const model = new TaskModel({ input: { number: 7, att: 5 } });
  await model.runTwice(typed);
  assert.deepEqual(model.warningCodes, ["input_field_ignored", "input_varies"]);
});

test("a schema that adds a function, or that accepts an input only once, is not reported", async () => {
  const seenIn = new Set();
  const model = new TaskModel({ input: {} });
  const singleUse = () =>
    seenIn.has(model.attempt) ? { issues: [{ message: "used" }] } : { value: seenIn.add(model.attempt) };
  const typed = (validate) => withType(park, { capability: "job", input: { "~standard": { validate } } });
  await model.runTwice(typed(singleUse));

  const other = new TaskModel({ input: {} });
  await other.runTwice(typed(() => ({ value: { total: () => 1 } })));
  assert.deepEqual([model.warningCodes, other.warningCodes], [[], []]);
});

test("a step that has awaited other work stays on the worker while it acquires", async () => {
  const model = new TaskModel();
  const waits = [3_000, 0];
  model.routes.usage = () => ({ wait_ms: waits.shift(), is_spent: false });
  const { action } = await model.run((task) =>
    task.step("send", async () => {
      await nextTurn();
      await task.acquire({ requests: 1 });
    }),
  );
  assert.deepEqual([action, waits], ["complete", []]);
});

test("a branch that loses while it awaits a wait from outside the race is reported", async () => {
  const model = new TaskModel();
  await model.runTwice(async (task) => {
    const outside = park(task);
    const late = () => outside.then(() => new Promise(() => {}));
    // Such a branch keeps the task on its worker, so only an interruption leads to a replay.
    if (task.attempt === 1) setTimeout(() => model.attempt.parkFor(1), 50);
    await task.race({ late, timeout: () => park(task) });
  });
  assert.deepEqual(model.warningCodes, ["race_uncertain"]);
});
