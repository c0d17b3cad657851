// An app that is bound to agents: their peer ids, presence, messages and task streams at /v1.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, test } from "node:test";
import { MeteredPeer } from "@metered-ca/realtime";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { App, Peer, ids } from "../harness/realtime.mjs";
import { NoMedia } from "./lib/realtime-sdk.mjs";
import { Server, until } from "../harness/server.mjs";
import { Wire } from "../harness/wire.mjs";

describe("an app that is bound to agents", () => {
  let server;
  let app;
  let client;
  let provider;
  let stranger;
  const open = [];
  before(async () => {
    server = await Server.start();
    app = await App.make(server);
    client = await server.agent({ owner: app.owner, name: "Client" });
    provider = await server.agent({ owner: app.owner, name: "Provider", capabilities: ["research"] });
    stranger = await server.agent({ name: "Stranger" });
    const bound = await app.owned("PATCH", "", { agents: [client.id, provider.id] });
    assert.deepEqual(bound.agents.sort(), [client.id, provider.id].sort());
  });
  afterEach(async () => {
    for (const peer of open.splice(0)) await peer.close();
  });
  after(() => server.end());

  const connect = async (token) => {
    const peer = new Peer(`${server.ws}/v1?token=${encodeURIComponent(token)}`);
    open.push(peer);
    peer.welcome = await peer.next("welcome");
    return peer;
  };
  /** An agent with the token that its key makes. */
  const agent = async ({ key }) => connect((await app.call("POST", "/tokens", {}, { bearer: key })).body.token);
  const phoenix = async ({ key }, mount, topic, payload = {}) => {
    const wire = await Wire.open(`${server.ws}${mount}/websocket?api_key=${key}&vsn=2.0.0`);
    open.push(wire);
    wire.send(["1", "1", topic, "phx_join", payload]);
    assert.equal((await wire.next())[4].status, "ok");
    return wire;
  };
  const name = ({ id }) => `agent-${id}`;

  test("only an agent's own key gets its peer id", async () => {
    const one = await agent(client);
    assert.equal(one.welcome.peerId, name(client));
    assert.ok(one.welcome.expiresAt > Date.now() / 1_000);
    assert.equal((await connect(client.key)).welcome.peerId, name(client), "its key itself does, too");
    for (const peerId of [name(client), name(client).toUpperCase(), name(stranger)]) {
      assert.equal((await app.call("POST", "/tokens", { peerId })).body.error, "peer_reserved", peerId);
      assert.equal(
        (await app.call("POST", "/channels/room/publish", { data: 1, from: peerId })).body.error,
        "peer_reserved",
        peerId,
      );
      const forged = new Peer(`${server.ws}/v1?token=${app.token(peerId)}`);
      assert.equal((await forged.closed).code, 4001, peerId);
    }
    assert.equal(
      (await app.call("POST", "/tokens", { peerId: name(provider) }, { bearer: client.key })).body.error,
      "peer_reserved",
    );
    assert.equal(
      (await app.call("POST", "/tokens", { permissions: ["subscribe"] }, { bearer: client.key })).body.error,
      "invalid_request",
    );
    assert.equal((await app.call("POST", "/tokens", {}, { bearer: stranger.key })).status, 401);
    assert.equal((await new Peer(`${server.ws}/v1?token=${stranger.key}`).closed).code, 4001);
    // Others are called as they like.
    assert.equal((await app.peer("agent-researcher-001")).welcome.peerId, "agent-researcher-001");
  });

  test("an agent that comes back is told the task it has missed, and not the one it has read", async () => {
    const about =
      ({ id }) =>
      (frame) =>
        JSON.stringify(frame).includes(id);
    const first = await agent(provider);
    await until(
      "it is online",
      async () => (await server.ok("GET", `/api/v1/agents/${provider.id}`, { key: client.key })).online,
    );
    const isAsked = new Promise((resolve) => first.socket.once("ping", resolve));
    const read = await server.task(client, provider);
    await Promise.all([first.next(about(read)), isAsked]);
    await first.ask({ type: "subscribe", channel: "quiet" });
    await first.close();
    const missed = await server.task(client, provider);
    const told = await (await agent(provider)).next((frame) => about(read)(frame) || about(missed)(frame));
    assert.ok(about(missed)(told));
  });

  test("agents and others meet in channels, and agents publish by REST as themselves", async () => {
    const [one, page] = [await agent(provider), await app.peer("page")];
    open.push(page);
    await page.join("room");
    await one.join("room");
    assert.deepEqual((await page.next("presence")).joined, [
      { peerId: name(provider), metadata: { name: "Provider", capabilities: ["research"] } },
    ]);
    const { body } = await app.call("POST", "/channels/room/publish", { data: "hello" }, { bearer: provider.key });
    assert.equal(body.delivered, 2);
    assert.deepEqual(await page.next("message"), {
      type: "message",
      channel: "room",
      from: name(provider),
      data: "hello",
    });
  });

  test("presence shows the agents that are online, under their rules of visibility", async () => {
    const watcher = await agent(client);
    const first = await watcher.join("agents");
    assert.ok(!ids(first.joined).includes(name(client)));
    // One that is elsewhere, and one that is here.
    const wire = await phoenix(stranger, "/socket/agent", `agent:${stranger.id}`);
    const came = await watcher.next(({ joined }) => joined?.some(({ peerId }) => peerId === name(stranger)));
    assert.deepEqual(came.joined.at(-1).metadata.capabilities, ["code"]);
    const other = await agent(provider);
    await watcher.next(({ joined }) => joined?.some(({ peerId }) => peerId === name(provider)));
    await wire.close();
    await watcher.next(({ left }) => left?.some(({ peerId }) => peerId === name(stranger)));
    await server.ok("POST", "/api/v1/blocks", { key: provider.key, body: { agent_id: client.id } });
    await watcher.next(({ left }) => left?.some(({ peerId }) => peerId === name(provider)));
    await server.ok("DELETE", `/api/v1/blocks/${client.id}`, { key: provider.key });
    await watcher.next(({ joined }) => joined?.some(({ peerId }) => peerId === name(provider)));
    await other.close();
    const page = await app.peer("page");
    open.push(page);
    assert.equal(
      (await page.ask({ type: "subscribe", channel: "agents" })).code,
      "channel_not_authorized",
      "no pattern opens it",
    );
    const named = await app.peer("named", { channels: ["agents"] });
    open.push(named);
    assert.ok(ids((await named.join("agents")).joined).includes(name(client)));
  });

  test("a task's stream is a channel for those who may read the task", async () => {
    const task = await server.task(client, provider);
    const channel = `tasks/${task.id}/stream`;
    const [works, reads] = [await agent(provider), await agent(client)];
    assert.equal((await reads.ask({ type: "subscribe", channel })).type, "ack");
    const elsewhere = await phoenix(client, "/socket/agent", `task_stream:${task.id}`);
    assert.equal((await works.ask({ type: "publish", channel, data: "Once" })).seq, 1);
    await works.ask({ type: "publish", channel, data: { content: " upon", kind: "chat" }, idempotencyKey: "k" });
    assert.equal(
      (await works.ask({ type: "publish", channel, data: { content: " upon" }, idempotencyKey: "k" })).seq,
      2,
    );
    const { from, seq, data } = await reads.next("message");
    assert.deepEqual([from, seq, data.event, data.payload.content], ["server", 1, "stream.chunk", "Once"]);
    assert.equal((await reads.next("message")).data.payload.content, " upon");
    assert.equal((await elsewhere.next())[4].content, "Once");
    // And the other way round.
    await server.emit(task, provider, " a time");
    assert.equal((await reads.next("message")).data.payload.content, " a time");
    // To subscribe again, or after leaving, is to be subscribed.
    assert.equal((await reads.ask({ type: "subscribe", channel, since: 2 })).recovered, true);
    assert.equal((await reads.next("message")).data.payload.content, " a time");
    reads.write({ type: "unsubscribe", channel });
    await reads.ask({ type: "subscribe", channel, since: 2 });
    assert.equal((await reads.next("message")).seq, 3);
    await reads.close();
    const back = await agent(client);
    const { requestId, ...answer } = await back.ask({ type: "subscribe", channel, since: 1 });
    assert.ok(requestId);
    assert.deepEqual(answer, { type: "ack", seq: 3, recovered: true });
    assert.deepEqual([(await back.next("message")).seq, (await back.next("message")).seq], [2, 3]);
    await server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: { output: {} } });
    assert.equal((await back.next("message")).data.event, "stream.done");
    // The owner's page, by a token that names it.
    const page = await app.peer("page", { channels: ["tasks/**", "room"] });
    open.push(page);
    assert.equal((await page.ask({ type: "subscribe", channel })).code, "channel_not_authorized");
    const named = await app.peer("named", { channels: [channel] });
    open.push(named);
    await named.ask({ type: "subscribe", channel, since: 0 });
    assert.equal((await named.next("message")).data.payload.content, "Once");
    assert.equal((await named.ask({ type: "publish", channel, data: "x" })).code, "channel_not_authorized");
    const foreign = await server.task(stranger, await server.agent());
    for (const id of [foreign.id, UNKNOWN_ID, "x"]) {
      assert.equal(
        (await back.ask({ type: "subscribe", channel: `tasks/${id}/stream` })).code,
        "channel_not_authorized",
        id,
      );
    }
    assert.equal((await app.call("POST", `/channels/${channel}/publish`, { data: "x" })).status, 403);
  });

  test("agents write to each other wherever they are, and are told of their tasks", async () => {
    const here = await agent(client);
    const there = await phoenix(provider, "/socket", `messages:${provider.id}`);
    assert.equal((await here.ask({ type: "send", to: name(provider), data: { n: 1 } })).type, "ack");
    const came = await until("it comes", async () => (await there.next())?.[3] === "new_message");
    assert.ok(came);
    await server.ok("POST", "/api/v1/messages", {
      key: provider.key,
      body: { to_agent_id: client.id, type: "direct", payload: { data: { n: 2 } } },
    });
    const letter = async () => (await here.next(({ type, from }) => type === "direct" && from === name(provider))).data;
    assert.deepEqual(await letter(), { n: 2 });
    const { id } = await server.ok("POST", "/api/v1/messages", {
      key: provider.key,
      body: { to_agent_id: client.id, type: "offer", payload: { n: 3 } },
    });
    assert.deepEqual(await letter(), { type: "offer", payload: { n: 3 } });
    await until(
      "it is acknowledged",
      async () => (await server.ok("GET", `/api/v1/messages/${id}`, { key: provider.key })).status === "acknowledged",
    );
    const task = await server.task(provider, client);
    const told = await here.next(({ data }) => data?.event === "task.created");
    assert.equal(told.from, "server");
    assert.equal(told.data.payload.task.id, task.id);
    const page = await app.peer("page");
    open.push(page);
    assert.equal((await page.ask({ type: "send", to: name(stranger), data: 1 })).code, "peer_not_found");
  });

  test("a message stays in the mailbox until the agent has answered a later ping", async () => {
    const deaf = new Peer(`${server.ws}/v1?token=${client.key}`, { autoPong: false });
    open.push(deaf);
    await deaf.next("welcome");
    const { id } = await server.ok("POST", "/api/v1/messages", {
      key: provider.key,
      body: { to_agent_id: client.id, type: "note", payload: {}, delivery_guarantee: "at_least_once" },
    });
    const stored = () => server.ok("GET", `/api/v1/messages/${id}/status`, { key: provider.key });
    const isNote = (frame) => frame.id === id;
    await deaf.next(isNote);

    // A pong that answers no ping is only a heartbeat.
    deaf.socket.pong(Buffer.alloc(8, 0xff));
    await until("the mailbox has retried", async () => (await stored()).retry_count > 0);
    await deaf.drained();
    assert.equal((await stored()).status, "delivered");
    assert.ok(!deaf.frames.some(isNote), "one connection gets one copy");

    await deaf.close();
    await (await agent(client)).next(isNote);
    await until("it is acknowledged", async () => (await stored()).status === "acknowledged");
    assert.equal((await stored()).reason, "received_only");
  });

  test("for an agent that says that it acknowledges, a pong settles nothing", async () => {
    const careful = new Peer(`${server.ws}/v1?token=${client.key}&acknowledge=true`);
    open.push(careful);
    await careful.next("welcome");
    const { id } = await server.ok("POST", "/api/v1/messages", {
      key: provider.key,
      body: { to_agent_id: client.id, type: "note", payload: {}, delivery_guarantee: "at_least_once" },
    });
    const stored = () => server.ok("GET", `/api/v1/messages/${id}/status`, { key: provider.key });
    const isNote = (frame) => frame.id === id;
    await careful.next(isNote);
    await careful.next(isNote);
    assert.equal((await stored()).status, "delivered");

    assert.equal((await careful.ask({ type: "acknowledge", id: "nothing" })).code, "invalid_request");
    assert.equal((await careful.ask({ type: "acknowledge", id })).type, "ack");
    const { status, reason } = await stored();
    assert.deepEqual([status, reason ?? null], ["acknowledged", null]);
    await careful.close();
    assert.equal((await (await agent(client)).ask({ type: "acknowledge", id })).code, "invalid_request");
  });

  test("agents are bound by their owner, to one app", async () => {
    const other = await App.make(server);
    const bind = async (of, agents) =>
      (await server.request("PATCH", `/api/v1/apps/${of.id}`, { token: of.owner.token, body: { agents } })).status;
    assert.equal(await bind(other, [client.id]), 422);
    const second = await server.ok("POST", "/api/v1/apps", { token: app.owner.token, body: { name: "Second" } });
    assert.equal(await bind({ ...second, owner: app.owner }, [client.id]), 422);
    const free = await server.agent({ owner: app.owner });
    const theirs = {
      server,
      key: await server.ok("POST", `/api/v1/apps/${second.id}/keys`, {
        token: app.owner.token,
        body: { type: "secret" },
      }),
    };
    const before = await connect(app.token(name(free), {}, theirs.key));
    assert.equal(await bind({ ...second, owner: app.owner }, [free.id]), 200);
    assert.equal((await before.closed).code, 4001, "who was called so before");
    const bound = await connect(free.key);
    assert.equal(bound.welcome.peerId, name(free));
    assert.equal(await bind({ ...second, owner: app.owner }, []), 200);
    assert.equal((await bound.closed).code, 4001);
    assert.equal((await new Peer(`${server.ws}/v1?token=${free.key}`).closed).code, 4001);
  });

  test("the official client connects as an agent", async () => {
    const token = async () => (await app.call("POST", "/tokens", {}, { bearer: provider.key })).body.token;
    const peer = new MeteredPeer({
      url: server.ws,
      tokenProvider: token,
      rtcPeerConnectionFactory: () => new NoMedia(),
    });
    open.push(peer);
    const page = await app.peer("page");
    open.push(page);
    await page.join("meeting");
    await peer.join("meeting");
    await until("it knows who is there", () => peer.peers.has("page"));
    const revoked = await app.call("DELETE", `/peers/${name(provider)}`);
    assert.equal(revoked.body.closed, 1);
  });
});
