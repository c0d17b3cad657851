// No work is repeated, and no value changes, unless the task stops.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mock, test } from "node:test";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { z } from "../typescript/node_modules/zod/index.js";
import { MusterError } from "../typescript/dist/client/errors.js";
import { RetryLater } from "../typescript/dist/worker/errors.js";
import { callHandler, withType } from "../typescript/dist/worker/runtime/consumer.js";
import { tolerateInterruptions } from "../typescript/dist/worker/runtime/uncaught.js";
import { effects, park, stopOf, TaskModel } from "./task-model.mjs";

const consoleWarn = mock.method(console, "warn", () => {});

const never = () => new Promise(() => {});

test("a step's next try waits for the function of its last try", async () => {
  const log = [];
  async function charge() {
    log.push("begin");
    if (log.length === 1) await sleep(60);
    log.push("end");
  }

  const options = { name: "charge", timeoutMs: 20, retries: 1, backoffMs: 0 };
  const end = await new TaskModel().run((task) => task.step(options, charge));
  assert.deepEqual([end.action, log], ["complete", ["begin", "end", "begin", "end"]]);
});

test("a function that does not return stops the task, unless it has taken its key or will not run again", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout", "Date"] });
  async function endOf(handler) {
    let end;
    void new TaskModel().run(handler).then((request) => (end = request));
    while (!end) await nextTurn().then(() => t.mock.timers.tick(1_000));
    return end;
  }
  const charge = (task, work) => task.step({ name: "charge", timeoutMs: 5_000 }, work);

  assert.deepEqual(stopOf(await endOf((task) => charge(task, never))), ["step_still_running", false]);
  const withKey = await endOf((task) => charge(task, () => task.idempotencyKey().then(never)));
  assert.deepEqual([withKey.error.type, withKey.retry], ["TimedOut", true]);
  assert.equal((await endOf((task) => charge(task, never).catch(() => {}))).action, "complete");
});

test("a step's key is the same after its record is lost", async () => {
  const keyOf = async (id, name) =>
    (await new TaskModel({ id }).run((task) => task.step(name, () => task.idempotencyKey(), Math.random()))).output;
  const keys = [await keyOf("a", "pay"), await keyOf("a", "pay"), await keyOf("b", "pay"), await keyOf("a", "ship")];
  assert.deepEqual(
    keys.map((key) => keys.indexOf(key)),
    [0, 0, 2, 3],
  );
  assert.ok(z.uuid().safeParse(keys[0]).success, keys[0]);
});

/** Returns the inputs that a task's first attempt and its replay get. */
async function inputsOf(firstSchema, sent, secondSchema = firstSchema) {
  const inputs = [];
  const model = new TaskModel({ input: sent });
  const typed = (input) => withType((task, parsed) => inputs.push(parsed) && park(task), { capability: "job", input });
  await model.run(typed(firstSchema));
  model.skipSleeps();
  return { end: await model.run(typed(secondSchema)), inputs, model };
}

test("a replay gets the defaults of the first attempt, and what is not data is computed again", async () => {
  const item = z.object({ id: z.number().default(Math.random) }).readonly();
  const at = z.date().default(() => new Date(Math.random() * 1e12));
  const schema = z.object({ items: z.array(item), at }).transform((order) => ({ ...order, total: Math.max }));
  const { inputs } = await inputsOf(schema, { items: [{}, { id: 7 }] });
  assert.deepEqual(inputs[1], inputs[0]);
});

test("a field that a transform adds is not stored", async () => {
  const schema = z.object({ euros: z.number().default(40) }).transform((order) => ({ ...order, token: "secret" }));
  const { inputs, model } = await inputsOf(schema, {});
  assert.deepEqual(inputs[1], { euros: 40, token: "secret" });
  assert.doesNotMatch(JSON.stringify([...model.records.values()]), /secret/);
});

