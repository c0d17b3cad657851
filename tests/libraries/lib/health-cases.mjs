// One handler cannot end its worker, and a worker whose event loop is blocked gives way to the others.

import assert from "node:assert/strict";
import { freePort } from "../../harness/server.mjs";
import { BEGAN, begin, HANG, openGate, PROBE_ON_LOOPBACK, probesShow, step } from "./long-running.mjs";
import { failureOf } from "./project.mjs";

const HEALTHY = { ready: 200, live: 200 };

export const HEALTH_CASES = {
  async "an exit or panic in a handler, step or parallel branch fails only its own task"(projects) {
    const project = await projects.withWorker();
    const bystander = await begin(project, [BEGAN, ["gate", "exits"], ["value", "unharmed"]]);
    for (const instruction of [["exit"], step("tool", ["exit"]), ["all", [step("tool", ["exit"])], [HANG]]]) {
      const { details } = await failureOf(await project.submit([instruction], { tries_max: 1 }));
      assert.ok(details.last_error.message, "the worker has reported the error");
    }
    await openGate(project, "exits");
    assert.deepEqual([await bystander.result(), (await project.record(bystander)).attempt], ["unharmed", 1]);
  },

  async "with one of three workers hung, its probes fail, it gets no tasks, and the others finish its tasks"(projects) {
    const project = await projects.fresh();
    const probePort = await freePort();
    const hung = await project.worker({
      timeoutMs: 6_000,
      env: { ...PROBE_ON_LOOPBACK, MUSTER_PROBE_PORT: `${probePort}` },
    });
    await probesShow({ probePort }, HEALTHY);
    const stuckAt = (instruction) => [["first", [BEGAN, instruction, ["value", "late"]], [["value", "rescued"]]]];
    const held = [await begin(project, stuckAt(HANG)), await begin(project, stuckAt(["blockUntil", "loop"]))];
    // These are not under test, and Rust's are the cheapest to start. With one slot each, they leave tasks in the queue.
    const others = await Promise.all([1, 2].map(() => project.worker({ language: "rust", slots: 1 })));
    await probesShow({ probePort }, { ready: 503, live: 503 });
    for (const task of held) assert.equal(await task.result(), "rescued");

    const later = await Promise.all(Array.from({ length: 8 }, () => project.submit([["pause", 50]])));
    for (const task of later) {
      await task.result();
      assert.equal((await project.record(task)).attempt, 1, "the hung worker has not claimed it");
    }

    await Promise.all(others.map((worker) => worker.kill("SIGTERM")));
    await openGate(project, "loop");
    await probesShow({ probePort }, HEALTHY);
    assert.equal(await (await project.submit([["value", "recovered"]])).result(), "recovered");
    for (const task of held) assert.equal((await project.record(task)).attempt, 2);
    assert.equal(await hung.kill("SIGTERM"), 0, hung.err);
  },
};
