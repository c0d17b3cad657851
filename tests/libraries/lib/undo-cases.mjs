// Cleanups wait for running steps, retries wait for cleanups, and clients see both. saga.mjs combines undos with faults.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { until } from "../../harness/server.mjs";
import { openGate, step } from "./long-running.mjs";
import { failureOf, warningsOf } from "./project.mjs";

const UNDOS = { undos: { charge: [["undoing"]], reserve: [["gate", "release"]] } };
const undoable = (name, ...script) => ["stepWith", { name, undo: "script" }, script];
const failsOnce = (name) => step(name, ["once", randomUUID(), [["fatal", "broken"]]]);

const cleanupsOf = async (project, task) => (await project.get(`/tasks/${task.id}/cleanups`)).cleanups;
const printed = (project, type) => project.programs.flatMap(({ lines }) => lines).filter((line) => line.type === type);

function endedCleanup(project, task) {
  return until("the cleanup has ended", async () =>
    (await cleanupsOf(project, task)).find(({ task_status }) => ["completed", "failed"].includes(task_status)),
  );
}

const outputOf = async (project, { task_id }) =>
  (await project.get(`/tasks/${task_id}`, project.env.MUSTER_KEY)).output;

export const UNDO_CASES = {
  async "an undo gets its step's key and result, and a retry repeats that step with a new key"(projects) {
    const project = await projects.withWorker(UNDOS);
    const look = step("look", ["effect", "look"]);
    const task = await project.submit([look, undoable("charge", ["effect", "charge"]), failsOnce("ship")]);
    await failureOf(task);
    const undoing = await outputOf(project, await endedCleanup(project, task));
    await assert.rejects(task.retry({ from: "ship" }), { code: "invalid_payload", message: /from/ });
    const retry = await task.retry();
    await retry.result();

    const effects = printed(project, "effect").filter((line) => [task.id, retry.id].includes(line.task));
    const [, first, second] = effects;
    assert.deepEqual(
      effects.map(({ op }) => op),
      ["look", "charge", "charge"],
    );
    assert.deepEqual(undoing, { key: first.key, result: first.value });
    assert.notEqual(second.key, first.key);
  },

  async "a plain retry gives new keys to the steps that were undone, also in a child, and to no others"(projects) {
    const project = await projects.withWorker(UNDOS);
    const charge = undoable("charge", ["effect", "charge"]);
    const shipOnce = () => step("ship", ["effect", "ship"], ["once", randomUUID(), [["fatal", "broken"]]]);

    for (const script of [
      [charge, shipOnce()],
      [["call", "script", [charge]], shipOnce()],
      [["call", "script", [charge, shipOnce()]]],
    ]) {
      const task = await project.submit(script);
      await failureOf(task);
      const retry = await task.retry();
      await retry.result();

      const children = await Promise.all([task, retry].map((parent) => project.children(parent)));
      const ids = [task, retry, ...children.flat()].map(({ id }) => id);
      const effects = printed(project, "effect").filter((line) => ids.includes(line.task));
      const keyCount = (name) => new Set(effects.filter(({ op }) => op === name).map(({ key }) => key)).size;
      assert.deepEqual([effects.length, keyCount("charge"), keyCount("ship")], [4, 2, 1], JSON.stringify(script));
    }
  },

  async "a caught error of a step with an undo is reported, unless a later try has finished the step"(projects) {
    const project = await projects.withWorker(UNDOS);
    const caught = await project.submit([["try", [undoable("charge", ["throw", "no response"])]]]);
    const repeated = await project.submit([undoable("charge", ["once", randomUUID(), [["throw", "no response"]]])]);
    await Promise.all([caught.result(), repeated.result()]);
    assert.deepEqual([await warningsOf(caught), await warningsOf(repeated)], [["undo_not_run"], []]);
  },

  async "a retry waits for the cleanups, and names the one that it waits for"(projects) {
    const project = await projects.withWorker(UNDOS);
    const task = await project.submit([undoable("reserve"), failsOnce("ship")]);
    await failureOf(task);
    const retry = await task.retry();
    // This task is behind the retry in the queue.
    await (await project.submit([])).result();
    const [{ task_id }] = await cleanupsOf(project, task);
    const { status, waiting_for_cleanup } = await project.record(retry);
    assert.deepEqual([status, waiting_for_cleanup], ["pending", { task_id, capability: "script" }]);
    await openGate(project, "release");
    await retry.result();
  },

  async "a cleanup waits for a step that a cancelled child is still running on another worker"(projects) {
    const project = await projects.withWorker(UNDOS);
    const childWorker = await project.worker({ capability: "pay" });
    const charge = ["slowStep", { name: "charge" }, "charge"];
    const task = await project.submit([
      ["defer", [], "unsuccessful"],
      ["call", "pay", [charge]],
    ]);
    await until("the charge has begun", () => childWorker.lines.length > 0);
    await task.cancel();
    await (await project.submit([])).result();
    assert.equal((await cleanupsOf(project, task))[0].task_status, "pending");
    await openGate(project, "charge");
    assert.deepEqual([(await endedCleanup(project, task)).task_status, await warningsOf(task)], ["completed", []]);
    await childWorker.kill("SIGTERM");
  },

  async "the client of a task sees that its cleanup has failed"(projects) {
    const project = await projects.withWorker(UNDOS);
    const task = await project.submit([
      ["defer", [["fatal", "the provider rejects the refund"]], "unsuccessful"],
      ["fatal", "out of stock"],
    ]);
    await failureOf(task);
    assert.deepEqual(
      [(await endedCleanup(project, task)).task_status, await warningsOf(task)],
      ["failed", ["cleanup_failed"]],
    );
  },
};
