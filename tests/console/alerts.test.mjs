// Alerts, on the topics `analytics:…` and in the operator's list.

import assert from "node:assert/strict";
import { test } from "node:test";
import { cookieOf, list } from "../harness/admin.mjs";
import { push } from "../harness/phoenix.mjs";
import { Fleet } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { query } from "../harness/stored.mjs";
import { Connections } from "../harness/streams.mjs";
import { ISO } from "../harness/time.mjs";
import { onAnalyticsNode } from "./lib/analytics.mjs";

/** An agent is reported as offline only after its time to return. */
const PROMPT = ["alerts.every_ms=200", "limits.agent_return_ms=100"];

onAnalyticsNode("alerts", [...PROMPT, "limits.message_retry_ms=20"], (world) => {
  test("messages to an agent that were given up are told to it and its owner, and to nobody else", async () => {
    const { server } = world;
    const owner = await server.user("Owner");
    const [from, to] = [await server.agent({ name: "From" }), await server.agent({ owner, name: "To" })];
    const mine = await world.figures(to, `analytics:agent:${to.id}`);
    const ours = await world.figures(owner, `analytics:user:${owner.id}`);
    const sender = await world.figures(from, `analytics:agent:${from.id}`);
    for (const one of [mine, ours, sender]) await one.ok("subscribe_alerts");
    const { joined } = await world.join(to, `messages:${to.id}`);
    assert.equal(joined.status, "ok");
    for (let n = 0; n < 2; n++)
      await server.ok("POST", "/api/v1/messages", {
        key: from.key,
        body: { to_agent_id: to.id, type: "note", payload: { n } },
      });
    const told = await until("it is told", () => mine.alerts[0]);
    assert.deepEqual([told.severity, told.type, told.agent_id], ["error", "dead_letters", to.id]);
    await until("the owner is told", () => ours.alerts.length === 1);
    for (const [who, topic, active] of [
      [to, `analytics:agent:${to.id}`, [told]],
      [owner, `analytics:user:${owner.id}`, [told]],
      [from, `analytics:agent:${from.id}`, []],
      [from, "analytics:global", []],
    ]) {
      const late = await world.figures(who, topic);
      await late.ok("subscribe_alerts");
      assert.deepEqual(late.alerts, active, `a late subscriber of ${topic}`);
    }
    await world.advance(20 * 60_000);
    const over = await until("it is over", () => mine.alerts[1]);
    assert.deepEqual([over.severity, over.type], ["info", "dead_letters"]);
    assert.deepEqual([mine.alerts.length, sender.alerts], [2, []]);
  });

  test("subscribers get a failure rate's warning, error and end once each, and others get nothing", async () => {
    const { server } = world;
    const owner = await server.user("Owner");
    const [client, agent] = [await server.agent({ name: "Client" }), await server.agent({ owner })];
    const mine = await world.figures(agent, `analytics:agent:${agent.id}`);
    const silent = await world.figures(agent, `analytics:agent:${agent.id}`);
    const ours = await world.figures(owner, `analytics:user:${owner.id}`);
    const others = await world.figures(client, `analytics:agent:${client.id}`);
    const all = await world.figures(client, "analytics:global");
    for (const one of [mine, ours, others, all]) assert.deepEqual(await one.ok("subscribe_alerts"), {});
    assert.deepEqual(await mine.ok("subscribe_alerts"), {}, "again is as once");
    // Successes first, so that the rate is never that of an error when the node looks.
    for (let n = 0; n < 9; n++) await world.complete(await server.task(client, agent), agent);
    for (let n = 0; n < 4; n++) await world.fail(await server.task(client, agent), agent);
    const warning = await until("a warning", () => mine.alerts[0]);
    assert.deepEqual(Object.keys(warning).sort(), ["agent_id", "at", "id", "message", "severity", "type"]);
    assert.deepEqual([warning.severity, warning.type, warning.agent_id], ["warning", "failure_rate", agent.id]);
    assert.match(warning.at, ISO);
    for (let n = 0; n < 6; n++) await world.fail(await server.task(client, agent), agent);
    await until("an error", () => mine.alerts.find(({ severity }) => severity === "error"));
    await world.advance(20 * 60_000);
    await until("it is over", () => mine.alerts.find(({ severity }) => severity === "info"));
    assert.deepEqual(
      mine.alerts.map(({ severity }) => severity),
      ["warning", "error", "info"],
      "each once",
    );
    assert.equal(new Set(mine.alerts.map(({ id }) => id)).size, 3);
    await until("the owner was told the same", () => ours.alerts.length === 3);
    assert.deepEqual(ours.alerts, mine.alerts);
    assert.deepEqual([silent.alerts, others.alerts, all.alerts], [[], [], []]);
  });

  test("an agent that goes offline with a task in progress raises an alert, which its return ends", async () => {
    const { server } = world;
    const [client, agent] = [await server.agent({ name: "Client" }), await server.agent()];
    const mine = await world.figures(agent, `analytics:agent:${agent.id}`);
    await mine.ok("subscribe_alerts");
    const online = new Connections();
    const channel = await online.agent(server, agent);
    const task = await server.task(client, agent);
    assert.equal((await push(channel, "task.stream_chunk", { task_id: task.id, content: "x" })).status, "ok");
    await online.close();
    const gone = await until("it is told", () => mine.alerts[0]);
    assert.deepEqual([gone.severity, gone.type, gone.agent_id], ["warning", "offline_with_tasks", agent.id]);
    await world.connections.agent(server, agent);
    const back = await until("it is over", () => mine.alerts[1]);
    assert.deepEqual([back.severity, back.type], ["info", "offline_with_tasks"]);
  });
});