test("a vote that is opened again has the same timeout, which includes its wait to open", async () => {
  const model = new TaskModel();
  const periods = [];
  const team = crypto.randomUUID();
  const full = new MusterError("full", "limit_reached", { retry_after_ms: 1_000 });
  model.routes.votes = ({ period_s }) => {
    periods.push(period_s);
    throw periods.length === 1 ? full : new Error("no response");
  };

  const handler = (task) => task.vote(team, "Ship?", ["yes", "no"], { timeoutMs: 60_000 });
  await model.run(handler);
  await model.run(handler);
  assert.deepEqual(periods, [60, 59, 59]);
});

test("a replay whose input is no longer valid is held", async () => {
  const { end } = await inputsOf(z.object({}), {}, z.object({ added: z.string() }));
  assert.deepEqual(stopOf(end), ["replay_diverged", true]);
});

test("a recorded result that no longer matches its schema holds the task", async () => {
  const end = await new TaskModel().runTwice(async (task) => {
    await task.step({ name: "count", schema: task.attempt === 1 ? z.number() : z.string() }, () => 1);
    await park(task);
  });
  assert.deepEqual(stopOf(end), ["replay_diverged", true]);
});

test("usage outside steps counts in every attempt", async () => {
  const model = new TaskModel();
  await model.runTwice(async (task) => {
    await task.step("first", () => {});
    await task.use({ tokens: 5 });
    await park(task);
  });
  assert.equal(new Set(model.requests.filter(({ route }) => route === "usage").map(({ id }) => id)).size, 2);
});

test("a step that gets the result of other arguments is reported unless it has an id", async () => {
  const model = new TaskModel();
  await model.runTwice(async (task) => {
    await task.step("same", String, 1);
    await task.step({ name: "identified", id: 1 }, String, task.attempt);
    assert.equal(await task.step("save", String, task.attempt), "1");
    await park(task);
  });
  assert.deepEqual(model.warnings, [{ code: "step_input_changed", subject: "save" }]);
});

test("a retry's message may differ only in the task's id", async () => {
  const model = new TaskModel();
  const order = (euros) => (task) => task.publish("room", { text: `order ${task.id}`, euros });
  await model.run(order(5));
  model.retry();
  model.retry();
  await model.run(order(5));
  assert.deepEqual(model.warningCodes, []);

  model.retry();
  assert.equal((await model.run(order(6))).error.type, "replay_diverged");
});

test("a retry reports a step's new arguments unless only the task's id differs", async () => {
  const model = new TaskModel();
  const order = (euros) => (task) => task.step("pay", String, { text: `order ${task.id}`, euros });
  await model.run(order(5));
  model.retry();
  model.retry();
  await model.run(order(5));
  assert.deepEqual(model.warningCodes, []);

  model.retry();
  await model.run(order(6));
  assert.deepEqual(model.warningCodes, ["step_input_changed"]);
});

test("a child that stays blocked by a running step is reported", { timeout: 60_000 }, async () => {
  const model = new TaskModel();
  model.routes.children = () => [{ child: { id: "child", capability: "count", status: "pending" } }];
  model.routes.queued = () => {
    model.attempt.replay.now = () => Date.now() + 301_000;
    return { for_rule: ["child"], for_worker: [] };
  };
  async function poll() {
    while (model.warnings.length === 0) await sleep(50);
  }

  const { action } = await model.run((task) => Promise.all([task.call("count", 1), task.step("poll", poll)]));
  assert.deepEqual([action, model.warningCodes], ["release", ["child_blocked"]]);
});

test("a cleanup whose input changes is not registered twice", async () => {
  const model = new TaskModel();
  model.routes.cleanups = () => ({ id: "cleanup" });
  const end = await model.runTwice(async (task) => {
    await task.defer("release", task.attempt);
    await park(task);
  });
  assert.deepEqual([stopOf(end), model.requests.length], [["child_input_changed", true], 1]);
});

test("a step's next try can defer another cleanup before it reaches its recorded steps", async () => {
  const [model, effect] = [new TaskModel(), effects({ use: 1 })];
  model.routes.cleanups = () => ({ id: crypto.randomUUID() });
  const end = await model.runTwice((task) =>
    task.step("sandbox", async () => {
      const cleanup = await task.defer("release", task.attempt);
      await task.step("prepare", effect("prepare"));
      await cleanup.withdraw();
      return effect("use")();
    }),
  );
  assert.deepEqual([end.output, effect.log], ["use", ["prepare", "use failed", "use"]]);
});

