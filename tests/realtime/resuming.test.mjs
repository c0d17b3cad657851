// A subscription at /v1 continues after a close that the server chose.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import { SignallingClient } from "@metered-ca/realtime";
import { onCluster } from "../harness/cluster.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import "./lib/realtime-sdk.mjs";
import { App } from "../harness/realtime.mjs";
import { sleep } from "../harness/server.mjs";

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
    const request = { channel: "runs/2", last: 2 };
    for (const n of range(5)) await publish("runs/2", n);
    const first = await subscribed(world.three, "reader", request);
    await becomes(() => heard(first), [3, 4]);
    await world.three.stop();
    for (const n of [5, 6, 7]) await publish("runs/2", n);
    const [other, otherwise] = [
      await subscribed(world.two, "other", request),
      await subscribed(world.two, "reader", { ...request, last: 1 }),
    ];
    const [back, reloaded] = [
      await subscribed(world.two, "reader", request),
      await subscribed(world.one, "reader", request),
    ];
    await becomes(() => [other, otherwise, back, reloaded].map(heard), [[6, 7], [7], [5, 6, 7], [6, 7]]);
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
  });

  test("delivered counts the subscribers by pattern on every node, and each connection once", async () => {
    await subscribed(world.one, "a", { channel: "news/*" });
    await subscribed(world.two, "b", { channel: "other/*" });
    await (await subscribed(world.two, "c", { channel: "news/**" })).ask({ type: "subscribe", channel: "news/1" });
    await subscribed(world.three, "d", { channel: "news/**" });
    assert.equal((await publish("news/1", 1)).body.delivered, 3);
  });
});
