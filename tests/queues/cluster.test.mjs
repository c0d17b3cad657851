// Queues whose clients and workers are at three nodes.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { Chat } from "../harness/conversations.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { credit, money } from "../harness/money.mjs";
import { assertOnTime, IS_EXACT } from "../harness/exact-times.mjs";
import { Fleet } from "../harness/queues.mjs";
import { App } from "../harness/realtime.mjs";
import { Rules } from "../harness/rules.mjs";
import { Schedules } from "../harness/schedules.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

describe("queues on a cluster", () => {
  const world = onCluster({ balancer: false });
  const newFleet = () => Fleet.make(world.one, world.open);

  const TASKS = sized(40, 1_000);
  const WORKERS = sized(12, 50);

  test(`${TASKS} tasks for ${WORKERS} workers are each assigned once and completed once`, async () => {
    const fleet = await newFleet();
    const client = await fleet.line(fleet.client);
    const workers = await inBatches(WORKERS, (n) =>
      fleet.worker({ at: world.nodes[n % 3], does: (claim, line) => line.say("complete", claim) }),
    );
    const tasks = await inBatches(TASKS, (n) => fleet.give({}, { at: world.nodes[n % 3] }));
    await becomes(() => client.all("task.completed").length, TASKS, 120_000);
    for (const told of [client.all("task.completed"), workers.flatMap((line) => line.all("task.assigned"))]) {
      assert.deepEqual(told.map(({ task }) => task.id).sort(), tasks.map(({ id }) => id).sort());
    }
  });

  test("100 simultaneous submissions under open=5 admit exactly five", async () => {
    const fleet = await newFleet();
    const [{ client, capability }, provider] = [fleet, await fleet.agent()];
    const rules = new Rules(fleet, world.two);
    await rules.set("jobs", { open: 5 });
    const queued = (at) => fleet.ask(client, "POST", { capability }, { at });
    const named = (at) => fleet.ask(client, "POST", { capability, provider_agent_id: provider.id }, { at });
    const turn = (at, n) => new Chat(fleet, `chat-${n}`).trySend("Hi", {}, { at });
    for (const ways of [[queued], [queued, named, turn, queued]]) {
      const answers = await Promise.all(range(100).map((n) => ways[n % ways.length](world.nodes[n % 3], n)));
      const admitted = answers.filter(({ status }) => status < 300).map(({ data }) => data.id);
      assert.deepEqual(
        answers.flatMap(({ error }) => error?.code ?? []),
        Array(95).fill("OPEN_LIMIT_REACHED"),
      );
      const stored = await fleet.ok(client, "GET ?status=pending");
      assert.deepEqual(stored.map(({ id }) => id).sort(), admitted.sort());
      for (const id of admitted) await fleet.ok(client, `POST /${id}/cancel`);
      assert.equal((await rules.use("jobs")).open, 0);
    }
  });

  test("a debounced schedule runs while all nodes keep declaring it", async () => {
    const schedules = new Schedules(await newFleet());
    async function declareUntilRun(at) {
      for (const input of range(2_000)) {
        const { runs } = await schedules.set("index", { after_ms: 300, latest_ms: 300, task: { input } }, at);
        if (runs.length > 0) return runs[0].outcome;
      }
      return "starved";
    }
    assert.deepEqual(await Promise.all(world.nodes.map(declareUntilRun)), Array(3).fill("started"));
  });

  test("a rule that one node was given holds at all of them", async () => {
    const fleet = await newFleet();
    await new Rules(fleet, world.two).set("each", { per: "org", running: 2 });
    const [running, most] = [new Map(), new Map()];
    let ended = 0;
    async function does(claim, line) {
      const { org } = claim.task.tags;
      running.set(org, (running.get(org) ?? 0) + 1);
      most.set(org, Math.max(most.get(org) ?? 0, running.get(org)));
      await sleep(50);
      running.set(org, running.get(org) - 1);
      await line.say("complete", claim);
      ended += 1;
    }
    await inBatches(3, (n) => fleet.worker({ at: world.nodes[n], slots: 10, does }));
    await inBatches(TASKS, (n) => fleet.give({ tags: { org: n % 4 } }, { at: world.nodes[n % 3] }));
    await becomes(() => ended, TASKS, 120_000);
    assert.equal(Math.max(...most.values()), 2);
    assert.deepEqual(await new Rules(fleet, world.three).use("each"), { running: 0, held: 0, used: null });
  });

  test("ten workers at three nodes stay within a provider's rate", async () => {
    const [fleet, most, everyMs] = [await newFleet(), sized(5, 60), sized(1_000, 60_000)];
    await new Rules(fleet).set("provider", { use: { requests: most }, every_ms: everyMs });
    const requests = [];
    async function does({ task }, line, at) {
      const acquire = { id: "1", amounts: { requests: 1 }, acquire: true };
      for (let wait_ms = 1; wait_ms > 0; await sleep(wait_ms)) {
        const asked = Date.now();
        ({ wait_ms } = await fleet.ok(line.agent, `POST /${task.id}/usage`, acquire, { at }));
        if (wait_ms === 0) requests.push({ asked, granted: Date.now() });
      }
      await line.say("complete", { task, attempt: 1 });
    }
    await inBatches(10, (n) =>
      fleet.worker({ at: world.nodes[n % 3], does: (...all) => does(...all, world.nodes[n % 3]) }),
    );
    await inBatches(3 * most, () => fleet.give());
    await becomes(() => requests.length, 3 * most, 120_000 + 3 * everyMs);
    // Only the requests that surely fell into one window count, so a slow machine cannot fail this.
    const beside = ({ asked: from }) =>
      requests.filter(({ asked, granted }) => asked >= from && granted < from + everyMs);
    assert.ok(Math.max(...requests.map((request) => beside(request).length)) <= most);
  });

  test("a task stays with a worker that comes back, and goes on without one that does not", async () => {
    const fleet = await newFleet();
    const client = await fleet.line(fleet.client);
    const [cut, dead, moved, lost] = await inBatches(4, (n) => fleet.worker({ at: n < 2 ? world.two : world.three }));
    await inBatches(4, () => fleet.give());
    for (const line of [cut, dead, moved, lost]) {
      line.claim = await line.next();
      line.reader = await world.connections.reader(world.one, fleet.client, line.claim.task);
      await line.say("stream_chunk", line.claim, { content: "a" });
    }
    await (await fleet.line(dead.agent, { topic: `task:${dead.claim.task.id}` })).push("checkpoint", {
      seq: 1,
      state: "half",
    });
    const [spare, began] = [await fleet.worker({ slots: 4 }), Date.now()];
    for (const line of [cut, dead]) line.close();
    await world.three.kill();
    if (IS_EXACT) await sleep(began + 5_000 - Date.now());
    for (const line of [cut, moved])
      line.next = await fleet.worker({ agent: line.agent, holding: [{ task_id: line.claim.task.id, attempt: 1 }] });
    for (const [line, ms, checkpoint] of [
      [dead, 12_000, { seq: 1, state: "half" }],
      [lost, 25_000, null],
    ]) {
      const assigned = () => spare.all("task.assigned").find(({ task }) => task.id === line.claim.task.id);
      const claim = await until("the spare worker has the task", assigned, 120_000);
      assertOnTime(Date.now() - began, ms);
      assert.deepEqual(
        [claim.task.id, claim.attempt, claim.last_seq, claim.checkpoint],
        [line.claim.task.id, 2, 1, checkpoint],
      );
      Object.assign(line, { claim, next: spare });
    }
    const late = await fleet.worker({ agent: dead.agent, holding: [{ task_id: dead.claim.task.id, attempt: 1 }] });
    assert.deepEqual([late.ready.lost, cut.next.ready.lost], [[dead.claim.task.id], []]);
    for (const { next, claim, reader } of [cut, dead, moved, lost]) {
      next.say("stream_chunk", claim, { content: "b", resume: true });
      assert.deepEqual(await next.say("complete", claim), {});
      await becomes(() => [reader.text(), reader.ends.length], ["ab", 1]);
    }
    assert.deepEqual(
      client
        .all("task.requeued")
        .map(({ task }) => task.id)
        .sort(),
      [dead, lost].map(({ claim }) => claim.task.id).sort(),
    );
  });

  test("a delay outlasts all nodes", async () => {
    const fleet = await newFleet();
    const task = await fleet.give({ delay_ms: 5_000 });
    await Promise.all(world.nodes.map((node) => node.kill()));
    await Promise.all(world.nodes.map(({ name }) => world.cluster.restart(name)));
    const worker = await fleet.worker({ at: world.two });
    const [due, ready] = [Date.parse(task.created_at) + 5_000, Date.now()];
    const at = Date.parse((await worker.next()).task.updated_at);
    assert.ok(at >= due, `${due - at} ms early`);
    assertOnTime(at - Math.max(due, ready), 1_000);
  });

  test("a cancel reaches the holder on another node, and by REST with its next call", async () => {
    const fleet = await newFleet();
    const [agent, { id }, times] = [await fleet.agent(), await fleet.give(), []];
    await fleet.ok(agent, "POST /claim", {}, { at: world.three });
    await fleet.ok(fleet.client, `POST /${id}/cancel`);
    const { error } = await fleet.ask(agent, `POST /${id}/renew`, {}, { at: world.three });
    assert.deepEqual([error.code, error.details.status], ["TASK_NOT_ACTIVE", "cancelled"]);
    const worker = await fleet.worker({ at: world.two });
    for (const _ of range(5)) {
      await fleet.give();
      const [{ task }, began] = [await worker.next(), Date.now()];
      await fleet.ok(fleet.client, `POST /${task.id}/cancel`);
      assert.deepEqual(await worker.next("task.revoked"), { task_id: task.id, attempt: 1, reason: "cancelled" });
      times.push(Date.now() - began);
    }
    assertOnTime(times.sort((a, b) => a - b)[2], 100);
  });

  test("a claim and a completion whose answers were lost are repeated on any node", async () => {
    const fleet = await newFleet();
    const [agent, answers] = [await fleet.agent(), []];
    await credit(world.one, fleet.client, "10");
    await inBatches(4, () => fleet.give({ price: "2", input: "x".repeat(200_000) }));
    for (const at of world.nodes)
      answers.push(await fleet.ok(agent, "POST /claim", { max: 2 }, { at, headers: { "x-idempotency-key": "k" } }));
    assert.deepEqual([answers[0].length, answers[1], answers[2]], [2, answers[0], answers[0]]);
    await Promise.all(
      world.nodes.map((at) => fleet.ok(agent, `PUT /${answers[0][0].task.id}/complete`, { attempt: 1 }, { at })),
    );
    assert.deepEqual((await money(world.one, agent)).map(Number), [2, 0]);
  });

  test("a group at /v1 gets what is published at any node", async () => {
    const app = await App.make(world.one);
    await app.namespace("jobs", { groups: true });
    const member = await app.peer("member");
    world.open.push(() => member.close());
    await member.join("jobs", { group: "crew", slots: 1 });
    for (const at of world.nodes.toReversed()) {
      await app.call("POST", "/channels/jobs/publish", { data: `${at.name}\0` }, { at });
      const { data, delivery } = await member.next("message");
      assert.deepEqual([data, (await member.ask({ type: "done", delivery })).type], [`${at.name}\0`, "ack"]);
    }
  });
});
