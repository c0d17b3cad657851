// Who gets which task of a queue, and in which order.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { IS_EXACT } from "../harness/exact-times.mjs";
import { credit } from "../harness/money.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const inputs = (claims) => claims.map(({ task }) => task.input);

describe("who gets which task", () => {
  const world = onQueues();

  test("owners take turns, and priority orders one's own tasks only", async () => {
    const one = await world.fleet();
    const [other, agent, audience] = [await world.fleet(one.capability), await one.agent(), "anybody"];
    // More than the 256 rows that the dispatcher reads at once.
    await inBatches(IS_EXACT ? 10_000 : sized(300, 500), (n) =>
      one.give({ audience, input: "backlog", external_client: `${n}` }),
    );
    await other.give({ audience, input: "other" });
    await one.give({ audience, input: "urgent", priority: "urgent" });
    assert.deepEqual(inputs(await one.ok(agent, "POST /claim", { max: 3 })), ["other", "urgent", "backlog"]);
    await other.give({ audience, input: "other" });
    assert.ok(inputs(await one.ok(agent, "POST /claim", { max: 3 })).includes("other"));
  });

  test("within an owner its customers take turns, each with their priorities", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent();
    for (const [input, priority] of [[5, "idle"], [3], [4], [1, " Urgent"], [2, "urgent"]])
      await fleet.give({ input, priority });
    assert.deepEqual(inputs(await fleet.ok(agent, "POST /claim", { max: 10 })), [1, 2, 3, 4, 5]);
    for (const name of "aaaabb")
      await fleet.give({ input: name, external_client: name, capability: fleet.capability.toUpperCase() });
    assert.equal(inputs(await fleet.ok(agent, "POST /claim", { max: 10 })).join(""), "aababa");
  });

  test("strangers know nothing of an owner's task, and an offer shows no input", async () => {
    const fleet = await world.fleet();
    const stranger = await (await world.fleet(fleet.capability)).agent();
    const [outside, own] = [
      await fleet.line(stranger),
      await inBatches(10, async () => fleet.line(await fleet.agent())),
    ];
    const task = await fleet.give({ input: "secret", price: "2" });
    assert.equal(task.queue.workers, 10);
    const offers = () => own.flatMap((line) => line.all("task.offered"));
    await becomes(() => offers().length, 8);
    await becomes(
      () => own.map((line) => line.all("task.offered").length),
      own.map(() => 1),
    );
    assert.deepEqual(offers()[0], {
      task_id: task.id,
      capability: fleet.capability,
      price: task.price,
      priority: "normal",
      deadline_at: task.deadline_at,
    });
    for (const route of [
      "GET /*",
      "POST /*/claim",
      "POST /*/renew",
      "POST /*/release",
      "PUT /*/complete",
      "GET /*/stream",
    ]) {
      assert.equal(await fleet.refusal(stranger, route.replace("*", task.id)), "NOT_FOUND", route);
    }
    assert.equal(await fleet.refusal(own[0].agent, `GET /${task.id}`), "NOT_FOUND");
    const queues = (who) => world.server.ok("GET", "/api/v1/queues", who);
    assert.deepEqual(
      [await fleet.ok(stranger, "POST /claim"), await queues(stranger), outside.all("task.offered")],
      [[], [], []],
    );
    const answers = await Promise.all(own.slice(0, 2).map((line) => line.say("claim", { task })));
    assert.deepEqual(answers.map((answer) => answer.reason ?? answer.task.input).sort(), ["secret", "task_taken"]);
    await Promise.all([fleet.give(), fleet.give({ delay_ms: 600_000 })]);
    await world.advance(5_000);
    const [{ oldest_waiting_ms, ...counts }] = await queues(fleet.owner);
    assert.deepEqual(
      [counts, oldest_waiting_ms >= 5_000],
      [{ capability: fleet.capability, audience: "owner", waiting: 1, delayed: 1, claimed: 1, workers: 10 }, true],
    );
  });

  test("a team's tasks are for members that have joined its channel", async () => {
    const fleet = await world.fleet();
    const member = await fleet.worker({ agent: await fleet.agent({ owner: null }) });
    const team = await world.server.ok("POST", "/api/v1/teams", {
      key: fleet.client.key,
      body: { name: "Crew", member_agent_ids: [member.agent.id] },
    });
    assert.equal(await fleet.refusal(await fleet.agent(), "POST", { capability: "x", audience: team.id }), "NOT_FOUND");
    const task = await fleet.give({ audience: team.id });
    assert.equal((await member.say("claim", { task })).reason, "not_found");
    await fleet.line(member.agent, { topic: `team:${team.id}` });
    assert.equal((await member.next()).task.id, task.id);
  });

  test("tasks that are not for a worker do not keep it from those behind them", async () => {
    const fleet = await world.fleet();
    const [agent, shy] = [
      await fleet.agent({ owner: null }),
      await fleet.agent({ owner: null, more: { takes_work_from: "owner" } }),
    ];
    await credit(world.server, fleet.client, "2000");
    await credit(world.server, agent, "5");
    const unfit = [{ price: "1" }, { min_reputation: 4.9 }, { agents: [shy.id] }];
    await inBatches(300, (n) => fleet.give({ audience: "anybody", price: "5", ...unfit[n % 3] }));
    await fleet.ok(agent, "POST", { capability: fleet.capability, audience: "anybody", price: "5", input: "its own" });
    await fleet.give({ audience: "anybody", price: "5", input: "fits" });
    assert.deepEqual(await fleet.ok(shy, "POST /claim"), []);
    assert.deepEqual(inputs(await fleet.ok(agent, "POST /claim", { min_price: "2", max: 10 })), ["fits"]);
  });

  test("a worker that releases five tasks for anybody in a row gets none for a minute", async () => {
    const fleet = await world.fleet();
    const [worker, task] = [await fleet.worker(), await fleet.give({ audience: "anybody" })];
    for (const _ of range(5)) await worker.say("release", await worker.next(), { delay_ms: 0 });
    assert.deepEqual(await fleet.ok(worker.agent, "POST /claim"), []);
    assert.equal((await fleet.show(task)).status, "pending");
    assert.deepEqual(worker.all("task.assigned"), []);
    await world.advance(60_000);
    assert.equal((await worker.next()).task.id, task.id);
  });

  test("an agent that loses the capability or is suspended keeps nothing", async () => {
    const [fleet, { server }] = [await world.fleet(), world];
    const [worker, task, other] = [await fleet.worker(), await fleet.give(), await fleet.agent()];
    await worker.next();
    await server.ok("PUT", `/api/v1/agents/${worker.agent.id}`, {
      key: worker.agent.key,
      body: { capabilities: ["else"] },
    });
    assert.equal((await worker.next("task.revoked")).reason, "released");
    await fleet.ok(other, `POST /${task.id}/claim`);
    await server.ok("PUT", `/api/v1/admin/agents/${other.id}/status`, {
      token: server.adminToken,
      body: { status: "suspended" },
    });
    assert.equal((await fleet.reaches(task, "pending")).tries, 0);
    await fleet.give({ capability: "else" });
    await worker.next();
  });

  test("an invalid field is refused by its name", async () => {
    const fleet = await world.fleet();
    const wrong = {
      audience: "all",
      priority: 1,
      delay_ms: -1,
      deadline_ms: 0,
      tries_max: 21,
      lease_ms: 4_999,
      quiet_ms: 1,
      agents: [],
      min_reputation: 6,
      provider: fleet.client.id,
    };
    for (const [field, value] of Object.entries(wrong)) {
      const { status, error } = await fleet.ask(fleet.client, "POST", { capability: "x", [field]: value });
      assert.deepEqual([status, error.field], [422, field]);
    }
    assert.match(
      (await fleet.ask(await fleet.agent({ owner: null }), "POST", { capability: "x" })).error.message,
      /audience/,
    );
    for (const field of ["max", "wait_ms", "lease_ms"])
      assert.equal((await fleet.ask(fleet.client, "POST /claim", { [field]: 1e9 })).error.field, field);
    assert.equal((await (await fleet.line(fleet.client)).push("work.ready", { slots: 101 })).field, "slots");
  });
});

