// An asynchronous standby of PostgreSQL is promoted without the last commits. Each task that has lost one is held
// and then continues consistently, or fails clearly, and the other tasks are left alone.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { lossyFailover } from "../chaos/standby.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { releaseAll } from "../harness/holds.mjs";
import { Line } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { metric } from "../harness/streams.mjs";
import { openGate } from "./lib/long-running.mjs";
import { answer, Project, textOf } from "./lib/project.mjs";

const LANGUAGES = ["python", "typescript", "rust"];
const ONE_NODE = { count: 1, balancer: false, sparePort: true, set: ["queue.grace_ms=5000"] };
const RECOVERY_MS = 120_000;

const say = (word) => ["step", word, [["write", `${word} `]]];
/** Tells the test that the handler has come this far, and then waits for the gate. */
const stopAt = (gate) => [
  ["note", gate],
  ["gate", gate],
];

/** Waits until a task is held, and returns the reason. */
const holdReason = (read) =>
  until("the task is held", async () => (await read().catch(() => null))?.hold?.reason, RECOVERY_MS);

/** Starts tasks on one library's worker. Returns what to do while the standby lags, and what to check afterwards. */
async function beginTasks(project) {
  await project.worker({ slots: 20 });
  const counting = [say("1"), ...stopAt("lag"), say("2"), say("3"), ...stopAt("end"), say("4")];
  const streaming = await project.submit(counting);
  const oneTry = await project.submit(counting, { tries_max: 1 });
  const silent = await project.submit([...stopAt("lag"), ["step", "quiet", [["value", 1]]], ...stopAt("end")]);
  const unaffected = await project.submit([say("1"), ...stopAt("end"), say("2")], { tries_max: 1 });
  const asking = await project.submit([["approve", "Go?", "go"], ...stopAt("end")]);
  for (const task of [streaming, oneTry, silent]) await project.noted(task, "lag");
  await project.noted(unaffected, "end");
  await project.parked(asking);

  return {
    async whileLagging() {
      await openGate(project, "lag");
      await answer(asking, true);
      for (const task of [streaming, oneTry, silent, asking]) await project.noted(task, "end");
    },
    async check() {
      await openGate(project, "end");
      for (const task of [streaming, oneTry, silent, asking]) {
        assert.equal(await holdReason(() => project.record(task)), "commits_lost", project.language);
        await project.server.ok("POST", `/api/v1/admin/tasks/${task.id}/release`, { token: project.owner.token });
      }

      for (const task of [streaming, oneTry]) assert.equal(await textOf(task), "1 2 3 4 ", project.language);
      assert.equal((await project.get(`/tasks/${streaming.id}/steps`)).length, 4);
      await silent.result();
      assert.equal((await project.get(`/tasks/${silent.id}/steps`)).length, 1, project.language);

      await answer(asking, true);
      await asking.result();

      assert.equal(await textOf(unaffected), "1 2 ", project.language);
      const { attempt, possible_loss_at } = await project.record(unaffected);
      assert.deepEqual({ attempt, possible_loss_at }, { attempt: 1, possible_loss_at: undefined }, project.language);
    },
  };
}

/** A client and a worker that use the raw protocol, and therefore cannot testify. */
async function rawParties(node) {
  const owner = await node.user();
  const client = await node.agent({ owner, name: "Client", capabilities: [] });
  const worker = await node.agent({ owner, name: "Worker", capabilities: ["raw"], price: "0" });
  const call = (who, method, route, body) => node.ok(method, `/api/v1/tasks${route}`, { key: who.key, body });
  const submit = (fields) => call(client, "POST", "", { capability: "raw", input: {}, ...fields });
  const read = ({ id }) => call(client, "GET", `/${id}`);

  return {
    client,
    worker,
    call,
    submit,
    read,
    async claim(fields) {
      const task = await submit(fields);
      await call(worker, "POST", `/${task.id}/claim`, { lease_ms: 600_000 });
      return task;
    },
    reaches(task, status) {
      const hasStatus = async () => (await read(task).catch(() => null))?.status === status;
      return until(`the task is ${status}`, hasStatus, RECOVERY_MS);
    },
  };
}

