// The database settles who belongs to a cluster: a node that cannot work is not ready and owns nothing, a dead node is
// forgotten, and a node on another database stays outside.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { FIXED_OWNERS, onCluster } from "../harness/cluster.mjs";
import { tryRest } from "../harness/producers.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { until } from "../harness/server.mjs";

const SETTLED_MS = 60_000;

const world = onCluster({ balancer: false, set: [FIXED_OWNERS] });

/** Returns the status of the readiness probe that the supplied manifests use, or null if the node does not listen yet. */
const probe = async (node) => (await node.request("GET", "/ready?unready=404").catch(() => null))?.status ?? null;

const untilProbe = (node, status) =>
  until(`the probe of ${node.name} gets ${status}`, async () => (await probe(node)) === status, SETTLED_MS, 500);

/** Starts a node again with further settings, and does not wait for it. The next test gets the usual node back. */
async function relaunch(node, settings) {
  await node.stop();
  node.extraSettings = settings;
  node.launch();
  node.extraSettings = [];
  world.open.push(() => node.kill());
}

/** Waits until a chunk that is sent to this node is stored, and returns the chunk's sequence number. */
async function store(node, { provider, task }, content) {
  const send = async () => (await tryRest(node, provider, task, { content, idempotency_key: content })).seq;
  return until(`${node.name} stores a chunk`, send, SETTLED_MS);
}

describe("membership", () => {
  test("a node that alone loses the database is not ready, and gives up its streams and clients", async () => {
    const url = new URL(world.cluster.postgres.url);
    const proxy = await Proxy.before({ port: Number(url.port) });
    url.port = new URL(proxy.url).port;
    await relaunch(world.three, [`store.url=${url}`]);
    world.open.push(() => proxy.end());
    await world.three.ready();
    await world.cluster.seen();
    const parties = await world.cast(world.three);
    assert.equal(await store(world.one, parties, "before"), 1);
    const socket = await world.connections.socket(world.three, "/socket", parties.client.key);
    const closeCodes = [];
    socket.onClose(({ code }) => closeCodes.push(code));

    proxy.passes = () => false;
    await untilProbe(world.three, 404);
    assert.equal(await store(world.one, parties, "during"), 2);
    assert.deepEqual([await probe(world.one), await probe(world.two)], [200, 200]);
    assert.deepEqual(
      (await world.one.view()).nodes.map((node) => [node.state, node.can_work]),
      [
        ["up", true],
        ["up", true],
        ["up", false],
      ],
    );
    await until("the socket is closed", () => closeCodes.includes(1012), SETTLED_MS);

    proxy.passes = () => true;
    proxy.cut();
    await untilProbe(world.three, 200);
    assert.equal(await store(world.three, parties, "after"), 3);
  });

  test("a new node that cannot link is not ready, and reports isolation", async () => {
    await relaunch(world.three, ["cluster.name=misspelt"]);
    await untilProbe(world.three, 404);

    const reason = async () => (await world.three.request("GET", "/ready")).text;
    await until("the node knows why", async () => /cannot link/.test(await reason()), SETTLED_MS, 500);
    assert.equal((await world.three.view()).isolated, true);
    assert.equal((await world.one.view()).isolated, false);
    assert.deepEqual([await probe(world.one), await probe(world.two)], [200, 200]);

    const { body } = await world.three.request("GET", "/api/v1/admin/connections", { token: world.three.adminToken });
    assert.equal(body.meta.pagination.omits_nodes, true);
  });

  test("a node on another database is refused, although its name and certificate are right", async () => {
    await relaunch(world.three, ["store.schema=elsewhere"]);
    await world.three.ready();
    const refusals = /^muster_cluster_connections_total\{outcome="refused"\} [1-9]/m;
    const hasRefused = async () => refusals.test((await world.three.request("GET", "/metrics")).text);
    await until("the node has refused a link", hasRefused, SETTLED_MS, 500);

    assert.deepEqual(await world.three.membersUp(), [world.three.name]);
    assert.deepEqual(await world.one.membersUp(), [world.one.name, world.two.name]);
  });

  test("the last node of a cluster that is scaled down takes over from a node that was killed", async () => {
    const parties = await world.cast(world.three);
    assert.equal(await store(world.one, parties, "before"), 1);
    await world.three.kill();
    await world.two.stop();

    assert.equal(await store(world.one, parties, "after"), 2);
    // If the node already owned the stream, it stores the chunk before it knows that the other node is dead.
    await until("the node is not isolated", async () => !(await world.one.view()).isolated, SETTLED_MS);
    await untilProbe(world.one, 200);
  });
});
