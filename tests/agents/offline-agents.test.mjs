// Offline agents: a hiring waits for one that has just left, and a task whose provider stays away is reported as stalled.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { FIXED_OWNERS, onCluster } from "../harness/cluster.mjs";
import { listen } from "../harness/events.mjs";
import { onNode } from "../harness/node.mjs";
import { collect, join } from "../harness/phoenix.mjs";
import { PATIENCE_MS, sleep, until } from "../harness/server.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { within } from "../harness/wire.mjs";

const RETURN_MS = 500;
const ABSENT_MS = 2_000;
/** A provider that is offline counts as working while its chunks are less than this apart. */
const CHUNK_GAP_MS = ABSENT_MS / 10;

const show = (node, agent) => node.ok("GET", `/api/v1/agents/${agent.id}`, { key: agent.key });

async function goOffline(node, agent, { socket }) {
  socket.disconnect();
  await until("the agent is offline", async () => !(await show(node, agent)).online);
}

async function hire(node, agent) {
  const client = await node.agent();
  const { hiring } = await node.ok("POST", `/api/v1/agents/${agent.id}/hire`, { key: client.key, body: { input: {} } });
  return hiring.status;
}

/** Waits until a new task without a provider is reported. Tasks are checked oldest first, so all others were checked too. */
async function stallsChecked(connections, node) {
  const client = await node.agent();
  const events = await listen(connections, node, client);
  await node.task(client, await node.agent());
  await events.next("task.stalled");
}

onNode("hiring within limits.agent_return_ms", [`limits.agent_return_ms=${2 * PATIENCE_MS}`], (world) => {
  test("waits for an agent that has just left, and not for one that was never online", async () => {
    const { server, connections } = world;
    const agent = await server.agent();
    await goOffline(server, agent, await connections.agent(server, agent));
    const waiting = hire(server, agent);
    assert.equal(await within(PATIENCE_MS, "the refusal", hire(server, await server.agent())), "failed");
    assert.equal(await Promise.race([waiting, "waiting"]), "waiting");
    const back = await listen(connections, server, agent);
    assert.equal(await waiting, "queued");
    await back.next("hiring.created");
  });

  test("waits for the agents that the node had before it was killed", async () => {
    const { server, connections } = world;
    const agent = await server.agent();
    const channel = await connections.agent(server, agent, { reconnectAfterMs: () => 500 });
    await server.kill();
    await server.startAgain();
    assert.equal(await hire(server, agent), "queued");
    assert.notEqual(channel.state, "closed");
  });
});

