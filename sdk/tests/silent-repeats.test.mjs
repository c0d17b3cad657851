// Work that may be repeated, and values that change, are reported on the task.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { once } from "node:events";
import { mock, test } from "node:test";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { RetryLater } from "../typescript/dist/worker/errors.js";
import { containsCredential } from "../typescript/dist/worker/operations/result-credentials.js";
import { callHandler, withType } from "../typescript/dist/worker/runtime/consumer.js";
import { tolerateInterruptions } from "../typescript/dist/worker/runtime/uncaught.js";
import { park, TaskModel } from "./task-model.mjs";

const consoleWarn = mock.method(console, "warn", () => {});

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

test("a default from the clock is reported", async () => {
  const input = { "~standard": { validate: ({ number }) => ({ value: { number, at: Date.now() } }) } };
  const typed = withType(park, { capability: "job", input, inputSchema: { properties: { number: {}, at: {} } } });
  const model = new TaskModel({ input: { number: 7 } });
  await model.runTwice(typed);
  assert.deepEqual(model.warningCodes, ["input_varies"]);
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

test("a step that gets the result of other arguments is reported unless it has an id", async () => {
  const model = new TaskModel();
  await model.runTwice(async (task) => {
    await task.step("same", String, 1);
    await task.step({ name: "identified", id: 1 }, String, task.attempt);
    assert.equal(await task.step("save", String, task.attempt), "1");
    await park(task);
  });
  assert.deepEqual([model.warningCodes, model.warnings.length], [["step_input_changed"], 1]);
  assert.match(model.warnings[0].message, /'save'/);
});

test("a message that differs only in the id of a retry is not reported", async () => {
  const model = new TaskModel();
  const order = (euros) => (task) => task.publish("room", { text: `order ${task.id}`, euros });
  await model.run(order(5));
  model.retry();
  model.retry();
  await model.run(order(5));
  assert.deepEqual(model.warningCodes, []);

  model.retry();
  await model.run(order(6));
  assert.deepEqual(model.warningCodes, ["step_input_changed"]);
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

test("a cleanup whose input changes is reported", async () => {
  const model = new TaskModel();
  model.routes.cleanups = () => ({ id: "cleanup" });
  await model.runTwice(async (task) => {
    await task.defer("release", task.attempt);
    await park(task);
  });
  assert.deepEqual(model.warningCodes, ["step_not_replayed"]);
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

test("so does a step that has awaited other work after an inner step", async () => {
  async function endingOf(hasOtherWork) {
    const model = new TaskModel();
    const waits = [9_000, 0];
    model.routes.usage = () => ({ wait_ms: waits.shift(), is_spent: false });
    const { action } = await model.run((task) =>
      task.step("send", async () => {
        await task.step("draft", () => {});
        if (hasOtherWork) await nextTurn();
        await task.acquire({ requests: 1 });
      }),
    );
    return action;
  }

  assert.deepEqual([await endingOf(false), await endingOf(true)], ["release", "complete"]);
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

const never = () => new Promise(() => {});
const loggedLines = (pattern) => consoleWarn.mock.calls.filter((call) => pattern.test(call.arguments[0]));

test("a week of RetryLater is reported unless a step has finished", async () => {
  function refuse() {
    throw new RetryLater(3_600_000);
  }
  async function warningsOfTenthAttempt(handler) {
    const model = new TaskModel({ created_at: "2020-01-01T00:00:00.000Z" });
    for (let attempt = 1; attempt < 10; attempt++) await model.run(refuse);
    assert.deepEqual(model.warningCodes, []);
    await model.run(handler);
    return model.warningCodes;
  }

  assert.deepEqual(await warningsOfTenthAttempt(refuse), ["limit_restarted"]);
  assert.deepEqual(await warningsOfTenthAttempt((task) => task.step("ask", refuse)), ["limit_restarted"]);
  assert.deepEqual(await warningsOfTenthAttempt((task) => task.step("poll", () => 1).then(refuse)), []);
});

test("a timed-out step with an undo is reported only if it runs again", async () => {
  const charge = (task) => task.step({ name: "charge", undo: "refund", timeoutMs: 5 }, never);
  const [caught, uncaught] = [new TaskModel(), new TaskModel()];
  await caught.run((task) => charge(task).catch(() => {}));
  await uncaught.run(charge);
  assert.deepEqual([caught.warningCodes, uncaught.warningCodes], [[], ["step_still_running"]]);
});

test("a function that ignores a shutdown is reported", async () => {
  const model = new TaskModel();
  function shutDown() {
    model.attempt.interrupt("shutdown");
    return never();
  }

  await model.run((task) =>
    Promise.all([task.step("obedient", () => once(task.stepSignal(), "abort")), task.step("deaf", shutDown)]),
  );
  assert.deepEqual([model.warningCodes, model.warnings.length], [["step_still_running"], 1]);
  assert.match(model.warnings[0].message, /'deaf'/);
});

test("a child that loses Promise.race is reported, but not a background child", async () => {
  async function warningsOf(handler) {
    const model = new TaskModel();
    model.routes.children = ({ children }) =>
      children.map(({ task: { key, capability } }) => ({
        child: { id: key, capability, status: capability === "slow" ? "pending" : "completed", output: "done" },
      }));
    assert.equal((await model.run(handler)).action, "complete");
    return model.warningCodes;
  }

  const withPromise = (task) => Promise.race([task.call("slow"), task.call("fast")]);
  const withStart = (task) => task.start("slow");
  assert.deepEqual([await warningsOf(withPromise), await warningsOf(withStart)], [["child_left_running"], []]);
});

test("only an unmistakable credential in a result is reported", async () => {
  const secret = "a1".repeat(12);
  const model = new TaskModel();
  await model.run((task) => task.step("login", () => ({ sessions: [{ accessToken: secret }] })));
  assert.deepEqual(model.warningCodes, ["credential_stored"]);

  const results = [`Bearer ${secret}`, secret, { nextPageToken: secret }, { password: "too short" }];
  assert.deepEqual(results.map(containsCredential), [true, false, false, false]);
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
