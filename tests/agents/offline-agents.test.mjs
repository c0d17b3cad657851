// Agents that are gone: for a moment, which nobody need notice, and for long, which whoever waits for them is told.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, test } from "node:test";
import { FIXED_OWNERS, onCluster } from "../harness/cluster.mjs";
import { collect, join } from "../harness/phoenix.mjs";
import { cast, leniently, Server, sleep, until } from "../harness/server.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";
import { took } from "../harness/time.mjs";

const RETURN_MS = 4_000;
const ABSENT_MS = 5_000;

describe("an agent that is away for a moment", () => {
  const connections = new Connections();
  let server;
  let client;
  before(async () => {
    server = await Server.start({ set: [...ROOMY, `limits.agent_return_ms=${RETURN_MS}`] });
    client = await server.agent({ owner: await server.user("Hirer"), name: "Client" });
  });
  afterEach(() => connections.close());
  after(() => server.end());

  const hire = (agent) =>
    server.ok("POST", `/api/v1/agents/${agent.id}/hire`, { key: client.key, body: { input: { n: 1 } } });

  test("is hired when it is back; one that stays away is not, and one that never came is refused at once", async () => {
    const agent = await server.agent({ name: "Mobile" });
    const channel = await connections.agent(server, agent);
    const created = collect(channel, "hiring.created");
    // Its network changes: the connection breaks, and its client comes back after a second.
    const { socket } = channel;
    socket.reconnectTimer.timerCalc = () => 1_000;
    socket.conn.terminate();
    await until("it is gone", () => !socket.isConnected());
    const [ms, hired] = await took(() => hire(agent));
    assert.equal(hired.hiring.status, "queued", JSON.stringify(hired));
    assert.ok(ms > 300, `it was waited for, not ${ms} ms`);
    await until("it has heard", () => created.length === 1);
    socket.disconnect();
    await until("it is gone", () => !socket.isConnected());
    const [failedAfter, late] = await took(() => hire(agent));
    assert.equal(late.hiring.status, "failed");
    assert.ok(failedAfter > RETURN_MS / 2 && failedAfter < leniently(RETURN_MS), `${failedAfter} ms`);
    const never = await server.agent({ name: "Never there" });
    const [atOnce, refused] = await took(() => hire(never));
    assert.equal(refused.hiring.status, "failed");
    assert.ok(atOnce < RETURN_MS / 2, `${atOnce} ms`);
  });

  test("a node that is killed and starts again waits for the agents it had", async () => {
    const agent = await server.agent({ name: "Loyal" });
    const channel = await connections.agent(server, agent, { reconnectAfterMs: () => 500 });
    await server.kill();
    await server.startAgain();
    const hired = await hire(agent);
    assert.equal(hired.hiring.status, "queued", JSON.stringify(hired));
    assert.notEqual(channel.state, "closed");
  });
});

describe("a provider that never came", () => {
  const connections = new Connections();
  let server;
  before(async () => (server = await Server.start({ set: [...ROOMY, "limits.provider_absent_ms=1000"] })));
  after(async () => {
    connections.close();
    await server.end();
  });

  test("its client and that one's owner are told of the task as it is theirs", async () => {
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
    await sleep(1_000);
    assert.deepEqual(
      stalled.map(({ task }) => task.id),
      [plain.id],
    );
  });

  test("a provider that is on the task's channel is not gone, however long it says nothing", async () => {
    const [client, provider] = [await server.agent({ name: "Client" }), await server.agent({ name: "Thinker" })];
    const task = await server.task(client, provider);
    const socket = await connections.socket(server, "/socket", provider.key);
    const work = socket.channel(`task:${task.id}`, {});
    assert.equal((await join(work)).status, "ok");
    const asker = await connections.agent(server, client);
    const [stalled, resumed] = [collect(asker, "task.stalled"), collect(asker, "task.resumed")];
    await sleep(2_500);
    assert.equal(stalled.length, 0);
    socket.disconnect();
    await until("it is gone", () => stalled.length === 1);
    assert.equal(
      (await join((await connections.socket(server, "/socket", provider.key)).channel(`task:${task.id}`, {}))).status,
      "ok",
    );
    await until("it is back", () => resumed.length === 1);
    assert.equal(stalled.length, 1);
  });
});

describe("a provider that is gone for long", () => {
  const world = onCluster({
    balancer: false,
    set: [FIXED_OWNERS, `limits.provider_absent_ms=${ABSENT_MS}`, "limits.agent_return_ms=500"],
  });

  /** All that is told of an absence, wherever. */
  const listen = async ({ user, client, task }) => {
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

  test("its task stands still: client and readers are told once, also after a restart, and when it is back", {
    timeout: 240_000,
  }, async () => {
    const parties = await world.cast(world.one);
    const { provider, task, user } = parties;
    const worker = await world.connections.agent(world.one, provider);
    await world.one.emit(task, provider, "begun");
    const told = await listen(parties);
    await sleep(2 * ABSENT_MS);
    assert.deepEqual(counts(told, "stalled"), each(told, 0), "it is there, and says nothing");
    const gone = Date.now();
    worker.socket.disconnect();
    await until("all are told", () => counts(told, "stalled").every((count) => count > 0));
    assert.ok(Date.now() - gone >= ABSENT_MS, "not before its time");
    for (const {
      stalled: [{ since }],
    } of told)
      assert.ok(Math.abs(Date.parse(since) - gone) < 2_000, since);
    // Who comes later is told, too.
    const late = await readByFetch(world.two, user, task);
    world.open.push(() => late.close());
    await until("a late reader is told", () => late.named("task.stalled").length === 1);
    await world.one.kill();
    await world.cluster.restart("n1");
    await world.cluster.seen();
    await sleep(3 * ABSENT_MS);
    assert.deepEqual(counts(told.slice(0, 2), "stalled"), [1, 1], "once for each absence");
    await world.connections.agent(world.two, provider);
    await until("all are told that it is back", () =>
      counts(told.slice(0, 2), "resumed").every((count) => count === 1),
    );
    await world.two.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: { output: "done" } });
  });

  test("one that works over REST alone is not gone", { timeout: 120_000 }, async () => {
    const parties = await world.cast(world.two);
    const told = await listen(parties);
    for (const end = Date.now() + 3 * ABSENT_MS; Date.now() < end; await sleep(100))
      await world.one.emit(parties.task, parties.provider, "x");
    assert.deepEqual(counts(told, "stalled"), each(told, 0));
    await until("it has stopped, and all are told", () => counts(told, "stalled").every((count) => count === 1));
    await world.three.emit(parties.task, parties.provider, "and on");
    await until("it works on, and all are told", () => counts(told, "resumed").every((count) => count === 1));
  });

  test("what has ended stands still no more", async () => {
    const parties = await cast(world.one);
    const told = await listen(parties);
    await world.two.ok("POST", `/api/v1/tasks/${parties.task.id}/cancel`, { key: parties.client.key, body: {} });
    await sleep(3 * ABSENT_MS);
    assert.deepEqual(counts(told, "stalled"), each(told, 0));
  });
});