onAnalyticsNode("a stalled agent", [...PROMPT, "alerts.stalled_open_min=3"], (world) => {
  test("open tasks without a completion for ten minutes raise an alert", async () => {
    const { server } = world;
    const [client, agent] = [await server.agent({ name: "Client" }), await server.agent()];
    const mine = await world.figures(agent, `analytics:agent:${agent.id}`);
    await mine.ok("subscribe_alerts");
    const tasks = [];
    for (let n = 0; n < 4; n++) tasks.push(await server.task(client, agent));
    await world.advance(11 * 60_000);
    const told = await until("it is told", () => mine.alerts[0]);
    assert.deepEqual([told.severity, told.type], ["warning", "stalled"]);
    await world.complete(tasks[0], agent);
    assert.equal((await until("it is over", () => mine.alerts[1])).severity, "info");
  });
});

onAnalyticsNode(
  "queues and quotas",
  [...PROMPT, "alerts.no_worker_ms=200", "limits.stored_bytes_per_owner_max=100000"],
  (world) => {
    const alertOf = async (who, type) => (await list(world.server, who, "alerts")).find((row) => row.type === type);

    test("a queue without a worker and its stuck tasks are told to their owner, until a worker comes", async () => {
      const { server } = world;
      const [fleet, other] = [
        await Fleet.make(server, world.closers, "Chat"),
        await Fleet.make(server, world.closers, "chat"),
      ];
      // Another owner's idle worker does not serve the queue.
      await other.worker();
      const ours = await world.figures(fleet.owner, `analytics:user:${fleet.owner.id}`);
      await ours.ok("subscribe_alerts");
      await fleet.give();
      const told = await until("it is told", () => ours.alerts[0]);
      assert.deepEqual([told.type, told.severity, told.capability], ["no_worker", "error", "chat"]);
      assert.equal((await alertOf(world.operator, "no_worker")).user_id, fleet.owner.id);
      await until("it is logged", () => /"level":"WARN".*"alert":"no_worker"/.test(server.logs));

      await world.advance(11 * 60_000);
      assert.equal((await until("tasks are stuck", () => alertOf(fleet.owner, "stuck_tasks"))).capability, "chat");
      assert.deepEqual(await list(server, other.owner, "alerts"), []);
      const headers = { cookie: await cookieOf(server, fleet.owner.token) };
      assert.match(
        (await server.request("GET", "/console/alerts", { headers })).text,
        /<bdi>chat<[^]*no worker is claiming/,
      );

      await fleet.worker();
      await until("both are over", () => ours.alerts.filter(({ severity }) => severity === "info").length === 2);
      assert.deepEqual(await list(server, fleet.owner, "alerts"), []);
    });

    test("an owner at the quota has an alert, until the data is deleted", async () => {
      const fleet = await Fleet.make(world.server, world.closers);
      const task = await fleet.give({ input: "x".repeat(110_000) });
      const alert = await until("it is raised", () => alertOf(fleet.owner, "quota"));
      assert.deepEqual([alert.severity, alert.user_id], ["error", fleet.owner.id]);
      await world.cancel(task, fleet.client);
      await fleet.ok(fleet.client, `DELETE /${task.id}`);
      await until("it is over", async () => !(await alertOf(fleet.owner, "quota")), 60_000);
    });

    test("a store that fails the sweeper is logged with its cause, and raises the node's alert", async (t) => {
      const { server } = world;
      await query(server, "ALTER TABLE work RENAME TO missing");
      t.after(() => query(server, "ALTER TABLE missing RENAME TO work"));
      await until("the sweeper's warning", () => /"level":"WARN".*"job":"due tasks","error":".*work/.test(server.logs));
      const alert = await until("the alert", () => alertOf(world.operator, "store_failing"));
      assert.deepEqual([alert.severity, typeof alert.node], ["critical", "string"]);
    });
  },
);

onAnalyticsNode("too many alerts", [...PROMPT, "alerts.conditions_max=1", "alerts.stalled_open_min=1"], (world) => {
  test("the node logs that it does not raise some alerts", async () => {
    const { server } = world;
    const client = await server.agent();
    for (const agent of [await server.agent(), await server.agent()]) await server.task(client, agent);
    await world.advance(11 * 60_000);
    await until("it is logged", () => /"level":"WARN".*some alerts are not raised/.test(server.logs));
  });
});

onAnalyticsNode("figures that are dropped", [...PROMPT, "limits.analytics_entries_max=1"], (world) => {
  test("a node that drops figures raises a global alert, and tasks go on", async () => {
    const { server } = world;
    const [client, agent] = [await server.agent(), await server.agent()];
    const all = await world.figures(client, "analytics:global");
    await all.ok("subscribe_alerts");
    await world.complete(await server.task(client, agent), agent);
    const told = await until("it is told", () => all.alerts[0]);
    assert.deepEqual([told.severity, told.type, told.agent_id], ["critical", "figures_dropped", null]);
    assert.equal((await until("it is over", () => all.alerts[1])).severity, "info");
  });
});

onAnalyticsNode(
  "many agents, looked at two at a time",
  [...PROMPT, "alerts.stalled_open_min=3", "alerts.agents_per_round=2"],
  (world) => {
    test("every stalled or offline agent gets its alert, though a round checks only two", {
      timeout: 120_000,
    }, async () => {
      const { server } = world;
      const client = await server.agent({ name: "Client" });
      const agents = await Promise.all(Array.from({ length: 7 }, () => server.agent()));
      const online = new Connections();
      const watched = [];
      for (const agent of agents) {
        const mine = await world.figures(agent, `analytics:agent:${agent.id}`);
        await mine.ok("subscribe_alerts");
        watched.push(mine);
        const channel = await online.agent(server, agent);
        const tasks = [];
        for (let n = 0; n < 3; n++) tasks.push(await server.task(client, agent));
        assert.equal((await push(channel, "task.stream_chunk", { task_id: tasks[0].id, content: "x" })).status, "ok");
      }
      await online.close();
      const told = (type, severity) => (mine) =>
        mine.alerts.some((alert) => alert.type === type && alert.severity === severity);
      await until("all that went", () => watched.every(told("offline_with_tasks", "warning")));
      await world.advance(11 * 60_000);
      await until("all that stand still", () => watched.every(told("stalled", "warning")));
      for (const agent of agents) await world.connections.agent(server, agent);
      await until("all that are back", () => watched.every(told("offline_with_tasks", "info")));
      for (const mine of watched)
        assert.equal(
          new Set(mine.alerts.map(({ type, severity }) => type + severity)).size,
          mine.alerts.length,
          "each once",
        );
    });
  },
);
