// How every library orders the branches of a race while it holds the task, and makes room for a child that it waits for.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "../../harness/server.mjs";
import { questionOf } from "./project.mjs";

const DAY_MS = 86_400_000;
const step = (name) => ["step", name, [["note", name]]];
const child = (...script) => ["call", "script", script];
const DONE = ["value", "done"];
const POLLS = [
  "repeat",
  10_000,
  [
    ["step", "poll", []],
    ["sleep", 200],
  ],
];
const LISTENS = ["message"];
const beside = (other, awaited = child(DONE)) => [["race", ["child", [awaited]], ["other", [other]]]];

export const WAITING_CASES = {
  async "of two events that came before their race, the earlier wins and the other's step does not run"(projects) {
    const project = await projects.withWorker();
    const branches = ["a", "b"].map((name) => [name, [["receive", name], step(name)]]);
    for (const names of ["ab", "ba"]) {
      const task = await project.submit([
        ["receive", "go"],
        ["race", ...branches],
      ]);
      for (const name of [...names, "go"]) await task.notify(name, name);
      assert.deepEqual([await task.result(), project.notes(task)], [["go", [names[0], names[0]]], [names[0]]]);
    }
  },

  async "a worker that was stopped while it held the task puts an event before a later answer"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker();
    // The listener keeps the task from being parked.
    const task = await project.submit([
      ["race", ["answer", [["ask", "Go?"]]], ["event", [["receive", "stop"]]], ["message", [LISTENS]]],
    ]);
    const { id } = await questionOf(task);
    worker.process.kill("SIGSTOP");
    await task.notify("stop", 1);
    await sleep(2);
    await task.answer(id, "yes");
    worker.process.kill("SIGCONT");
    assert.deepEqual(await task.result(), ["event", 1]);
  },

  async "a parent that polls or listens is parked if a rule holds its child or grandchild"(projects) {
    const project = await projects.fresh();
    await project.client.rule("one", { per: "org", running: 1 });
    await project.worker();
    const scripts = [
      beside(POLLS),
      beside(LISTENS),
      beside(POLLS, child(child(DONE))),
      beside(LISTENS, ["map", [[DONE]], 1, []]),
    ];
    const tasks = await Promise.all(scripts.map((script, org) => project.submit(script, { tags: { org: `${org}` } })));
    for (const task of tasks) assert.equal((await task.result())[0], "child");
  },

  async "parents that poll give up the only slot, and one whose child runs keeps its own"(projects) {
    const project = await projects.fresh();
    await Promise.all([project.worker({ slots: 1 }), project.worker({ capability: "patient", slots: 2 })]);
    const endless = ["call", "patient", [["pause", 60_000]]];
    const patient = await project.client.submit("patient", "", { options: beside(POLLS, endless) });
    const tasks = await Promise.all([beside(POLLS), beside(POLLS)].map((script) => project.submit(script)));
    for (const task of tasks) assert.deepEqual(await task.result(), ["child", "done"]);
    assert.equal((await project.record(patient)).attempt, 1);
  },

  async "a step that listens while it works is not parked for a child that cannot start"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    // The pause outlasts the worker's first look at its children.
    const work = [
      ["note", "begun"],
      ["pause", 3_200],
      ["note", "ended"],
    ];
    const task = await project.submit([["all", [child(DONE)], [["step", "model", [["all", [LISTENS], work]]]]]]);
    await until("the work has ended", () => project.notes(task).includes("ended"));
    await task.send("stop");
    await task.result();
    assert.deepEqual(project.notes(task), ["begun", "ended"]);
  },

  async "the next try of a race continues the child that was withdrawn"(projects) {
    const project = await projects.withWorker();
    const pays = child(["step", "pay", [["taskId"]]], ["ask", "Ship?"], ["taskId"]);
    const fails = [
      ["receive", "fail"],
      ["once", "race", [["retry", 1]]],
      ["receive", "never"],
    ];
    const task = await project.submit([["race", ["child", [pays]], ["other", fails]]]);
    const first = await questionOf(task);
    await task.notify("fail", 1);
    await until("the next child asks", async () => (await questionOf(task)).id !== first.id);
    const second = await questionOf(task);
    await task.answer(second.id, "yes");
    assert.deepEqual(await task.result(), ["child", [first.task_id, "yes", second.task_id]]);
  },

  async "a steering message wakes a parent that was parked while it listened"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const task = await project.submit(beside(LISTENS, child(["receive", "never"])));
    await project.parked(task);
    const [key, body] = [project.env.MUSTER_CLIENT_KEY, { content: "stop" }];
    await project.server.ok("POST", `/api/v1/tasks/${task.id}/messages`, { key, body });
    assert.deepEqual(await task.result(), ["other", "stop"]);
  },

  async "a retry moves its own deadline for a long sleep or timeout that it resumes"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    for (const wait of [
      ["sleep", 20 * DAY_MS],
      ["receive", "never", 20 * DAY_MS],
    ]) {
      const task = await project.submit([wait]);
      await project.parked(task);
      await task.cancel();
      await until("it is cancelled", async () => (await project.record(task)).status === "cancelled");
      const retry = await task.retry();
      await project.parked(retry);
      const { created_at, deadline_at } = await project.record(retry);
      assert.ok(Date.parse(deadline_at) - Date.parse(created_at) > 20 * DAY_MS, wait[0]);
      await retry.cancel();
    }
  },
};