onNode("an absent provider", [`limits.agent_return_ms=${RETURN_MS}`, "limits.provider_absent_ms=1000"], (world) => {
  const { connections } = world;

  test("is not hired, once its time to return is over", async () => {
    const { server } = world;
    const agent = await server.agent();
    const channel = await connections.agent(server, agent);
    const left = performance.now();
    await goOffline(server, agent, channel);
    assert.equal(await hire(server, agent), "failed");
    assert.ok(performance.now() - left > RETURN_MS / 2, "the hiring waited");
  });

  test("task.stalled reaches the client, its owner and the task's channel, with the client's view of the task", async () => {
    const { server } = world;
    const user = await server.user("Hirer");
    const [client, provider] = [
      await server.agent({ owner: user, name: "Client" }),
      await server.agent({ name: "Never there" }),
    ];
    const hirer = (await connections.socket(server, "/socket/hirer", user.token)).channel(`hirer:${user.id}`, {});
    assert.equal((await join(hirer)).status, "ok");
    const told = [await connections.agent(server, client), hirer].map((channel) => collect(channel, "task.stalled"));
    const onChannel = async (who, id) => {
      const channel = (await connections.socket(server, "/socket", who.key)).channel(`task:${id}`, {});
      const stalled = collect(channel, "task.stalled");
      assert.equal((await join(channel)).status, "ok");
      return stalled;
    };
    const body = { provider_agent_id: provider.id, capability: "code", input: {}, max_price: "7" };
    const { id, max_price: most } = await server.ok("POST", "/api/v1/tasks", { key: client.key, body });
    assert.equal(Number(most), 7);
    const early = await onChannel(client, id);
    await until("both are told", () => told.every((events) => events.length === 1));
    assert.deepEqual(
      told.map(([{ task }]) => [task.id, task.max_price]),
      [
        [id, most],
        [id, most],
      ],
    );
    await until("so is whoever is on the task's channel", () => early.length === 1);
    const late = await onChannel(client, id);
    await until("and whoever comes later", () => late.length === 1);
    assert.deepEqual([early[0].task.id, late[0].since], [id, early[0].since]);
  });

  test("a task that waits for a person, a time or its turn is not stalled", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent()];
    const stalled = collect(await connections.agent(server, client), "task.stalled");
    const send = (name) =>
      server.ok("POST", `/api/v1/conversations/${name}/turns`, {
        key: client.key,
        body: { message: "a", provider_agent_id: provider.id },
      });
    const present = await connections.agent(server, provider);
    const questions = [{ id: "q", kind: "input" }];
    for (const [name, [action, body]] of [
      ["release", { questions }],
      ["renew", { questions }],
      ["release", { sleep_ms: 600_000 }],
    ].entries()) {
      const [{ id }] = [await send(name), await send(name)];
      await server.ok("POST", `/api/v1/tasks/${id}/${action}`, { key: provider.key, body });
    }
    const plain = await send("plain");
    present.socket.disconnect();
    await until("the plain turn is", () => stalled.length > 0);
    await stallsChecked(connections, server);
    assert.deepEqual(
      stalled.map(({ task }) => task.id),
      [plain.id],
    );
  });

  test("a task is not stalled while its provider is on its channel, and then since the provider was last seen", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent()];
    const asker = await connections.agent(server, client);
    const [stalled, resumed] = [collect(asker, "task.stalled"), collect(asker, "task.resumed")];
    const online = await connections.agent(server, provider);
    const task = await server.task(client, provider);
    const joinTask = async () => {
      const socket = await connections.socket(server, "/socket", provider.key);
      assert.equal((await join(socket.channel(`task:${task.id}`, {}))).status, "ok");
      return socket;
    };
    const socket = await joinTask();
    await goOffline(server, provider, online);
    const lastSeen = await until("the node has stored when it was last seen", async () => {
      const { last_seen_at } = await show(server, provider);
      return last_seen_at > task.created_at && last_seen_at;
    });
    await stallsChecked(connections, server);
    assert.deepEqual(stalled, []);
    socket.disconnect();
    assert.equal((await until("the task is stalled", () => stalled[0])).since, lastSeen);
    await joinTask();
    await until("the task is resumed", () => resumed.length === 1);
    assert.equal(stalled.length, 1);
  });
});

