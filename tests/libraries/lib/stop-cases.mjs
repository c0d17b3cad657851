// A handler knows why it is being stopped, and keeps its slot until it has unwound. deploy-cases.mjs covers shutdowns.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { BEGAN, begin, HANG, ONE_SLOT, openGate } from "./long-running.mjs";
import { failureOf } from "./project.mjs";

const IN_THREAD = [["onStop", [["threadStep", "tool"]]]];

/** Asserts that both the handler and the thread of `IN_THREAD` saw this reason. */
async function assertBothSaw(project, task, reason) {
  await until("the handler and its thread have stopped", () => project.notes(task).length >= 3);
  assert.deepEqual(project.notes(task).toSorted(), ["began", `stopped ${reason}`, `thread stopped ${reason}`]);
}

export const STOP_CASES = {
  async "the stop reason is 'parked' at a wait, and absent when the handler returns or fails"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await project.submit([["onStop", [["receive", "go"]]]]);
    await project.parked(task);
    await task.notify("go", 1);
    await project.noted(task, "stopped none");
    assert.deepEqual([await task.result(), project.notes(task)], [1, ["stopped parked", "stopped none"]]);
    const failing = await project.submit([["onStop", [["fatal", "broken"]]]]);
    await failureOf(failing);
    await project.noted(failing, "stopped none");
  },

  async "the stop reason is 'cancelled' after a cancellation or a deleted conversation"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await begin(project, IN_THREAD);
    await task.cancel();
    await assertBothSaw(project, task, "cancelled");
    const turn = await begin(project, IN_THREAD, { conversation: "stopped" });
    await project.client.conversation("stopped").delete();
    await assertBothSaw(project, turn, "cancelled");
  },

  async "the stop reason is 'deadline' when the task expires"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    // On a slow machine, a short deadline can pass before the step begins.
    for (const deadline_ms of [1_500, 6_000, 24_000]) {
      const task = await project.submit(IN_THREAD, { deadline_ms });
      await failureOf(task);
      if (project.notes(task).includes("began")) return assertBothSaw(project, task, "deadline");
    }
    assert.fail("no task began before its deadline");
  },

  async "the stop reason is 'timed_out' at the handler's timeout"(projects) {
    const project = await projects.withWorker({ timeoutMs: 3_000 });
    const task = await project.submit(IN_THREAD, { tries_max: 1 });
    await failureOf(task);
    await assertBothSaw(project, task, "timed_out");
  },

  async "an interrupted turn keeps its slot until it has unwound"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const conversation = "interrupted";
    const first = await begin(project, [["slowUnwind", [BEGAN, HANG], "slot"]], { conversation });
    const second = await project.submit([["note", "next"]], { conversation, if_busy: "interrupt" });
    await project.noted(first, "unwinding");
    // These round trips give a worker that has freed the slot too early the time to begin the next turn.
    for (let n = 0; n < 10; n += 1) await project.record(second);
    await openGate(project, "slot");
    await second.result();
    await project.noted(second, "next");
    assert.deepEqual(project.notes(first, second), ["began", "unwinding", "unwound", "next"]);
  },
};