test("a branch that loses while it awaits a wait from outside the race stops the task", async () => {
  const model = new TaskModel();
  const end = await model.runTwice(async (task) => {
    const outside = park(task);
    const late = () => outside.then(() => new Promise(() => {}));
    // Such a branch keeps the task on its worker, so only an interruption leads to a replay.
    if (task.attempt === 1) setTimeout(() => model.attempt.parkFor(1), 50);
    await task.race({ late, timeout: () => park(task) });
  });
  assert.deepEqual([stopOf(end), model.record("timeout").status], [["race_uncertain", false], "running"]);
});

const loggedLines = (pattern) => consoleWarn.mock.calls.filter((call) => pattern.test(call.arguments[0]));

test("a week of RetryLater extends no deadline, unless a step has finished", async () => {
  function refuse() {
    throw new RetryLater(3_600_000);
  }
  async function extendsDeadline(handler) {
    const model = new TaskModel({ created_at: "2020-01-01T00:00:00.000Z", deadline_at: new Date().toJSON() });
    assert.equal((await model.run(handler)).action, "release");
    return model.extensions.length > 0;
  }

  assert.equal(await extendsDeadline(refuse), false);
  assert.equal(await extendsDeadline((task) => task.step("ask", refuse)), false);
  assert.equal(await extendsDeadline((task) => task.step("poll", () => 1).then(refuse)), true);
});

test("a task whose step ignores a shutdown sleeps until the process has exited", async () => {
  async function endOf(work) {
    const model = new TaskModel();
    const shutDown = (task) => {
      setImmediate(() => model.attempt.interrupt("shutdown"));
      return work(task);
    };
    return model.run((task) => task.step("work", shutDown, task));
  }

  assert.equal((await endOf((task) => once(task.stepSignal(), "abort"))).delay_ms, 0);
  assert.equal((await endOf(never)).sleep_ms, 10_000);
});

test("a call that the handler abandons is withdrawn, but a background child is not", async () => {
  async function statusAfter(handler) {
    const model = new TaskModel();
    model.routes.children = ({ children }) =>
      children.map(({ task: { key, capability } }) => ({
        child: { id: capability, capability, status: capability === "slow" ? "pending" : "completed", output: key },
      }));
    assert.equal((await model.run(handler)).action, "complete");
    return [...model.records.values()].find(({ child }) => child === "slow").status;
  }

  assert.equal(await statusAfter((task) => Promise.race([task.call("slow"), task.call("fast")])), "withdrawn");
  assert.equal(await statusAfter((task) => void task.call("slow")), "withdrawn");
  assert.equal(await statusAfter((task) => task.start("slow")), "waiting");
});

test("a step after a cancellation is logged", async () => {
  const model = new TaskModel();
  await model.run((task) => {
    model.attempt.interrupt("cancelled", { isLost: true });
    return task.step("refund", () => {});
  });
  assert.equal(loggedLines(/'refund' does not run/).length, 1);
});

test("a sticky cleanup that has moved is logged", async () => {
  const model = new TaskModel({ outcome: { task_id: "first", status: "failed" } });
  await model.run(async (task) => {
    model.attempt.hasMoved = true;
    for (const sticky of [false, true]) await callHandler({ handler() {}, sticky }, task);
  });
  assert.equal(loggedLines(/sticky cleanup/).length, 1);
});

test("a rejection that the program's own listener receives is reported", async (t) => {
  const testRunnerListeners = process.listeners("unhandledRejection");
  process.removeAllListeners("unhandledRejection");
  t.after(() => {
    process.removeAllListeners("unhandledRejection");
    for (const listener of testRunnerListeners) process.on("unhandledRejection", listener);
  });
  tolerateInterruptions();

  const model = new TaskModel();
  const end = await model.run(async () => {
    model.attempt.transport.containsUncaught = true;
    void Promise.reject(new Error("forgotten"));
    await once(process, "unhandledRejection");
  });
  assert.deepEqual([end.action, model.warningCodes], ["complete", ["background_error"]]);
});
