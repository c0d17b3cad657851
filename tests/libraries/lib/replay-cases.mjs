// A replay is the same run, or its task stops before any effect is repeated, skipped or mismatched.

import assert from "node:assert/strict";
import { list } from "../../harness/admin.mjs";
import { range } from "../../harness/hosted-load.mjs";
import { until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { ONE_SLOT, replayed, step } from "./long-running.mjs";
import { answer, failureOf, questionOf, textOf, warningsOf } from "./project.mjs";

const NEW_RELEASE = { env: { RELEASE: "new" } };
const WAIT = ["receive", "go"];
const noting = (name, ...more) => step(name, ["note", name], ...more);
/** Fails in the first attempt, and asks for the next try at once. */
const SHIP = noting("ship", ["first", [["retry", 0]]]);
const RENAMED = ["byRelease", [noting("charge")], [noting("pay")]];

const PARKED_RUNS = sized(10, 100);

const holdOf = (task) => until("the task is held", async () => (await task.get()).hold);

async function assertStopped(task, code) {
  await failureOf(task);
  const { error } = await task.get();
  assert.deepEqual([error.type, error.details.warning], ["strict_stop", code], error.message);
}

/** Parks the scripts on a worker of the old release, stops that worker, and wakes the tasks. */
async function parkedBeforeDeploy(project, scripts, fields) {
  const old = await project.worker(ONE_SLOT);
  const tasks = await Promise.all(scripts.map((script) => project.submit([...script, WAIT, noting("after")], fields)));
  for (const task of tasks) await project.parked(task);
  await old.kill("SIGTERM");
  for (const task of tasks) await task.notify("go");
  return tasks;
}

/** Starts a worker of the old release. A hosted agent runs on one host at a time, so its other host must stop. */
async function rollBack(project, deployed) {
  await project.worker();
  if (project.language === "hosted") await deployed.kill("SIGTERM");
}

export const REPLAY_CASES = {
  async "an order that the handler has refunded is not shipped, by another try or by a retry"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([noting("charge"), ["rethrow", [SHIP], [noting("refund")]]]);
    await assertStopped(task, "step_after_failure");
    assert.deepEqual(project.notes(task), ["charge", "ship", "refund"]);
    await assert.rejects(task.retry(), { code: "invalid_payload", message: /from/ });
  },

  async "a step that reverses nothing can run between a failure and its next try"(projects) {
    const project = await projects.withWorker();
    const notify = ["stepWith", { name: "notify", reversesNothing: true }, [["note", "notify"]]];
    const task = await project.submit([noting("charge"), ["rethrow", [SHIP], [notify]]]);
    await task.result();
    assert.deepEqual([project.notes(task), await warningsOf(task)], [["charge", "ship", "notify", "ship"], []]);
  },

  async "a child or a cleanup whose input varies fails the task at once, and the handler cannot catch that"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    for (const how of ["call", "start", "map", "defer"]) {
      const task = await project.submit([
        ["catch", [["refer", how, "time", []]], [noting("fallback")]],
        ["retry", 0],
      ]);
      await assertStopped(task, "child_input_changed");
      assert.deepEqual(project.notes(task), [], how);
      if (how !== "defer") assert.equal((await project.children(task)).length, 1, how);
    }
  },

  async "a failed step can be replaced, unless that would repeat the steps inside it"(projects) {
    const project = await projects.withWorker();
    const replaced = (...inner) => [["first", [step("old", ...inner, ["retry", 0])], [step("new", ...inner)]]];
    await (await project.submit(replaced())).result();
    const task = await project.submit(replaced(noting("charge")));
    await assertStopped(task, "step_not_replayed");
    assert.deepEqual(project.notes(task), ["charge"]);
  },

  async "a step that waits runs once, although its task is parked and gives its slot back"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const body = [["write", "Wait. "], ["call", "script", [["value", 1]]], ["sleep", 10], WAIT, ["write", "Done."]];
    const task = await project.submit([noting("tool", ...body, ["approve", "Sure?", "sure"])]);
    await until("it waits for the event", async () => (await project.record(task)).waiting_for?.includes("event"));
    await project.parked(task);
    await task.notify("go");
    await answer(task, true);
    assert.deepEqual([await textOf(task), project.notes(task)], ["Wait. Done.", ["tool"]]);
  },

  async "a repeatable step that waits runs again"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await project.submit([["stepWith", { name: "tool", repeatable: true }, [["note", "tool"], WAIT]]]);
    await project.parked(task);
    await task.notify("go");
    await task.result();
    assert.deepEqual(project.notes(task), ["tool", "tool"]);
  },

  async "a step's timeout and a cancellation reach a step whose task is parked"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const timed = await project.submit([["try", [["stepWith", { name: "tool", timeoutMs: 1_000 }, [WAIT]]]]]);
    assert.match(await timed.result(), /took longer than/);

    const cancelled = await project.submit([step("tool", ["onStop", [WAIT]])]);
    await project.parked(cancelled);
    await cancelled.cancel();
    await project.noted(cancelled, "stopped cancelled");
  },

  async "text that differs in a replay replaces the stream"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const greeting = ["first", [["write", "Hi. "]], [["write", "Hello. "]]];
    const task = await replayed(project, [greeting, noting("sign", ["write", "Signed."])]);
    await task.result();
    assert.deepEqual([await textOf(task), project.notes(task)], ["Hello. Signed.", ["sign"]]);
  },

  async "an approval does not cover text that differs from what the person saw"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await project.submit([["writeWith", "draft", "time"], ["approve", "Send?", "send"], noting("mail")]);
    await questionOf(task);
    await project.parked(task);
    await answer(task, true);
    await failureOf(task);
    assert.deepEqual([(await task.get()).error.type, project.notes(task)], ["replay_diverged", []]);
  },
};