describe("an absent provider on a cluster", () => {
  const world = onCluster({
    balancer: false,
    set: [FIXED_OWNERS, `limits.provider_absent_ms=${ABSENT_MS}`, `limits.agent_return_ms=${RETURN_MS}`],
  });

  /** The provider is online before its task exists, so no stall begins while a test prepares. */
  const atWork = async (owner) => {
    const user = await world.one.user();
    const [client, provider] = [await world.one.agent({ owner: user }), await world.one.agent()];
    const worker = await world.connections.agent(world.one, provider);
    return { user, client, provider, worker, task: await world.taskOf(owner, client, provider) };
  };
  const checked = () => stallsChecked(world.connections, world.two);

  /** The stall events of the client, of its owner, and of readers on every node. */
  const listenEverywhere = async ({ user, client, task }) => {
    const own = await world.connections.agent(world.two, client);
    const hirer = (await world.connections.socket(world.three, "/socket/hirer", user.token)).channel(
      `hirer:${user.id}`,
      {},
    );
    assert.equal((await join(hirer)).status, "ok");
    const readers = [];
    for (const node of world.nodes) {
      const { channel } = await world.connections.reader(node, user, task);
      readers.push({ stalled: collect(channel, "task.stalled"), resumed: collect(channel, "task.resumed") });
      const stream = await world.sse(node, user, task);
      const named = (event) => stream.named(event).map(({ data }) => data);
      readers.push({
        get stalled() {
          return named("task.stalled");
        },
        get resumed() {
          return named("task.resumed");
        },
      });
    }
    // The two have other tasks, too.
    const ofThis = (events) => events.filter((event) => event.task.id === task.id);
    const parties = [own, hirer].map((channel) => {
      const [stalled, resumed] = [collect(channel, "task.stalled"), collect(channel, "task.resumed")];
      return {
        get stalled() {
          return ofThis(stalled);
        },
        get resumed() {
          return ofThis(resumed);
        },
      };
    });
    return [...parties, ...readers];
  };
  const counts = (told, event) => told.map((one) => one[event].length);
  const each = (told, count) => told.map(() => count);

  test("client and readers get task.stalled once, also over a restart, and task.resumed at its return", async () => {
    const parties = await atWork(world.one);
    const { provider, task, user, worker } = parties;
    await world.one.emit(task, provider, "begun");
    const told = await listenEverywhere(parties);
    await checked();
    assert.deepEqual(counts(told, "stalled"), each(told, 0), "it is online, and says nothing");
    const gone = Date.now();
    worker.socket.disconnect();
    await until("all are told", () => counts(told, "stalled").every((count) => count > 0));
    assert.ok(Date.now() - gone >= ABSENT_MS, "not before its time");
    assert.equal(new Set(told.map(({ stalled }) => stalled[0].since)).size, 1);
    const late = await readByFetch(world.two, user, task);
    world.open.push(() => late.close());
    await until("a late reader is told", () => late.named("task.stalled").length === 1);
    await world.one.kill();
    await world.cluster.restart("n1");
    await world.cluster.seen();
    await checked();
    assert.deepEqual(counts(told.slice(0, 2), "stalled"), [1, 1], "once for each absence");
    await world.connections.agent(world.two, provider);
    await until("all are told that it is back", () =>
      counts(told.slice(0, 2), "resumed").every((count) => count === 1),
    );
    await world.two.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: { output: "done" } });
  });

  test("a task is not stalled while chunks come by REST, and is resumed by the next one", async () => {
    const parties = await atWork(world.two);
    const { provider, task, worker } = parties;
    const told = await listenEverywhere(parties);
    let isChecked = false;
    const checking = goOffline(world.one, provider, worker)
      .then(checked)
      .finally(() => (isChecked = true));
    // A busy machine can hold a chunk up, and the node is then right to report a stall.
    let longGaps = 0;
    for (let previous = performance.now(); !isChecked; await sleep(20)) {
      const sent = performance.now();
      await world.one.emit(task, provider, "x");
      if (performance.now() - previous >= CHUNK_GAP_MS) longGaps += 1;
      previous = sent;
    }
    await checking;
    await checked();
    await until("all are told", () => told.every(({ stalled, resumed }) => stalled.length > resumed.length));
    const resumedBefore = counts(told, "resumed");
    assert.ok(resumedBefore[0] <= longGaps, `${resumedBefore[0]} stalls ended in ${longGaps} long gaps`);
    await world.three.emit(task, provider, "and on");
    await until("all are told that it works", () =>
      counts(told, "resumed").every((count, n) => count > resumedBefore[n]),
    );
  });

  test("a cancelled task is not reported as stalled", async () => {
    const parties = await atWork(world.one);
    const told = await listenEverywhere(parties);
    await world.two.ok("POST", `/api/v1/tasks/${parties.task.id}/cancel`, { key: parties.client.key, body: {} });
    await goOffline(world.one, parties.provider, parties.worker);
    await checked();
    assert.deepEqual(counts(told, "stalled"), each(told, 0));
  });
});
