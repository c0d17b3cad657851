// A task that waits inside a step is parked, but its handler stays in memory, and the step runs once.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { clockOffset } from "../typescript/dist/worker/attempt/clock.js";
import { effects, park, TaskModel } from "./task-model.mjs";

/** Returns a model whose server moves the clock to the time at which a kept task wakes. */
function skippingModel(t) {
  t.after(() => (clockOffset.ms = 0));
  return Object.assign(new TaskModel(), { wake: ({ sleep_ms }) => void (clockOffset.ms += sleep_ms) });
}

async function tool(task, effect) {
  effect("charge")();
  await task.write("Wait. ");
  await park(task);
  await task.write("Done.");
}

test("the task is parked, but the step runs once", async (t) => {
  const [model, effect] = [skippingModel(t), effects()];
  const end = await model.run((task) => task.step("tool", tool, task, effect).then(() => task.attempt));
  assert.deepEqual([end.output, end.attempt, effect.log, model.text], [2, 2, ["charge"], "Wait. Done."]);
});

test("a repeatable step is dropped, and runs again", async () => {
  const [model, effect] = [new TaskModel(), effects()];
  const end = await model.runTwice((task) => task.step({ name: "tool", repeatable: true }, tool, task, effect));
  assert.deepEqual([end.action, effect.log, model.text], ["complete", ["charge", "charge"], "Wait. Done."]);
});

test("a worker that cannot keep the task waits in its slot", async () => {
  const model = Object.assign(new TaskModel(), { canKeep: false });
  model.routes.events = () => [];
  const end = await model.run((task) => {
    setTimeout(() => {
      model.routes.events = () => [{ number: 1, name: "go", at: new Date().toJSON(), text: "7" }];
      model.attempt.outcomes.signalEvents();
    }, 60);
    return task.step("tool", async () => (await task.receive("go")).body);
  });
  assert.deepEqual([end.output, model.keptReleases], [7, []]);
});

test("a step's timeout wakes its parked task, even if the step is repeatable", async (t) => {
  const model = skippingModel(t);
  const end = await model.run((task) => task.step({ name: "tool", timeoutMs: 60_000, repeatable: true }, park, task));
  assert.deepEqual([end.error.type, model.keptReleases.length], ["TimedOut", 1]);
  assert.ok(model.keptReleases[0].sleep_ms <= 60_000);
});

test("a wait for capacity keeps the step's output, ends when the task wakes, and stops the step's timeout", async (t) => {
  const model = skippingModel(t);
  const waits = [3_600_000, 3_600_000, 0];
  model.routes.usage = () => ({ wait_ms: waits.shift(), is_spent: false });
  model.wake = () => void (clockOffset.ms += waits.length === 2 ? 120_000 : 0);
  const end = await model.run((task) =>
    task.step({ name: "model", timeoutMs: 60_000 }, async () => {
      await task.write("Half ");
      await task.acquire({ requests: 1 });
      await task.write("and half.");
    }),
  );
  assert.deepEqual([end.action, model.text, model.keptReleases.length], ["complete", "Half and half.", 2]);
});

test("a failed try's output is taken back, although the task is parked twice before it writes again", async (t) => {
  const [model, effect] = [skippingModel(t), effects({ draft: 1 })];
  model.wake = ({ sleep_ms }) => void (clockOffset.ms += model.keptReleases.length > 1 ? sleep_ms : 0);
  const draft = (task) => task.write("Draft.").then(effect("draft"));
  await model.run((task) =>
    task.step("tool", () => task.step({ name: "draft", retries: 1, backoffMs: 60_000 }, draft, task)),
  );
  assert.deepEqual([model.text, model.keptReleases.length], ["Draft.", 2]);
});

test("a handler that goes on while its task is parked sends nothing before the next claim", async (t) => {
  const [model, effect] = [skippingModel(t), effects()];
  const parked = Promise.withResolvers();
  model.wake = async ({ sleep_ms }) => {
    parked.resolve();
    await nextTurn();
    assert.deepEqual([effect.log, model.requests], [[], []]);
    clockOffset.ms += sleep_ms;
  };

  const end = await model.run((task) =>
    Promise.all([
      task.step("tool", park, task),
      parked.promise.then(() => task.step("other", effect("other"))),
      parked.promise.then(() => task.acquire({ requests: 1 })),
    ]),
  );
  assert.deepEqual([end.action, effect.log], ["complete", ["other"]]);
});