describe("the bounds of queues", () => {
  const world = onQueues([
    "queue.open_per_owner_max=5",
    "queue.claims_per_agent_max=2",
    "queue.waiting_claims_per_credential_max=1",
    "tasks.deadline_default_ms=60000",
  ]);

  test("open tasks, claims and waiting requests each have a limit", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent();
    const waits = range(2).map(() => fleet.ask(agent, "POST /claim", { wait_ms: 30_000 }));
    assert.equal((await Promise.race(waits)).status, 429);
    for (const _ of range(5)) await fleet.give();
    await Promise.all(waits);
    const more = () => fleet.refusal(fleet.client, "POST", { capability: "x" });
    assert.equal(await more(), "LIMIT_REACHED");
    const claims = await fleet.ok(agent, "POST /claim", { max: 10 });
    assert.equal(claims.length, 1);
    await fleet.ok(agent, `PUT /${claims[0].task.id}/complete`);
    await until("there is room again", async () => !(await more()));
  });

  test("the operator's deadline ends tasks that name their provider", async () => {
    const fleet = await world.fleet();
    const task = await world.server.task(fleet.client, await fleet.agent());
    await world.advance(60_000);
    assert.equal((await fleet.reaches(task, "failed")).error.type, "deadline_exceeded");
  });
});
