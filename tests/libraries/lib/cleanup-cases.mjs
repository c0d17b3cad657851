// A deferred cleanup runs once, however its task ends.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { BEGAN, begin, HANG, ONE_SLOT, step } from "./long-running.mjs";
import { failureOf } from "./project.mjs";

const WAIT = ["receive", "go"];
const REPORT_OUTCOME = ["defer", [["outcome"]]];
const returning = (value) => [["value", value]];

/** The cleanup tasks of an ended task, once all of them have ended too, in the order in which they ended. */
async function cleanupsOf({ server, owner }, task) {
  const ended = await until("the cleanups have ended", async () => {
    const tasks = await server.ok("GET", "/api/v1/tasks?capability=script&limit=20", { token: owner.token });
    const cleanups = tasks.filter(({ outcome }) => outcome?.task_id === task.id);
    return cleanups.every(({ completed_at }) => completed_at) && cleanups;
  });
  return ended.sort((a, b) => Date.parse(a.completed_at) - Date.parse(b.completed_at));
}

const outputsOf = async (project, task) => (await cleanupsOf(project, task)).map(({ output }) => output);

export const CLEANUP_CASES = {
  async "a cleanup runs once after replays and tries, and gets the output or the error"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await project.submit([["outcome"], REPORT_OUTCOME, ["first", [["retry", 0]]], WAIT]);
    await until("its second attempt has begun", async () => (await project.record(task)).attempt === 2);
    await project.parked(task);
    assert.deepEqual(await outputsOf(project, task), []);
    await task.notify("go", { text: "für 😀" });
    await task.result();
    assert.deepEqual(await outputsOf(project, task), [[task.id, "completed", { text: "für 😀" }, null]]);

    // The step does not complete, but the resource that it has created must still be released.
    const failed = await project.submit([step("create", REPORT_OUTCOME, ["fatal", "broken"])]);
    await failureOf(failed);
    const [[id, status, output, error], ...others] = await outputsOf(project, failed);
    assert.deepEqual([id, status, output, error.message, others], [failed.id, "failed", null, "broken", []]);
  },

  async "a cleanup runs when a running or parked task is cancelled, or its conversation is deleted"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    for (const instruction of [HANG, WAIT]) {
      for (const conversation of [undefined, `deleted-${instruction[0]}`]) {
        const task = await begin(project, [REPORT_OUTCOME, BEGAN, instruction], { conversation });
        if (instruction === WAIT) await project.parked(task);
        await (conversation ? project.client.conversation(conversation).delete() : task.cancel());
        const [cleanup, ...others] = await cleanupsOf(project, task);
        assert.deepEqual([cleanup.status, others], ["completed", []]);
        // A periodic job erases the completed cleanups of a deleted conversation, and may already have done so.
        if (conversation && cleanup.output === null) continue;

        const [id, status, output, error] = cleanup.output;
        assert.deepEqual([id, status, output], [task.id, "cancelled", null]);
        if (conversation) assert.equal(error, null);
      }
    }
  },

  async "cleanups run in reverse order past one that fails, unless they are withdrawn or only compensate"(projects) {
    const project = await projects.withWorker();
    const deferring = [
      ["defer", returning("same")],
      ["defer", returning("same"), "always"],
      ["deferWhile", returning("same"), null, []],
      ["defer", [["fatal", "broken"]]],
      ["defer", returning("compensation"), "unsuccessful"],
      ["defer", [["pause", 200], ...returning("last")]],
    ];
    const completed = await project.submit(deferring);
    await completed.result();
    assert.deepEqual(await outputsOf(project, completed), ["last", null, "same", "same"]);
    const failed = await project.submit([...deferring, ["fatal", "broken"]]);
    await failureOf(failed);
    assert.deepEqual(await outputsOf(project, failed), ["last", "compensation", null, "same", "same"]);
  },

  async "a replay can withdraw the cleanup that an earlier attempt deferred"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await project.submit([
      ["defer", returning("kept")],
      ["deferWhile", returning("withdrawn"), null, [WAIT]],
    ]);
    await project.parked(task);
    await task.notify("go", 1);
    await task.result();
    assert.deepEqual(await outputsOf(project, task), ["kept"]);
  },

  async "a step's next try registers the cleanup again that its last try has withdrawn"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const use = ["deferWhile", returning("released"), null, [["first", [], [["fatal", "broken"]]]]];
    const task = await project.submit([step("use", use, ["retry", 0])]);
    await failureOf(task);
    assert.deepEqual(await outputsOf(project, task), ["released"]);
  },

  async "each try of a step can defer the cleanup of its own resource"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const create = (name) => ["defer", returning(name)];
    const task = await project.submit([step("create", ["first", [create("first"), ["retry", 0]], [create("second")]])]);
    await task.result();
    assert.deepEqual(await outputsOf(project, task), ["second", "first"]);
  },

  async "a spent budget prevents neither deferring a cleanup nor its steps"(projects) {
    const project = await projects.withWorker();
    const script = [step("create", ["use", { tokens: 5 }]), ["defer", [step("release", ["outcome"])]], step("next")];
    const task = await project.submit(script, { budget: { tokens: 1 }, if_spent: "fail" });
    await failureOf(task);
    const outcomes = await outputsOf(project, task);
    assert.deepEqual(
      outcomes.map(([, status, , error]) => [status, error.type]),
      [["failed", "budget_spent"]],
    );
  },

  async "after a cleanup, a retry must name a step, and then has that cleanup once more"(projects) {
    const project = await projects.withWorker();
    for (const from of ["create", "work"]) {
      const work = step("work", ["once", from, [["fatal", "broken"]]], ["value", 1]);
      const task = await project.submit([step("create", REPORT_OUTCOME), work]);
      await failureOf(task);
      assert.equal((await cleanupsOf(project, task)).length, 1);
      await assert.rejects(task.retry(), { code: "invalid_payload", message: /from/ });
      const retry = await task.retry({ from });
      await retry.result();
      assert.deepEqual(await outputsOf(project, retry), [[retry.id, "completed", 1, null]]);
    }
  },
};
