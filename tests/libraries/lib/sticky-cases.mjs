// Workers have names, and the tasks of a sticky handler return to the worker that ran them last.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import { BEGAN, begin, beginDrain, HANG, NEVER_MS, ONE_SLOT, openGate, probedWorker } from "./long-running.mjs";

const MOVED = ["moved"];

/** The names of the workers of a task's attempts. */
async function workersOf(project, task) {
  const timeline = await project.get(`/tasks/${task.id}/timeline`, project.env.MUSTER_KEY);
  return timeline.filter(({ event }) => event === "task_claimed").map(({ worker_name }) => worker_name);
}

async function park(project) {
  const task = await project.submit([["receive", "go"], MOVED]);
  await project.parked(task);
  return task;
}

export const STICKY_CASES = {
  async "a worker's default name is its host and process id"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([MOVED]);
    assert.equal(await task.result(), false);
    assert.deepEqual(await workersOf(project, task), [`${hostname()}:${project.programs[0].process.pid}`]);
  },

  async "a woken task and a next turn wait for their busy worker, until it drains or their time is up"(projects) {
    const project = await projects.fresh();
    const seen = async (task) => [await task.result(), await workersOf(project, task)];
    const turn = () => project.submit([MOVED], { conversation: "sticky" });
    const patient = await probedWorker(project, {
      ...ONE_SLOT,
      name: "patient",
      stickyMs: NEVER_MS,
      drainMs: NEVER_MS,
    });
    const [returning, leftBehind] = [await park(project), await park(project)];
    assert.deepEqual(await seen(await turn()), [false, ["patient"]]);
    await begin(project, [BEGAN, ["gate", "patient"]]);
    await project.worker({ ...ONE_SLOT, stickyMs: 300, env: { MUSTER_WORKER_NAME: "hasty" } });

    await returning.notify("go", 1);
    const nextTurn = await turn();
    // The idle worker passes over those two, and takes this later task.
    const moving = await park(project);
    await begin(project, [BEGAN, ["gate", "hasty"]]);
    await openGate(project, "patient");
    assert.deepEqual(await seen(returning), [
      [1, false],
      ["patient", "patient"],
    ]);
    assert.deepEqual(await seen(nextTurn), [false, ["patient"]]);

    await moving.notify("go", 1);
    assert.deepEqual(await seen(moving), [
      [1, true],
      ["hasty", "patient"],
    ]);

    await begin(project, [BEGAN, HANG]);
    await leftBehind.notify("go", 1);
    await openGate(project, "hasty");
    await beginDrain(patient);
    assert.deepEqual(await seen(leftBehind), [
      [1, true],
      ["patient", "hasty"],
    ]);
    assert.deepEqual(await seen(await turn()), [true, ["hasty"]]);
  },
};