/** These replace their workers. */
export const HOLD_CASES = {
  async [`${PARKED_RUNS} parked runs meet a deploy that renames a step, and the rollback completes them`](projects) {
    const project = await projects.fresh();
    const reserve = ["stepWith", { name: "reserve", undo: "script" }, [["note", "reserve"]]];
    const tasks = await parkedBeforeDeploy(
      project,
      range(PARKED_RUNS).map(() => [reserve, RENAMED]),
    );

    const deployed = await project.worker(NEW_RELEASE);
    for (const task of tasks) assert.equal((await holdOf(task)).step, "charge");
    const alerts = () => list(project.server, project.owner, "alerts");
    const alert = await until("the alert", async () => (await alerts()).find(({ type }) => type === "held_tasks"));
    assert.match(alert.message, /"script" are held at the step "charge"/);

    await rollBack(project, deployed);
    for (const task of tasks) {
      await task.result();
      const { cleanups } = await project.get(`/tasks/${task.id}/cleanups`);
      assert.deepEqual(project.notes(task), ["reserve", "charge", "after"]);
      assert.deepEqual([(await task.get()).hold, cleanups.map(({ status }) => status)], [undefined, ["skipped"]]);
    }
  },

  async "a changed child input, an added step and other text before a question hold their tasks too"(projects) {
    const project = await projects.fresh();
    const added = ["byRelease", [], [noting("added")]];
    const tasks = await parkedBeforeDeploy(project, [
      [["refer", "call", "release", []]],
      [added, noting("charge")],
      [
        ["writeWith", "draft", "release"],
        ["approve", "Send?", "send", 1],
      ],
    ]);

    const deployed = await project.worker(NEW_RELEASE);
    const holds = await Promise.all(tasks.map(holdOf));
    assert.deepEqual(
      holds.map(({ reason, step }) => [reason, step]),
      ["script", "charge", "send"].map((step) => ["replay_diverged", step]),
    );
    assert.deepEqual(project.notes(...tasks), ["charge"]);

    await rollBack(project, deployed);
    await Promise.all(tasks.map((task) => task.result()));
    assert.deepEqual(project.notes(...tasks).sort(), [...tasks.map(() => "after"), "charge"]);
    assert.equal((await project.children(tasks[0])).length, 1);
  },

  async "a deploy that raises before the recorded steps holds its tasks, unless the error is fatal"(projects) {
    const project = await projects.fresh();
    const inNewRelease = (instruction) => ["byRelease", [], [instruction]];
    const reserve = ["stepWith", { name: "reserve", undo: "script" }, [["note", "reserve"]]];
    const lookUp = ["stepWith", { name: "look up", reversesNothing: true }, [["note", "look up"]]];
    const [order, query, fatal, late] = await parkedBeforeDeploy(
      project,
      [
        [["write", "Hi. "], reserve, inNewRelease(["throw", "oops"]), noting("charge", ["write", "Paid."])],
        [inNewRelease(["retry", 0]), lookUp],
        [inNewRelease(["fatal", "no"]), noting("charge")],
        [noting("charge"), inNewRelease(["retry", 0])],
      ],
      { tries_max: 2 },
    );

    const deployed = await project.worker(NEW_RELEASE);
    assert.match((await holdOf(order)).message, /oops/);
    await holdOf(query);
    assert.equal((await project.record(order)).tries, 0);
    await failureOf(fatal);
    assert.equal((await failureOf(late)).code, "tries_exhausted");

    await rollBack(project, deployed);
    await Promise.all([order.result(), query.result()]);
    assert.deepEqual([await textOf(order), project.notes(order)], ["Hi. Paid.", ["reserve", "charge", "after"]]);
    assert.deepEqual(project.notes(query), ["look up", "after"]);
  },

  async "a strict worker fails a task that does not match"(projects) {
    const project = await projects.fresh();
    const [task] = await parkedBeforeDeploy(project, [[RENAMED]]);
    await project.worker({ ...NEW_RELEASE, strict: true });
    await assertStopped(task, "step_not_replayed");
    assert.deepEqual(project.notes(task), ["charge"]);
  },

  async "a step that waits on a worker that dies runs again with the same key"(projects) {
    const project = await projects.fresh();
    const first = await project.worker(ONE_SLOT);
    const task = await project.submit([step("tool", ["key"], WAIT)]);
    await project.parked(task);
    await first.kill();
    await project.worker();
    await task.notify("go");
    await task.result();
    const [key, ...later] = project.notes(task);
    assert.deepEqual(later, [key]);
  },
};
