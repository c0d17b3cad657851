// The official client of the realtime channels, as it is published: what its users do, and what it needs of a server.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, test } from "node:test";
import { MeteredPeer, SignallingClient } from "@metered-ca/realtime";
import { App } from "../harness/realtime.mjs";
import { NoMedia, sockets } from "./lib/realtime-sdk.mjs";
import { Server, sleep, until } from "../harness/server.mjs";

describe("npm @metered-ca/realtime 1.2.0", () => {
  let server;
  let app;
  const open = [];
  before(async () => {
    server = await Server.start({ set: ["drills.enabled=true"] });
    app = await App.make(server);
  });
  afterEach(async () => {
    for (const client of open.splice(0)) await client.close();
  });
  after(() => server.end());

  const options = (name, claims) => ({ url: server.ws, tokenProvider: async () => app.token(name, claims) });
  const client = async (name, claims, more = {}) => {
    const made = new SignallingClient({ ...options(name, claims), ...more });
    open.push(made);
    await made.connect();
    return made;
  };
  const peer = (name, claims) => {
    const made = new MeteredPeer({ ...options(name, claims), rtcPeerConnectionFactory: () => new NoMedia() });
    made.names = () => [...made.peers.keys()].sort();
    open.push(made);
    return made;
  };

  test("it subscribes, publishes, sends and is told of its mistakes", async () => {
    const [a, b] = [await client("a", { peerMetadata: { n: 1 } }), await client("b")];
    const heard = [];
    for (const event of ["message", "direct", "presence"]) b.on(event, (payload) => heard.push([event, payload]));
    await a.subscribe("room/1");
    await b.subscribe("room/1", { includeSenderMetadata: true });
    await a.publish("room/1", { text: "é" });
    await a.send("b", null);
    await until("all of it", () => heard.length === 3);
    assert.deepEqual(heard, [
      ["presence", { channel: "room/1", joined: [{ peerId: "a", metadata: { n: 1 } }], left: [] }],
      ["message", { channel: "room/1", from: "a", fromMetadata: { n: 1 }, data: { text: "é" } }],
      ["direct", { from: "a", fromMetadata: { n: 1 }, data: null }],
    ]);
    await assert.rejects(a.send("nobody", 1), { name: "peer_not_found" });
    await assert.rejects(a.subscribe("_system/x"), { name: "channel_reserved" });
    await a.publish("room/1", "é".repeat(32_767));
  });

  test("a publishable key connects, and a refused first connection is an error", async () => {
    const key = await app.makeKey({
      type: "publishable",
      channel_patterns: ["**"],
      actions: ["publish", "subscribe", "presence"],
    });
    const page = new SignallingClient({ url: server.ws, apiKey: key.id });
    open.push(page);
    await page.connect();
    await page.subscribe("lobby");
    const refused = new SignallingClient({ url: server.ws, apiKey: "pk_live_00000000000000000000000000000000" });
    await assert.rejects(refused.connect(), { closeCode: 4001 });
  });

  test("peers of a room know each other from the first moment, however busy they are", async () => {
    const first = peer("p-0", { peerMetadata: { name: "zero" } });
    await first.join("busy");
    assert.deepEqual(first.names(), []);
    const greeted = [];
    for (let n = 1; n < 8; n += 1) {
      const next = peer(`p-${n}`);
      // Whoever is told of a newcomer writes to it at once, and it answers.
      next.on("data", ({ senderPeerId, data }) => greeted.push([next.localPeerId, senderPeerId, data]));
      if (n === 1) first.on("peer-joined", ({ peer: other }) => other.send("welcome"));
      const joining = next.join("busy");
      // What has come is read all at once.
      for (let turn = 0; turn < 10; turn += 1) {
        const end = performance.now() + 15;
        while (performance.now() < end);
        await new Promise((resolve) => setImmediate(resolve));
      }
      await joining;
      await until(`p-${n} knows the others, not only ${next.names()}`, () => next.peers.size === n);
      await next.sendTo("p-0", "hello");
    }
    assert.deepEqual(
      first.names(),
      [1, 2, 3, 4, 5, 6, 7].map((n) => `p-${n}`),
    );
    assert.deepEqual(first.peers.get("p-1").metadata, undefined);
    await until("all are greeted", () => greeted.length === 7);
    assert.deepEqual(
      greeted.map(([, from, data]) => [from, data]),
      Array.from({ length: 7 }, () => ["p-0", "welcome"]),
    );
  });

  test("after a reconnect a room has its current peers", async () => {
    const [stays, leaves] = [peer("stays"), peer("leaves")];
    await stays.join("drops");
    await leaves.join("drops");
    const watcher = peer("watcher");
    const told = [];
    watcher.on("peer-left", ({ peer: other }) => told.push(`-${other.id}`));
    watcher.on("peer-joined", ({ peer: other }) => told.push(`+${other.id}`));
    watcher.on("state-change", ({ to }) => told.push(to));
    await watcher.join("drops");
    const socket = sockets.at(-1);
    await until("both are known", () => watcher.peers.size === 2);
    told.length = 0;
    socket.terminate();
    await leaves.close();
    const late = peer("late");
    await late.join("drops");
    await until(
      `the room is whole again: ${told}`,
      () => watcher.state === "joined" && watcher.names().join() === "late,stays",
    );
    assert.ok(told.includes("-leaves") && told.includes("+late") && !told.includes("-stays"), told.join());
  });

  test("the client replaces an expired token, and is subscribed again", async () => {
    const states = [];
    let tokens = 0;
    const exp = Math.floor(Date.now() / 1_000) + 60;
    const provider = async () => app.token("short", (tokens += 1) === 1 ? { exp } : {});
    const short = new SignallingClient({ url: server.ws, tokenProvider: provider });
    open.push(short);
    short.on("disconnected", ({ code, willReconnect }) => states.push([code, willReconnect]));
    await short.connect();
    await short.subscribe("renewed");
    // Not past the expiry: the node closes shortly before it.
    await server.advanceClock(exp * 1_000 - 2_000 - Date.now());
    await until("it is back", () => tokens === 2 && short.state === "connected");
    assert.deepEqual(states, [[4002, true]]);
    const other = await client("other");
    let heard = null;
    short.on("message", (message) => (heard = message.data));
    await until(
      "it gets what is published again",
      async () => (await other.publish("renewed", 7), await sleep(20), heard === 7),
    );
  });

  test("a peer that the app has disconnected does not reconnect", async () => {
    const gone = await client("gone");
    const end = new Promise((resolve) => gone.on("disconnected", resolve));
    await app.call("DELETE", "/peers/gone");
    assert.deepEqual(await end.then(({ code, willReconnect }) => [code, willReconnect]), [4020, false]);
  });
});
