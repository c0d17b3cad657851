// The admin endpoints: what they list, for whom, and what their actions do.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import { HASTY, LISTS, allPages, cookieOf, endpointOf, list, populate } from "../harness/admin.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { onNode } from "../harness/node.mjs";
import { Contract } from "../harness/openapi.mjs";
import { Fleet } from "../harness/queues.mjs";
import { App } from "../harness/realtime.mjs";
import { until } from "../harness/server.mjs";
import { metric } from "../harness/streams.mjs";
import { paymentsInLedger, publishingFleet } from "./lib/map-fleet.mjs";

const ids = (rows) => rows.map(({ id }) => id);

onNode("the admin endpoints", HASTY, (world) => {
  let mine;
  let theirs;
  before(async () => {
    await until("the node is there", () => world.server);
    [mine, theirs] = await Promise.all([populate(world, "translate"), populate(world, "summarise")]);
  });
  const own = (name, query) => list(world.server, mine.user, name, query);
  const act = (who, method, path, body) =>
    world.server.request(method, `/api/v1/admin${path}`, { token: who.token, body });

  for (const name of LISTS) {
    test(`${name}: a user sees their own, and the operator all, page by page and without secrets`, async () => {
      const has = (rows) => [mine, theirs].map(({ marks }) => JSON.stringify(rows).includes(marks[name]));
      const all = await new Contract(world.server).ok(`GET /api/v1${endpointOf(name)}`, world.operator);
      assert.deepEqual(
        [has(all), has(await own(name))],
        [
          [true, true],
          [true, false],
        ],
      );
      assert.deepEqual(await own(name, { q: theirs.marks[name] }), []);
      assert.deepEqual(await own(name, { q: "%' OR 1=1 -- ?1 FOR UPDATE" }), []);
      // Owners change places as their bytes are counted.
      const identity = (row) => row.id ?? (name === "storage" ? null : JSON.stringify(row));
      for (const reader of [world.operator, mine.user]) {
        const whole = async () => (await list(world.server, reader, name)).map(identity);
        // Alerts are raised in the background, so the pages count only if the list has not changed meanwhile.
        await until("the list stays the same while it is paged", async () => {
          const before = await whole();
          const paged = (await allPages(world.server, reader, name, 1)).map(identity);
          if (String(await whole()) !== String(before)) return false;
          assert.deepEqual(paged, before);
          return true;
        });
      }
      for (const secret of [mine.client.key, mine.user.token, mine.app.key.secret, mine.webhook.secret])
        assert.ok(!JSON.stringify(all).includes(secret));
      if (["apps", "app-keys", "channels", "instances", "storage", "rules"].includes(name)) return;
      for (const agent of [theirs.client, theirs.provider])
        assert.deepEqual(await own(name, { agent_id: agent.id }), []);
    });
  }

  test("filters select by state, agent, capability and text", async () => {
    const { client, provider, absent, done, failed, running, stuck, queued, dead, waiting, webhook, schedule } = mine;
    for (const [name, query, expected] of [
      ["agents", { status: "online" }, [provider]],
      ["agents", { status: "offline" }, [absent, client]],
      ["agents", { status: "banned" }, []],
      ["agents", { capability: "Translate" }, [absent]],
      ["agents", { q: " PLAN ", status: "" }, [client]],
      ["tasks", { status: "open" }, [queued, stuck, running]],
      ["tasks", { status: "stuck" }, [queued, stuck]],
      ["tasks", { status: "waiting" }, [queued]],
      ["tasks", { status: "In Progress" }, [stuck, running]],
      ["tasks", { status: "completed" }, [done]],
      ["tasks", { status: "dead_letter" }, []],
      ["tasks", { status: "open", q: stuck.id }, [stuck]],
      ["tasks", { agent_id: provider.id }, [failed, running, done]],
      ["tasks", { capability: "TRANSLATE" }, [queued]],
      ["schedules", { q: "WEEKLY", status: "active", agent_id: client.id }, [schedule]],
      ["schedules", { q: "customer-7" }, [schedule]],
      ["schedules", { status: "paused" }, []],
      ["schedules", { agent_id: provider.id }, []],
      ["messages", { status: "waiting" }, [waiting]],
      ["messages", { status: "queued", agent_id: absent.id }, [waiting]],
      ["messages", { status: "dead_letter", q: "note" }, [dead]],
      ["webhooks", { status: "failing" }, [webhook]],
      ["negotiations", { status: "accepted" }, []],
      ["payment-channels", { status: "closed" }, []],
    ])
      assert.deepEqual(ids(await own(name, query)), ids(expected), `${name} ${JSON.stringify(query)}`);
    const { error } = await act(mine.user, "GET", "/tasks?status=hanging");
    assert.equal(error.field, "status");
    assert.match(error.message, /open, waiting, parked, held, stuck/);
  });

  test("rows and figures match what was created", async () => {
    const [agent] = await own("agents", { status: "online" });
    assert.deepEqual([agent.open_tasks, agent.tasks_completed, Date.parse(agent.online_since) > 0], [1, 1, true]);
    const connections = (await own("connections")).map(({ protocol, name, address, topics }) => [
      protocol,
      name,
      address,
      topics,
    ]);
    assert.deepEqual(connections, [
      ["v1", "browser-1", "127.0.0.1", ["rooms/translate"]],
      ["phoenix", "Coder", "127.0.0.1", [`agent:${agent.id}`]],
    ]);
    assert.equal((await own("webhooks"))[0].attempts[0].status, 503);
    assert.equal(Number((await own("balances", { agent_id: mine.client.id }))[0].held), 25);
    const { queue_age_ms, webhooks_due: _, money, ...counts } = await own("overview");
    assert.ok((await own("transactions")).every(({ kind }) => kind !== "escrow_release"));
    assert.deepEqual([money.paid, money.earned, money.held], ["0", "0", "25"]);
    assert.ok(queue_age_ms >= 1_500);
    assert.deepEqual(counts, {
      agents: 3,
      agents_online: 1,
      connections: 2,
      tasks_pending: 1,
      tasks_parked: 0,
      tasks_in_progress: 2,
      tasks_waiting: 1,
      tasks_stuck: 2,
      messages_waiting: 1,
      dead_letters: 1,
    });
    for (const [name, value] of Object.entries({
      'tasks_open{status="in_progress"}': 4,
      tasks_open: 6,
      tasks_waiting: 2,
      tasks_stuck: 4,
      messages_waiting: 2,
    })) {
      await until(`${name} is ${value}`, async () => (await metric(world.server, `muster_${name}`)) === value);
    }
    assert.ok((await metric(world.server, "muster_queue_age_seconds")) >= 1.5);
  });

  test("search finds any id, for its owner only", async () => {
    for (const name of [
      "agents",
      "tasks",
      "schedules",
      "messages",
      "teams",
      "negotiations",
      "payment-channels",
      "webhooks",
      "apps",
      "app-keys",
    ]) {
      assert.ok(
        (await own("search", { q: ` ${mine.marks[name]} ` })).some((found) => found.list === name),
        name,
      );
      assert.deepEqual(await own("search", { q: theirs.marks[name] }), []);
    }
    const agent = await world.server.agent({ name: "Übersetzer", owner: mine.user });
    for (const q of ["übers", "ÜBERS"]) assert.deepEqual(ids((await own("search", { q }))[0].items), [agent.id]);
  });

  test("a provider's owner neither learns a hidden client's name nor steers its task", async () => {
    const hidden = await world.server.agent({ name: "Hidden", owner: theirs.user, more: { visible_to: "owner" } });
    const task = await world.server.task(hidden, mine.provider);
    assert.deepEqual((await own("tasks", { q: task.id }))[0].client, {
      id: hidden.id,
      name: null,
      online: null,
      own: false,
    });
    assert.equal((await act(mine.user, "POST", `/tasks/${task.id}/cancel`)).status, 403);
  });

  test("the operator cancels, retries, reassigns, redelivers and disconnects", async () => {
    const { operator } = world;
    assert.equal((await act(operator, "POST", `/tasks/${mine.stuck.id}/cancel`)).data.status, "cancelled");
    const again = (await act(operator, "POST", `/tasks/${mine.stuck.id}/retry`)).data;
    const moved = await act(operator, "POST", `/tasks/${again.id}/reassign`, { provider_agent_id: mine.provider.id });
    assert.deepEqual([moved.data.client_agent_id, moved.data.provider_agent_id], [mine.client.id, mine.provider.id]);
    assert.equal((await act(operator, "POST", `/messages/${mine.dead.id}/redeliver`)).data.status, "queued");
    const [connection] = await own("connections", { q: "browser-1" });
    await act(operator, "DELETE", `/connections/${connection.id}`);
    assert.deepEqual(await mine.peer.closed, { code: 1001, reason: "disconnected by an administrator" });
    const actions = /"action":"((cancel|retry|reassign) task|redeliver message|disconnect)"/g;
    await until("each change is logged", () => world.server.logs.match(actions).length === 5);
  });
});