describe("a failover that loses commits", { concurrency: true, timeout: 400_000 }, () => {
  describe("together with the node", () => {
    const world = onCluster(ONE_NODE);

    test("each library's worker reveals the loss, and a task without a witness is held", async (t) => {
      const { cluster, one: node } = world;
      const projects = await Promise.all(LANGUAGES.map((language) => Project.open(t, node, language)));
      const runs = await Promise.all(projects.map(beginTasks));
      const raw = await rawParties(node);
      const leased = await raw.claim();
      const named = await node.task(raw.client, raw.worker);
      const ended = await node.task(raw.client, raw.worker);
      for (const task of [named, ended]) await node.emit(task, raw.worker, "1 ");

      const whileLagging = async () => {
        await Promise.all(runs.map((run) => run.whileLagging()));
        await node.emit(named, raw.worker, "2 ");
        await raw.call(raw.worker, "PUT", `/${ended.id}/complete`, { output: 1 });
      };
      await lossyFailover(cluster.postgres, cluster.network, whileLagging, () => node.kill());
      await cluster.restart(node.name);
      await Promise.all(runs.map((run) => run.check()));

      const complete = ({ id }) =>
        node.request("PUT", `/api/v1/tasks/${id}/complete`, { key: raw.worker.key, body: { output: 1 } });
      assert.equal(await holdReason(() => raw.read(ended)), "possible_loss");

      // No node has survived, and a worker's evidence decides only about the worker's own tasks.
      for (const task of [leased, named]) {
        assert.ok((await complete(task)).error);
        assert.equal(await holdReason(() => raw.read(task)), "possible_loss");
      }

      await releaseAll(node);
      assert.ok((await complete(named)).data.possible_loss_at);
      assert.ok((await raw.call(raw.worker, "POST", `/${leased.id}/claim`, {})).attempt > 1_000);
    });
  });

  describe("while the node survives", () => {
    const world = onCluster({ ...ONE_NODE, set: [...ONE_NODE.set, "stream.finished_replay_ms=1"] });

    test("the node finds the affected tasks of workers that cannot testify", async () => {
      const { cluster, one: node } = world;
      const raw = await rawParties(node);
      const { client, worker, call } = raw;
      const line = await Line.open(node, worker);
      world.open.push(() => line.close());
      const claimOnSocket = async (task) => line.push("task.claim", { task_id: task.id });

      const unaffected = await raw.claim({ tries_max: 1 });
      const streaming = await raw.claim();
      const cancelled = await raw.claim();
      const answered = await raw.claim();
      await call(worker, "POST", `/${answered.id}/release`, { questions: [{ id: "go", kind: "input" }] });
      const notified = await raw.claim();
      await call(worker, "POST", `/${notified.id}/release`, { events: { paid: 0 } });
      const ended = await claimOnSocket(await raw.submit());
      const unclaimed = await raw.submit();
      const named = await node.task(client, worker);
      const cancelledNamed = await node.task(client, worker);
      const unloaded = await node.task(client, worker);
      for (const task of [unaffected, streaming, named, unloaded, cancelledNamed]) await node.emit(task, worker, "1 ");

      let lostClaim;
      let uncreated;
      await lossyFailover(cluster.postgres, cluster.network, async () => {
        // Only the ending of this task is lost, and its stream leaves the memory before the failover.
        const loadedCount = await metric(node, "muster_streams");
        await call(worker, "PUT", `/${unloaded.id}/complete`, { output: 1 });
        const isUnloaded = async () => (await metric(node, "muster_streams")) < loadedCount;
        await until("the ended stream is unloaded", isUnloaded, RECOVERY_MS);

        for (const task of [streaming, named]) await node.emit(task, worker, "2 ");
        for (const task of [cancelled, cancelledNamed]) await call(client, "POST", `/${task.id}/cancel`, {});
        await call(client, "POST", `/${answered.id}/answers`, { answers: [{ question: "go", value: true }] });
        await call(client, "POST", `/${notified.id}/events`, { name: "paid", body: 1 });
        await line.say("complete", ended, { output: 1 });
        lostClaim = await claimOnSocket(unclaimed);
        uncreated = await claimOnSocket(await raw.submit());
      });

      for (const task of [cancelled, cancelledNamed]) await raw.reaches(task, "cancelled");
      for (const task of [streaming, ended.task, answered, notified, unclaimed])
        assert.equal(await holdReason(() => raw.read(task)), "commits_lost");
      for (const task of [named, unloaded]) {
        await raw.reaches(task, "failed");
        assert.equal((await raw.read(task)).error.type, "commits_lost");
      }

      const isRevoked = ({ task }) => line.all("task.revoked").some(({ task_id }) => task_id === task.id);
      await until("the lost claims are revoked", () => [lostClaim, uncreated].every(isRevoked), RECOVERY_MS);
      await releaseAll(node);
      assert.ok((await call(worker, "POST", `/${unclaimed.id}/claim`, {})).attempt > 1_000);
      assert.equal((await line.say("complete", lostClaim, { output: 1 })).reason, "claim_lost");

      await call(worker, "PUT", `/${unaffected.id}/complete`, { output: 1 });
      const { status, possible_loss_at } = await raw.read(unaffected);
      assert.deepEqual({ status, possible_loss_at }, { status: "completed", possible_loss_at: undefined });
    });
  });
});
