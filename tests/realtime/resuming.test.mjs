// A subscription at /v1 continues on a new connection, from what its client has confirmed.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import { SignallingClient } from "@metered-ca/realtime";
import { onCluster } from "../harness/cluster.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import "./lib/realtime-sdk.mjs";
import { App, Peer } from "../harness/realtime.mjs";
import { Server, sleep, until } from "../harness/server.mjs";
import { query } from "../harness/stored.mjs";
import { HOUR_MS } from "../harness/time.mjs";

const LIFETIME_MS = 60_000;
/** The last of a token's life passes in real time, so that the node closes shortly before the expiry, as it would. */
const LAST_MS = 3_000;
const heard = (peer) => peer.frames.filter(({ type }) => type === "message").map(({ data }) => data);

describe("subscriptions across a close", () => {
  const world = onCluster({ balancer: false, set: ["drills.enabled=true"] });
  let aheadMs = 0;
  /** Gives the `claims` of a token, and `expire`, which moves the cluster's clock close to their end. */
  const expiring = () => {
    const exp = Math.floor((Date.now() + aheadMs + LIFETIME_MS) / 1_000);
    const expire = async () => {
      const stepMs = Math.max(0, exp * 1_000 - LAST_MS - Date.now() - aheadMs);
      aheadMs += stepMs;
      await Promise.all(world.nodes.map((node) => node.advanceClock(stepMs)));
      // Each node compares its clock again, now that all have moved.
      await Promise.all(world.nodes.map((node) => node.advanceClock(0)));
    };
    return { claims: { exp }, expire };
  };
  let app;
  before(async () => {
    app = await App.make(world.one);
    await app.namespace("runs/", { history_messages: 1_000 });
  });
  const publish = (channel, data) => app.call("POST", `/channels/${channel}/publish`, { data });
  const subscribed = async (node, name, request, claims) => {
    const peer = await app.peer(name, claims, { at: node });
    world.open.push(() => peer.close());
    assert.equal((await peer.ask({ type: "subscribe", ...request })).type, "ack");
    return peer;
  };
  /** Makes a peer read nothing more, and so answer no ping. Its connection stays open. */
  const loseNetwork = async (peer) => {
    await peer.drained();
    peer.socket.pause();
    peer.close = () => peer.socket.terminate();
  };

  /** Waits for the stored position of an open subscription. No other row is kept for this long. */
  const checkpointAt = (seq) => {
    const endsAfter = Date.now() + aheadMs + 23 * HOUR_MS + 60_000;
    const stored = `SELECT 'found' FROM app_positions WHERE seq = ${seq} AND ends_at > ${endsAfter}`;
    return until("the position is stored", async () =>
      JSON.stringify(await world.cluster.postgres.query(stored)).includes("found"),
    );
  };

  test("the official client gets each message once across its token's expiry, in every form of the name", async () => {
    const got = { "runs/1": [], "runs/1?since=0": [], "runs/1?last=1": [] };
    const { claims, expire } = expiring();
    let renewed = 0;
    for (const name of Object.keys(got)) {
      let tokens = 0;
      const tokenProvider = async () => app.token(name, tokens++ === 0 ? claims : ((renewed += 1), {}));
      const client = new SignallingClient({ url: world.two.ws, tokenProvider });
      world.open.push(() => client.close());
      client.on("message", ({ data }) => got[name].push(data));
      await client.connect();
      await client.subscribe(name);
    }
    let sent = 0;
    while (sent < 5) await publish("runs/1", sent++);
    await expire();
    for (let more = 20; more > 0; more -= renewed >= 3 ? 1 : 0) await publish("runs/1", sent++).then(() => sleep(30));
    for (const name of Object.keys(got)) await becomes(() => got[name], range(sent));
  });

  test("after a drain a peer continues on another node, once; other subscriptions start as they say", async () => {
    const request = { channel: "runs/2?last=2" };
    for (const n of range(5)) await publish("runs/2", n);
    const first = await subscribed(world.three, "reader", request);
    await becomes(() => heard(first), [3, 4]);
    await world.three.stop();
    for (const n of [5, 6, 7]) await publish("runs/2", n);
    const [other, otherwise] = [
      await subscribed(world.two, "other", request),
      await subscribed(world.two, "reader", { channel: "runs/2?last=1" }),
    ];
    const [back, reloaded] = [
      await subscribed(world.two, "reader", request),
      await subscribed(world.one, "reader", request),
    ];
    await becomes(() => [other, otherwise, back, reloaded].map(heard), [[6, 7], [7], [5, 6, 7], [6, 7]]);
  });

  test("a token's expiry skips nothing that a silent peer was sent", async () => {
    const request = { channel: "runs/silent?since=0" };
    const { claims, expire } = expiring();
    const first = await subscribed(world.one, "sleeper", request, claims);
    await publish("runs/silent", 1);
    await becomes(() => heard(first), [1]);
    await loseNetwork(first);
    await publish("runs/silent", 2);
    await expire();
    await until(
      "the node has closed the connection",
      async () => (await publish("runs/silent", 3)).body.delivered === 0,
    );
    const back = await subscribed(world.two, "sleeper", request);
    await becomes(
      () =>
        heard(back)
          .filter((n) => n > 1)
          .slice(0, 2),
      [2, 3],
    );
  });

  test("`since` and `last` in the frame are honoured although a position was saved", async () => {
    for (const n of [1, 2, 3]) await publish("runs/asked", n);
    for (const [index, option] of [{ since: 1 }, { last: 2 }].entries()) {
      const request = { channel: "runs/asked", ...option };
      const { claims, expire } = expiring();
      const first = await subscribed(world.one, `asker${index}`, request, claims);
      await becomes(() => heard(first), [2, 3]);
      await expire();
      await first.closed;
      const back = await subscribed(world.two, `asker${index}`, request);
      await becomes(() => heard(back), [2, 3]);
    }
  });

  for (const [what, isCut, node] of [
    ["has broken", true, "two"],
    ["lingers on the same node", false, "one"],
    ["lingers on another node", false, "two"],
  ]) {
    test(`a peer whose connection ${what} gets all that it missed, whatever the name asks for`, async () => {
      const channel = `runs/${what.replaceAll(" ", "-")}`;
      const names = [channel, `${channel}?last=1`];
      const firsts = await Promise.all(names.map((name) => subscribed(world.one, name, { channel: name })));
      for (const first of firsts) await loseNetwork(first);
      for (const n of [1, 2, 3]) await publish(channel, n);
      if (isCut) for (const first of firsts) first.socket.terminate();
      const backs = await Promise.all(names.map((name) => subscribed(world[node], name, { channel: name })));
      for (const back of backs) await becomes(() => heard(back), [1, 2, 3]);
    });
  }

  test("a peer whose node has crashed gets all that it missed, and a second connection starts anew", async () => {
    const request = { channel: "runs/killed" };
    await world.cluster.postgres.query("DELETE FROM app_positions");
    const first = await subscribed(world.three, "survivor", request);
    await checkpointAt(0);

    await publish("runs/killed", 1);
    await becomes(() => heard(first), [1]);
    const tab = await subscribed(world.two, "survivor", request);
    await publish("runs/killed", 2);
    await becomes(() => heard(tab), [2]);
    await tab.close();

    await world.three.kill();
    await publish("runs/killed", 3);
    const back = await subscribed(world.two, "survivor", request);
    await until("the missed message arrives", () => heard(back).includes(3));
  });

  test("a crashed node's connection and a broken one each resume from the lower position", async () => {
    const request = { channel: "runs/both" };
    for (const n of range(11)) await publish("runs/both", n);
    const crashed = await subscribed(world.three, "twins", request);
    await checkpointAt(11);
    const broken = await subscribed(world.one, "twins", request);
    await loseNetwork(crashed);
    await publish("runs/both", "missed");
    await checkpointAt(12);
    await world.three.kill();
    broken.socket.terminate();

    for (const node of [world.one, world.two]) {
      const back = await subscribed(node, "twins", request);
      await becomes(() => heard(back), ["missed"]);
    }
  });

  test("positions are still stored after a connection has unsubscribed and subscribed again", async () => {
    const request = { channel: "runs/again" };
    for (const n of range(21)) await publish("runs/again", n);
    const peer = await subscribed(world.one, "fickle", request);
    await checkpointAt(21);
    await peer.ask({ type: "unsubscribe", ...request });
    await publish("runs/again", 21);
    await peer.ask({ type: "subscribe", ...request });
    await checkpointAt(22);
  });

  test("a program that restarts after a crash gets all that its name asks for", async () => {
    const request = { channel: "runs/crash?since=0" };
    await publish("runs/crash", 1);
    const first = await subscribed(world.one, "crasher", request);
    await becomes(() => heard(first), [1]);
    first.socket.terminate();
    const again = await subscribed(world.one, "crasher", request);
    await becomes(() => heard(again), [1]);
  });

  test("`since` is honoured while an earlier request's replay has not finished", async () => {
    for (const n of [1, 2, 3]) await publish("runs/twice", n);
    // Without pongs, the node holds the first replay back for a moment.
    const peer = new Peer(`${world.one.ws}/v1?token=${app.token("hasty")}`, { autoPong: false });
    world.open.push(() => peer.close());
    await peer.next("welcome");
    await peer.ask({ type: "subscribe", channel: "runs/twice", since: 3 });
    assert.equal((await peer.ask({ type: "subscribe", channel: "runs/twice", since: 1 })).recovered, true);
    await becomes(() => heard(peer), [2, 3]);
  });

  test("a peer that closed by itself starts anew", async () => {
    const request = { channel: "runs/3?last=5" };
    await publish("runs/3", "old");
    const first = await subscribed(world.one, "page", request);
    await becomes(() => heard(first), ["old"]);
    await first.close();
    const again = await subscribed(world.one, "page", request);
    await becomes(() => heard(again), ["old"]);
  });

  test("a task's stream continues too", async () => {
    const [client, provider] = [
      await world.one.agent({ owner: app.owner }),
      await world.one.agent({ owner: app.owner }),
    ];
    await app.owned("PATCH", "", { agents: [provider.id] });
    const task = await world.one.task(client, provider);
    const channel = `tasks/${task.id}/stream`;
    const contents = (peer) => heard(peer).flatMap((data) => data.content ?? data.payload?.content ?? []);
    await world.one.emit(task, provider, "one");
    const { claims, expire } = expiring();
    const first = await subscribed(
      world.one,
      "viewer",
      { channel: `${channel}?since=0` },
      { channels: [channel], ...claims },
    );
    await becomes(() => contents(first), ["one"]);
    await expire();
    await first.closed;
    await world.one.emit(task, provider, "two");
    const back = await subscribed(world.two, "viewer", { channel: `${channel}?since=0` }, { channels: [channel] });
    await becomes(() => [first, back].map(contents), [["one"], ["two"]]);

    // A chunk that was only written to a silent connection is sent again after a planned close.
    await loseNetwork(back);
    await world.one.emit(task, provider, "three");
    await world.two.stop();
    const last = await subscribed(world.one, "viewer", { channel: `${channel}?since=0` }, { channels: [channel] });
    await becomes(() => contents(last).filter((content) => content !== "two"), ["three"]);
  });

  test("delivered counts the subscribers by pattern on every node, and each connection once", async () => {
    await subscribed(world.one, "a", { channel: "news/*" });
    await subscribed(world.two, "b", { channel: "other/*" });
    await (await subscribed(world.two, "c", { channel: "news/**" })).ask({ type: "subscribe", channel: "news/1" });
    await subscribed(world.three, "d", { channel: "news/**" });
    assert.equal((await publish("news/1", 1)).body.delivered, 3);
  });

  test("a peer that keeps changing its subscriptions leaves a bounded number of positions", async () => {
    await publish("runs/many", 1);
    const count = async (lifetimeMsMax) => {
      const now = Date.now() + aheadMs;
      const upperBound = lifetimeMsMax ? `AND ends_at <= ${now + lifetimeMsMax}` : "";
      const query = `SELECT 'rows=' || count(*) FROM app_positions WHERE ends_at > ${now + HOUR_MS} ${upperBound}`;
      return Number(/rows=(\d+)/.exec(JSON.stringify(await world.cluster.postgres.query(query)))[1]);
    };
    await world.cluster.postgres.query("DELETE FROM app_positions");

    for (const round of range(5)) {
      const peer = await app.peer("restless", undefined, { at: world.one });
      const subscribe = (n) => peer.ask({ type: "subscribe", channel: `runs/many?last=${round * 90 + n + 1}` });
      for (const { type } of await Promise.all(range(90).map(subscribe))) assert.equal(type, "ack");
      peer.socket.terminate();
      // Checkpoints end later than this, and could be mistaken for the round's rows.
      await becomes(() => count(23 * HOUR_MS + 60_000), Math.min(round * 90, 200) + 90);
    }
    await becomes(() => count(), 200 + 90);
  });

  test("a peer that returns too late to resume is told of the gap, once", async () => {
    const request = { channel: "runs/late" };
    for (const n of range(31)) await publish("runs/late", n);
    await subscribed(world.three, "crashed", request);
    await checkpointAt(31);
    const broken = await subscribed(world.one, "broken", request);
    broken.socket.terminate();
    await until("the node has noticed", async () => (await publish("runs/late", "missed")).body.delivered <= 1);
    await world.three.kill();
    await publish("runs/late", "missed");
    aheadMs += HOUR_MS / 2;
    const alive = [world.one, world.two];
    await Promise.all(alive.map((node) => node.advanceClock(HOUR_MS / 2)));
    await Promise.all(alive.map((node) => node.advanceClock(0)));

    const claims = { exp: Math.floor((Date.now() + aheadMs + HOUR_MS) / 1_000) };
    const isNamed = ({ type, channels }) => type === "gap" && channels.includes("runs/late");
    for (const name of ["broken", "crashed"]) {
      const back = await subscribed(world.one, name, request, claims);
      await until("the gap is reported", () => back.frames.some(isNamed));
      await back.close();

      const again = await subscribed(world.one, name, request, claims);
      await publish("runs/late", name);
      await becomes(() => heard(again), [name]);
      assert.ok(!again.frames.some(isNamed));
    }
  });
});