onNode("webhooks that are due", [...HASTY, "webhooks.poll_ms=60000"], (world) => {
  test("are counted until they are tried", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent()];
    await server.ok("POST", "/api/v1/webhooks", {
      key: provider.key,
      body: { url: `${server.url}/live`, events: ["task.created"] },
    });
    await server.task(client, provider);
    await until("one is due", async () => (await metric(server, "muster_webhooks_due")) === 1);
  });
});

describe("the admin endpoints on a cluster", () => {
  const world = onCluster();

  test("any node lists and closes the connections of all", async () => {
    const [app, stranger] = [await App.make(world.one), await world.one.user()];
    const peers = [];
    for (const node of [...world.nodes, ...world.nodes]) {
      const peer = await app.peer(`peer-${peers.length}`, {}, { at: node });
      world.open.push(() => peer.close());
      await peer.join("room");
      peers.push(peer);
    }
    const rows = await allPages(world.one, app.owner, "connections", 4);
    assert.deepEqual(
      rows.map(({ name, node }) => [name, node]),
      [5, 4, 3, 2, 1, 0].map((n) => [`peer-${n}`, world.nodes[n % 3].name]),
    );
    assert.deepEqual(await list(world.two, app.owner, "channels"), [{ app_id: app.id, name: "room", subscribers: 6 }]);
    assert.deepEqual(await list(world.one, stranger, "connections"), []);
    const close = async ({ token }) =>
      (await world.one.request("DELETE", `/api/v1/admin/connections/${rows[0].id}`, { token })).status;
    assert.deepEqual([await close(stranger), await close(app.owner), (await peers[5].closed).code], [404, 200, 1001]);

    await world.appear(world.three, await world.one.agent({ owner: app.owner }));
    await until(
      "an agent on another node has its time",
      async () => (await list(world.one, app.owner, "agents", { status: "online" }))[0]?.online_since,
    );
  });

  test("the console shows a process whose sockets are on different nodes as one row", async () => {
    const fleet = await Fleet.make(world.one, world.open);
    const agent = await fleet.agent();
    for (const at of world.nodes) await fleet.worker({ agent, at, process_id: "one" });

    const headers = { cookie: await cookieOf(world.one, fleet.owner.token) };
    const { text } = await world.one.request("GET", "/console/connections", { headers });
    assert.equal(text.match(/<tr data-key/g).length, 1);
    const names = world.nodes.map(({ name }) => name).sort();
    assert.match(text, new RegExp(`3 sockets.*${names.join(", ")}`, "s"));
  });

  test("every node's map has the payments and states of a fleet that works at another node", async () => {
    const { planner } = await publishingFleet({ server: world.two, connections: world.connections });
    const ledger = await paymentsInLedger(world.one);
    const operator = { token: world.one.adminToken };

    const mapAt = async (node) => {
      const { agents, lines } = await node.ok("GET", "/api/v1/admin/map", operator);
      const nameOf = (id) => agents.find((agent) => agent.id === id).name;
      const paidLines = lines.filter((line) => line.payments > 0);
      const activeAgents = agents.filter(({ id }) => lines.some(({ from, to }) => from === id || to === id));
      return {
        payments: paidLines.map(({ from, to, paid }) => `${nameOf(from)} paid ${nameOf(to)} ${paid} USD`).sort(),
        states: Object.fromEntries(activeAgents.map(({ name, state }) => [name, state])),
      };
    };

    assert.equal(ledger.length, 3);
    for (const node of world.nodes) {
      // The failures reach the store some time after the tasks have ended.
      await until("the failures are known", async () => (await mapAt(node)).states.illustrator === "failing");
      assert.deepEqual(await mapAt(node), {
        payments: ledger,
        states: { archivist: "online", editor: "offline", illustrator: "failing", planner: "busy", writer: "online" },
      });
    }

    await world.two.kill();
    await until(
      "the dead node's agents are offline",
      async () => (await mapAt(world.one)).states.planner === "offline",
      30_000,
    );
    const headers = { cookie: await cookieOf(world.three, operator.token) };
    const { text } = await world.three.request("GET", `/console/map?agent_id=${planner.id}`, { headers });
    assert.match(text, /<b>7\.5 USD<\/b>/);
  });
});
