// How an attempt ends at a drain or an uncaught exception, and what its middleware sees.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { spawnSync } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { test } from "node:test";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { clockOffset } from "../typescript/dist/worker/attempt/clock.js";
import { RetryLater } from "../typescript/dist/worker/errors.js";
import { runAttempt } from "./attempt.mjs";
import { TaskModel } from "./task-model.mjs";

const drain = (attempt) => void (attempt.isDraining = true);

test("a draining worker finishes nested steps, and hands over before any new step or race", async () => {
  for (const begin of [
    (task) => task.step("next", assert.fail),
    (task) => void task.step("not awaited", assert.fail),
    (task) => task.race({ direct: assert.fail, timeout: () => task.sleep(1) }),
    (task) => Promise.all([task.sleep(3_600_000), task.step("beside a wait", assert.fail)]),
  ]) {
    const { end, completed, stopReason } = await runAttempt(async (task, attempt) => {
      await task.step("outer", () => (drain(attempt), task.step("inner", () => 1)));
      await begin(task);
    });
    assert.deepEqual([end.action, end.delay_ms, completed, stopReason], ["release", 0, ["inner", "outer"], "shutdown"]);
  }
});

test("a draining worker hands over between the steps of a race's branch", async () => {
  const { end, completed } = await runAttempt((task, attempt) =>
    task.race({
      work: () => task.step("first", () => drain(attempt)).then(() => task.step("second", assert.fail)),
      timeout: () => task.sleep(3_600_000),
    }),
  );
  assert.deepEqual([end.action, end.delay_ms, completed], ["release", 0, ["first"]]);
});

test("the time between a drain and the next worker does not count against a race's step", async (t) => {
  t.after(() => (clockOffset.ms = 0));
  const model = new TaskModel();
  const work = async (task) => {
    await task.step("first", () => drain(model.attempt));
    return task.step("second", () => sleep(20));
  };
  const handler = (task) => task.race({ work: () => work(task), timeout: () => task.sleep(60_000) });

  assert.equal((await model.run(handler)).delay_ms, 0);
  clockOffset.ms = 120_000;
  assert.equal((await model.run(handler)).output.name, "work");
});

test("a drain does not decide a race between running branches", async () => {
  const { end } = await runAttempt((task, attempt) =>
    task.race({
      slow: () => task.step("slow", () => once(task.stepSignal(), "abort")),
      fast: () => task.step("first", () => drain(attempt)).then(() => task.step("second", () => 2)),
    }),
  );
  assert.deepEqual(end.output, { name: "fast", value: 2 });
});

test("a handler that has blocked beyond its timeout starts no further step", async () => {
  let hasRun = false;
  const handler = (task) => {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20);
    return task.step("late", () => (hasRun = true));
  };
  const { end, stopReason } = await runAttempt(handler, { timeoutMs: 1 });
  assert.deepEqual([end.error.type, stopReason, hasRun], ["TimedOut", "timed_out", false]);
});

test("a shared emitter's write during a step fails the task, unless the listener is bound to the step", async () => {
  async function listening(bind) {
    const shell = new EventEmitter();
    const running = runAttempt((task) => task.step("test", () => once(shell.on("data", bind(task.write)), "data")));
    while (shell.listenerCount("data") < 2) await nextTurn();
    shell.emit("data", "3 tests failed");
    return running;
  }

  const bound = await listening((write) => AsyncResource.bind(write));
  assert.deepEqual([bound.end.action, bound.text], ["complete", "3 tests failed"]);
  const { end, text } = await listening((write) => write);
  assert.deepEqual([end.retry, text], [false, ""]);
  assert.match(end.error.message, /cannot determine which step/);
});

test("middleware that returns nothing keeps the outcome, and catches only failures", async () => {
  const caught = [];
  const middleware = [async (_, next) => void (await next().catch(({ name }) => caught.push(name)))];
  const endOf = async (handler, timeoutMs) => (await runAttempt(handler, { middleware, timeoutMs })).end;
  assert.equal((await endOf((task) => task.step("one", () => 1))).output, 1);
  assert.equal(
    (await endOf((task) => task.step({ name: "wait", repeatable: true }, () => task.sleep(3_600_000)))).action,
    "release",
  );
  assert.equal((await endOf(() => Promise.reject(new RetryLater(9)))).sleep_ms, 9);
  assert.equal((await endOf(() => Promise.reject(new RangeError()))).action, "fail");
  await endOf(({ signal }) => once(new EventEmitter(), "never", { signal }), 1);
  await nextTurn();
  assert.deepEqual(caught, ["RangeError", "TimedOut"]);
});

test("middleware that calls next() twice or never fails the task", async () => {
  for (const wrong of [() => {}, (_, next) => next().then(next)])
    assert.match((await runAttempt(() => 1, { middleware: [wrong] })).end.error.message, /next\(\)/);
});

test("a handler's uncaught errors and exits fail only its task, while others still end the process", () => {
  const program = `
    import { spawn } from "node:child_process";
    import { containUncaught } from "../typescript/dist/worker/runtime/uncaught.js";
    import { runAttempt } from "./attempt.mjs";
    containUncaught();
    const raise = (message) => { throw new Error(message); };
    for (const work of [
      () => setTimeout(raise, 0, "timer"),
      () => Promise.reject(new Error("rejection")),
      () => spawn("echo").stdout.on("data", () => raise("subprocess")),
      () => process.exit(3),
      () => setTimeout(() => process.exit(4)),
      (task) => { task.signal.onabort = () => raise("listener"); setTimeout(raise, 0, "first"); },
    ]) {
      const { end } = await runAttempt((task) => task.step("tool", () => new Promise(() => work(task))));
      console.log(end.error.details.step, end.retry, end.error.message.split(";")[0]);
    }
    setTimeout(raise, 0, "outside");`;
  const options = { cwd: import.meta.dirname, encoding: "utf8", timeout: 60_000 };
  const { stdout, stderr, status } = spawnSync(process.execPath, ["--input-type=module", "-e", program], options);
  const exits = [3, 4].map((code) => `the handler called process.exit(${code})`);
  assert.deepEqual(
    stdout.trim().split("\n"),
    ["timer", "rejection", "subprocess", ...exits, "first"].map((message) => `tool true ${message}`),
    stderr,
  );
  assert.match(stderr, /without awaiting it, and that work threw Error: listener.*Error: outside/s);
  assert.equal(status, 1);
});
