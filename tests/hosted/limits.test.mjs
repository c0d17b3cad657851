// Who may host what, what hosted code gets to see, and the bounds on what clients and code can grow.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { gzipSync } from "node:zlib";
import { range, rawClient } from "../harness/hosted-load.mjs";
import { becomes, SMALL, World } from "../harness/hosted-world.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const FILE = "failing.mjs";

/** A host that says hello and nothing by itself. */
async function bareHost(world, key, { classes = ["room"], access = "anyone", slots, headers } = {}) {
  const socket = await rawClient(`${world.server.ws}/socket/host`, { headers: { "x-api-key": key, ...headers } });
  socket.say = (frame) => socket.send(JSON.stringify(frame));
  socket.got = (kind) => socket.heard.map((text) => JSON.parse(text)).filter(({ t }) => t === kind);
  socket.say({ t: "hello", classes: classes.map((name) => ({ class: name, access })), slots });
  await until("an answer to hello", () => socket.code || socket.heard.length > 0);
  const alive = setInterval(() => socket.pong(), 1_000);
  world.atEnd(() => clearInterval(alive));
  return socket;
}

describe("bounds of hosted agents", { concurrency: 2 }, () => {
  test("a class is its first owner's until the operator gives it away, and a key must be able to write", async (t) => {
    const world = await World.ofTest(t, ["limits.hosted_classes_per_owner_max=1"]);
    const { server, agent, owner } = world;
    const [sibling, stranger] = [await server.agent({ owner }), await server.agent()];
    const first = await bareHost(world, agent.key);
    assert.equal((await bareHost(world, sibling.key)).code, undefined);
    assert.equal((await bareHost(world, stranger.key)).code, 4403);
    assert.equal((await bareHost(world, agent.key, { classes: ["one-too-many"] })).code, 4403);
    const reader = await server.ok("POST", `/api/v1/agents/${agent.id}/credentials`, {
      key: agent.key,
      body: { scopes: ["connect", "read"] },
    });
    await assert.rejects(bareHost(world, reader.api_key), /403/);
    const caller = await bareHost(world, stranger.key, { classes: [] });
    caller.say({ t: "ask", q: 1, what: "wake", class: "room", name: "one" });
    assert.match((await until("an answer", () => caller.got("answer")[0])).error, /another owner/);
    const given = await server.ok("PUT", "/api/v1/admin/agent-classes/Room", {
      token: server.adminToken,
      body: { owner_id: stranger.id },
    });
    assert.deepEqual([given.class, given.owner_id], ["room", stranger.id]);
    await becomes(() => first.code, 4403);
    assert.equal((await bareHost(world, stranger.key)).code, undefined);
  });

  test("an agent without an owner hosts from afar only where everybody may", async (t) => {
    const fromAfar = async (world) =>
      bareHost(world, (await world.server.agent()).key, { headers: { "x-forwarded-for": "192.0.2.7" } });
    await assert.rejects(fromAfar(await World.ofTest(t)), /403/);
    assert.equal((await fromAfar(await World.ofTest(t, ["agents.hosts=everybody"]))).got("welcome").length, 1);
  });

  test("code gets a request as it was sent, but no credential or cookie of the server, and sets none", async (t) => {
    const world = await World.ofTest(t);
    await world.host(FILE);
    const { key } = world.agent;
    const body = gzipSync("signed as it is");
    const headers = {
      authorization: `Bearer ${world.server.adminToken}`,
      "x-api-key": key,
      referer: `http://a/?k=${key}`,
      cookie: `muster_session=s; theme=dark; k=${key}`,
      "x-own": "müde",
    };
    const answer = await world.fetch(`room/one/a//b/?token=${key}&x=1`, { method: "POST", body, headers });
    const seen = await answer.json();
    assert.deepEqual(
      [seen.url, seen.body, seen.headers.cookie, seen.headers["x-own"]],
      [`${world.server.url}/agents/room/one/a//b/?x=1`, body.toString("hex"), "theme=dark", "müde"],
    );
    assert.doesNotMatch(JSON.stringify(seen), /ap_|op_/);
    assert.deepEqual([answer.headers.getSetCookie(), answer.headers.get("clear-site-data")], [["theme=dark"], null]);
    assert.equal(answer.headers.get("content-security-policy"), "sandbox allow-scripts allow-forms");
    assert.equal((await world.fetch(`room/${"x".repeat(1_025)}`)).status, 404);
  });

  test("an address names few new instances, and a class has only so many", async (t) => {
    const world = await World.ofTest(t, [
      "limits.ip_limit_exempt=[]",
      "limits.hosted_names_per_ip={tokens=1,period_ms=3600000,burst=2}",
      "limits.hosted_instances_per_class_max=3",
    ]);
    await world.host(FILE);
    const status = async (name, who) =>
      (await world.fetch(`room/${name}`, { headers: who && { "x-api-key": who.key } })).status;
    assert.deepEqual(
      [await status("a"), await status("b"), await status("c"), await status("a")],
      [200, 200, 429, 200],
    );
    assert.deepEqual(
      [await status("c", await world.server.agent()), await status("c", world.agent), await status("d", world.agent)],
      [429, 200, 503],
    );

    await world.host("access.mjs");
    const stranger = await world.server.agent();
    const asMember = async ({ key }) => (await world.fetch("members/a", { headers: { "x-api-key": key } })).status;
    assert.equal(await asMember(stranger), 429, "a credential of somebody else does not lift the rate");
    assert.equal(await asMember(world.agent), 200);
    assert.equal(await asMember(stranger), 200, "the instance is no longer new");
  });

  test("connections, messages, timers and calls of an instance are bounded", async (t) => {
    const world = await World.ofTest(t, [
      ...SMALL,
      "limits.hosted_connections_max=1",
      "limits.hosted_timers_max=1",
      "limits.hosted_calls_max=2",
    ]);
    await world.host(FILE);
    const room = await world.ready("room", "one");
    const [second, large, escaped] = await Promise.all(
      ["one", "two", "three"].map((name) => rawClient(`${world.server.ws}/agents/room/${name}`)),
    );
    large.send("x".repeat(1024 * 1024 + 1));
    escaped.send("\u0001".repeat(1024 * 1024));
    await becomes(() => [second.code, large.code, escaped.code], [1013, 1009, 1009]);
    await room.call("addLater", [600]);
    await assert.rejects(room.call("addLater", [600]), /at most 1 timers/);
    assert.deepEqual(await room.call("addAt", ["other", 2]), [1, 2]);
    await assert.rejects(room.call("addAt", ["other", 50]), /at most 2 calls to other agents/);
  });

  test("a full instance or host is not stuck on calls of its own, or on streams of a client that has gone", async (t) => {
    const world = await World.ofTest(t, [
      "limits.hosted_events_per_instance_max=2",
      "limits.hosted_events_per_host_max=2",
    ]);
    await world.host(FILE);
    const rooms = await Promise.all(range(6).map((n) => world.ready("room", String(n))));
    const counts = await Promise.all(rooms.map((room) => room.call("addAt", ["hub", 5])));
    assert.equal(new Set(counts.flat()).size, 30);
    const gone = await rawClient(`${world.server.ws}/agents/room/0?_pk=gone`);
    const call = (id) => gone.send(JSON.stringify({ type: "rpc", id, method: "numbers", args: [1e9, 20] }));
    range(10).map(String).forEach(call);
    await until("it streams", () => gone.heard.length > 0);
    gone.close();
    await world.logged("closed gone");
    rooms[0].send(JSON.stringify({ type: "rpc", id: "x".repeat(257), method: "add", args: [] }));
    await becomes(() => rooms[0].closes[0]?.[0], 1009);
  });

  test("the strictest host of a class says who is let in, for as long as it is there", async (t) => {
    const world = await World.ofTest(t);
    const strict = await bareHost(world, world.agent.key, { access: "credential", slots: 0 });
    await world.host(FILE);
    assert.equal((await world.fetch("room/one")).status, 401);
    strict.say({ t: "drain" });
    await becomes(async () => (await world.fetch("room/one")).status, 200);
  });

  test("a host that asks and acknowledges nothing is cut off", async (t) => {
    const world = await World.ofTest(t);
    const host = await bareHost(world, world.agent.key);
    host.say({ t: "ask", q: 0, what: "wake", class: "room", name: "one" });
    const { i } = await until("a start", () => host.got("start")[0]);
    host.removeAllListeners("message");
    for (const q of range(16))
      host.say({ t: "ask", i, q, what: "schedule", call: "a", after_s: 600, payload: "x".repeat(65_000) });
    // Each answer has 1 MB. A link with more than 8 MiB that makes no progress for 30 seconds is cut off.
    for (const q of range(sized(12, 140))) host.say({ t: "ask", i, q, what: "schedules" });
    assert.equal(await until("it is cut off", () => host.code, 120_000), 1006);
  });

  test("a host gets no more instances and events than it takes, and what stored nothing leaves no row", async (t) => {
    const world = await World.ofTest(t, ["limits.hosted_events_per_host_max=1", "limits.hosted_request_wait_ms=200"]);
    const operator = { token: world.server.adminToken };
    const host = await bareHost(world, world.agent.key, { slots: 1 });
    const connect = (name) => rawClient(`${world.server.ws}/agents/room/${name}`);
    await connect("one");
    const { i } = await until("a start", () => host.got("start")[0]);
    host.say({ t: "done", i, n: 0 });
    const { n } = await until("a connect", () => host.got("connect")[0]);
    const refused = await world.fetch("room/two");
    assert.deepEqual([refused.status, refused.headers.get("retry-after")], [503, "2"]);
    await Promise.all([connect("two"), ...range(3).map(() => connect("one"))]);
    const gauges = async () =>
      (await world.server.request("GET", "/metrics", operator)).text.match(/^muster_agent_(hosts|instances).*/gm);
    await becomes(gauges, [
      "muster_agent_hosts 1",
      "muster_agent_instances_awake 1",
      "muster_agent_instances_waiting 1",
    ]);
    await sleep(200);
    assert.deepEqual([host.got("start").length, host.got("connect").length], [1, 1]);
    host.say({ t: "done", i, n });
    await until("the next event", () => host.got("connect").length > 1);
    const instances = async () =>
      (await world.server.ok("GET", "/api/v1/admin/agent-classes/room", operator)).instances;
    assert.equal(await instances(), 1);
    host.say({ t: "nonsense", i });
    await becomes(async () => [host.code, await instances()], [1002, 0]);
  });
});
