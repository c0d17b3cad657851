// Subscribers without the `presence` action, whom a lone node does not track until somebody can see them.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { App, ids, onApp } from "../harness/realtime.mjs";
import { until } from "../harness/server.mjs";

/** The audience subscribes at `near`; the backend and the peer that sees them use `far`. */
async function audienceIsSeen(t, app, near, far) {
  const connect = async (name, claims, at) => {
    const peer = await app.peer(name, claims, { at });
    t.after(() => peer.close());
    return peer;
  };
  const listen = async (name, peerMetadata) => {
    const peer = await connect(name, { permissions: ["subscribe"], peerMetadata }, near);
    assert.equal((await peer.ask({ type: "subscribe", channel: "news" })).type, "ack");
    return peer;
  };
  const listed = async () => (await app.call("GET", "/channels/news/peers", undefined, { at: far })).body.peers;

  const [gone, , older, plain, newer] = [
    await listen("gone"),
    await listen("stays"),
    await listen("twice", { tab: 1 }),
    await listen("plain"),
    await listen("twice", { tab: 2 }),
  ];
  // The room's list gives the first place to the last that came, which puts the newer tab before the older.
  await gone.close();
  await until("it has left", async () => !ids(await listed()).includes("gone"));
  const audience = [{ peerId: "plain" }, { peerId: "stays" }, { peerId: "twice", metadata: { tab: 2 } }];
  assert.deepEqual(await listed(), audience);
  assert.equal((await app.call("POST", "/channels/news/publish", { data: 1 }, { at: far })).body.delivered, 4);
  assert.equal((await newer.next("message")).data, 1);

  const host = await connect("host", {}, far);
  assert.deepEqual((await host.join("news")).joined, audience);
  await listen("late");
  assert.deepEqual((await host.next("presence")).joined, [{ peerId: "late" }]);
  await plain.close();
  assert.deepEqual((await host.next("presence")).left, [{ peerId: "plain" }]);

  // The peer reconnects at the watcher's node, while its earlier connections linger.
  const newest = await connect("twice", { permissions: ["subscribe"], peerMetadata: { tab: 3 } }, far);
  await newest.ask({ type: "subscribe", channel: "news" });
  assert.deepEqual((await host.next("presence")).joined, [{ peerId: "twice", metadata: { tab: 3 } }]);
  const atNear = await app.call("GET", "/channels/news/peers", undefined, { at: near });
  assert.deepEqual(atNear.body.peers.at(-1), { peerId: "twice", metadata: { tab: 3 } });
  await older.close();
  await newest.close();
  assert.deepEqual((await host.next("presence")).joined, [{ peerId: "twice", metadata: { tab: 2 } }]);
  assert.deepEqual(newer.frames, []);
}

describe("an audience without presence, on one node", () => {
  const world = onApp();
  test("is listed, counted, and shown to later subscribers", (t) =>
    audienceIsSeen(t, world.app, world.server, world.server));
});

describe("an audience without presence, on a cluster", () => {
  const world = onCluster();
  test("is listed, counted, and shown to later subscribers at another node", async (t) =>
    audienceIsSeen(t, await App.make(world.one), world.one, world.two));
});