test("a late return to a task's stream is told of a gap only if it skips chunks", async (t) => {
  const server = await Server.start({ set: ["drills.enabled=true", "limits.stream_buffer_chunks_max=2"] });
  t.after(() => server.end());
  const app = await App.make(server);
  const [client, provider] = [await server.agent({ owner: app.owner }), await server.agent({ owner: app.owner })];
  await app.owned("PATCH", "", { agents: [provider.id] });
  const task = await server.task(client, provider);
  const channel = `tasks/${task.id}/stream`;
  const claims = { channels: [channel], exp: Math.floor((Date.now() + 2 * HOUR_MS) / 1_000) };
  async function readUpTo(content, name, options = "") {
    const peer = await app.peer(name, claims);
    t.after(() => peer.socket.terminate());
    assert.equal((await peer.ask({ type: "subscribe", channel: channel + options })).type, "ack");
    await until("the chunk arrives", () => JSON.stringify(heard(peer)).includes(content));
    return peer;
  }
  const gapsOf = (peer) => peer.frames.filter(({ type }) => type === "gap");

  await server.emit(task, provider, "chunk-0");
  const broken = [await readUpTo("chunk-0", "default"), await readUpTo("chunk-0", "complete", "?since=0")];
  for (const peer of broken) peer.socket.terminate();
  const countEnds = `SELECT count(*) FROM app_positions WHERE ends_at > ${Date.now() + 22 * HOUR_MS}
    AND ends_at < ${Date.now() + 23 * HOUR_MS + 60_000}`;
  await becomes(() => query(server, countEnds), "2");
  await server.advanceClock(HOUR_MS / 2);
  for (const n of range(8)) await server.emit(task, provider, `chunk-${n + 1}`);

  assert.deepEqual(gapsOf(await readUpTo("chunk-8", "default")), [{ type: "gap", channels: [channel] }]);
  assert.deepEqual(gapsOf(await readUpTo("chunk-8", "default")), [], "a gap is reported once");
  assert.deepEqual(gapsOf(await readUpTo("chunk-8", "complete", "?since=0")), []);
  assert.deepEqual(gapsOf(await readUpTo("chunk-8", "newcomer")), []);
});
