// A hosted agent's task knows why it is stopped, and is handed over when its host closes.

import assert from "node:assert/strict";
import { BEGAN, begin, HANG, step } from "./long-running.mjs";

export const HOST_STOP_CASES = {
  async "a cancelled task has its stop reason"(projects) {
    const project = await projects.withWorker();
    const task = await begin(project, [["onStop", [BEGAN, HANG]]]);
    await task.cancel();
    await project.noted(task, "stopped cancelled");
  },

  async "a host that closes hands its task over between two steps, and uses no try"(projects) {
    const project = await projects.fresh();
    const old = await project.worker({ closesOnSigterm: true });
    const work = [
      ["note", "ran"],
      ["pause", 100],
    ];
    // The next host ends the loop with its first step.
    const loop = ["repeat", 2_000, [step("tool", ["first", work, [["fatal", "done"]]])]];
    const task = await project.submit([["catch", [["onStop", [loop]]], [["value", "continued"]]]]);
    await project.noted(task, "ran");
    await old.kill("SIGTERM");
    const completed = (await task.steps()).filter(({ status }) => status === "completed");
    assert.deepEqual(project.notes(task), [...completed.map(() => "ran"), "stopped shutdown"]);
    await project.worker();
    assert.deepEqual([await task.result(), (await project.record(task)).tries], ["continued", 0]);
  },
};
