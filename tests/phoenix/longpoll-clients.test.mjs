// Each version of the npm client over long-polling.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, test } from "node:test";
import WebSocket from "ws";
import { trackServers } from "../harness/cleanup.mjs";
import { connectByPolling, NoUpgrades, opened, Poller, sendBy } from "../harness/longpoll.mjs";
import { collect, connect, join, phoenix, push, resuming, VERSIONS } from "../harness/phoenix.mjs";
import { cast, leniently, PATIENCE_MS, Server, until } from "../harness/server.mjs";
import { range, ROOMY } from "../harness/streams.mjs";
import { LONG } from "./lib/polling.mjs";

const { start } = trackServers();

for (const version of VERSIONS) {
  describe(`phoenix ${version} by long-poll`, () => {
    let server, people;
    const sockets = [];
    const keep = (socket) => {
      sockets.push(socket);
      return socket;
    };
    const open = async (base, mount, params, options) =>
      keep(await connectByPolling(version, base, mount, params, options));

    before(async () => {
      server = await Server.start({ set: ROOMY });
      people = await cast(server);
    });
    afterEach(() => sockets.splice(0).forEach((socket) => socket.disconnect()));
    after(() => server?.end());

    test("joins, pushes more than a batch at once, and streams to a hirer in order", async () => {
      const { user, provider, task } = people;
      const agentSocket = await open(server.url, "/socket/agent", { api_key: provider.key });
      const channel = agentSocket.channel(`agent:${provider.id}`, {});
      assert.equal((await join(channel)).status, "ok");
      const hirerSocket = await open(server.url, "/socket/hirer", { api_key: user.token });
      const stream = hirerSocket.channel(`task_stream:${task.id}`, {});
      const chunks = collect(stream, "stream.chunk");
      assert.equal((await join(stream)).status, "ok");
      const pushed = range(1, 250).map((n) =>
        push(channel, "task.stream_chunk", { task_id: task.id, content: `word ${n} ` }),
      );
      const seqs = (await Promise.all(pushed)).map((reply) => reply.response.seq);
      assert.deepEqual(seqs, range(1, 250));
      await until("all chunks have come", () => chunks.length === 250);
      assert.deepEqual(
        chunks.map((chunk) => chunk.seq),
        range(1, 250),
      );
      assert.deepEqual(
        chunks.map((chunk) => chunk.content),
        range(1, 250).map((n) => `word ${n} `),
      );
    });

    test("a binary push is answered", async () => {
      const { provider } = people;
      const socket = await open(server.url, "/socket/agent", { api_key: provider.key });
      const channel = socket.channel(`agent:${provider.id}`, {});
      assert.equal((await join(channel)).status, "ok");
      const reply = await push(channel, "task.stream_chunk", new Uint8Array([1, 2, 3]).buffer);
      assert.equal(reply.status, "error");
      assert.equal(socket.isConnected(), true);
    });

    test("presence syncs between a client that polls and one that does not", async () => {
      const { Presence } = phoenix(version);
      const watcher = await server.agent({ name: "Watcher" });
      const socket = await open(server.url, "/socket", { api_key: watcher.key });
      const channel = socket.channel("agents:discovery", {});
      const presence = new Presence(channel);
      await join(channel);
      const online = () => presence.list((id) => id);
      await until("the watcher sees itself", () => online().includes(watcher.id));
      const agent = await server.agent({ name: "Comes and goes" });
      const other = keep(await connect(version, server, "/socket/agent", { api_key: agent.key }));
      await join(other.channel(`agent:${agent.id}`, {}));
      await until("the agent is seen", () => online().includes(agent.id), leniently(2_000));
      other.disconnect();
      await until("the agent is gone", () => !online().includes(agent.id), leniently(2_000));
    });

    test("refused joins are errors, and a credential that ended is refused", async () => {
      const agent = await server.agent();
      const socket = await open(server.url, "/socket/agent", { api_key: agent.key });
      const refused = socket.channel("room:lobby", {});
      assert.equal((await join(refused)).response.reason, "unmatched topic");
      refused.leave();
      const own = socket.channel(`agent:${agent.id}`, {});
      assert.equal((await join(own)).status, "ok");
      const errors = [];
      socket.onError((error) => errors.push(error));
      await server.ok("POST", "/api/v1/auth/rotate-key", { key: agent.key });
      await until("the client notices", () => errors.includes(403) && !socket.isConnected());
    });

    test("a node that drains and comes back is joined again, and no chunk is missed or told twice", async () => {
      const { user, provider, task } = await cast(server);
      await server.emit(task, provider, "before");
      const socket = await open(
        server.url,
        "/socket/hirer",
        { api_key: user.token },
        { reconnectAfterMs: () => 50, rejoinAfterMs: () => 50 },
      );
      const { channel: stream, seen } = resuming(socket, task);
      assert.equal((await join(stream)).status, "ok");
      await until("the first chunk", () => seen.length === 1);
      for (const how of ["stop", "kill"]) {
        await server[how]();
        await server.startAgain();
        await server.emit(task, provider, how);
        await until(`the chunk after ${how}`, () => seen.length === (how === "stop" ? 2 : 3));
      }
      // A repeat of any chunk would come before this one.
      await server.emit(task, provider, "last");
      await until("the last chunk", () => seen.includes(4));
      assert.deepEqual(seen, [1, 2, 3, 4]);
    });

    test("a user socket opens although its own parameter is called token", async () => {
      const agent = await server.agent({ owner: people.user });
      const socket = await open(server.url, "/user_socket", { token: people.user.token, agent_id: agent.id });
      const channel = socket.channel("room:lobby", {});
      assert.equal((await join(channel)).response.reason, "unmatched topic");
      channel.leave();
      assert.equal(socket.isConnected(), true);
    });

    for (const hang of [false, true]) {
      test(`longPollFallbackMs falls back where upgrades are ${hang ? "never answered" : "refused"}`, async () => {
        sendBy(version);
        const proxy = await NoUpgrades.before(server, { hang });
        const { Socket } = phoenix(version);
        const agent = await server.agent();
        const options = { params: { api_key: agent.key }, transport: WebSocket, longPollFallbackMs: 300 };
        const socket = keep(new Socket(`${proxy.url.replace("http", "ws")}/socket/agent`, options));
        await opened(socket);
        const channel = socket.channel(`agent:${agent.id}`, {});
        assert.equal((await join(channel)).status, "ok");
        assert.equal(socket.transport.name, "LongPoll");
        assert.ok(proxy.upgrades > 0);
        socket.disconnect();
        proxy.end();
      });
    }

    test("longPollFallbackMs stays with a WebSocket that works", async () => {
      sendBy(version);
      const { Socket } = phoenix(version);
      const agent = await server.agent();
      const logged = [];
      const socket = keep(
        new Socket(`${server.ws}/socket/agent`, {
          params: { api_key: agent.key },
          transport: WebSocket,
          longPollFallbackMs: PATIENCE_MS,
          logger: (_, message) => logged.push(message),
        }),
      );
      await opened(socket);
      // The client says this as it cancels the fallback.
      await until("the WebSocket is accepted", () => logged.some((line) => line.startsWith("connected to primary")));
      assert.equal(socket.transport, WebSocket);
      assert.equal(socket.isConnected(), true);
    });
  });
}

for (const version of VERSIONS.filter((version) => version.startsWith("1.8"))) {
  test(`authToken of phoenix ${version} opens a long-poll, and shows nothing in the address`, async () => {
    const server = await start();
    const agent = await server.agent();
    const socket = await connectByPolling(version, server.url, "/socket/agent", {}, { authToken: agent.key });
    const channel = socket.channel(`agent:${agent.id}`, {});
    assert.equal((await join(channel)).status, "ok");
    assert.ok(!socket.endPointURL().includes(agent.key));
    socket.disconnect();
  });

  test(`phoenix ${version} takes up a lost session by itself`, async () => {
    const server = await start({ set: [LONG] });
    const { user, provider, task } = await cast(server);
    const socket = await connectByPolling(
      version,
      server.url,
      "/socket/hirer",
      { api_key: user.token },
      { reconnectAfterMs: () => 50, rejoinAfterMs: () => 50 },
    );
    const joins = [];
    const { channel: stream, seen } = resuming(socket, task);
    stream.join().receive("ok", () => joins.push(1));
    await until("joined", () => joins.length === 1);
    await server.emit(task, provider, "one");
    await until("the first chunk", () => seen.length === 1);
    // Somebody who has the token posts nonsense: the session ends under the client.
    const lost = new Poller(server, "/socket/hirer/longpoll", { api_key: user.token });
    lost.token = socket.conn?.token ?? socket.connection?.conn?.token ?? socket.connection?.transport?.token;
    assert.ok(lost.token, "the client's token");
    assert.equal((await lost.post([], { body: "[" })).body.status, 408);
    await server.emit(task, provider, "two");
    await until("joined again", () => joins.length === 2);
    await until("the second chunk", () => seen.length === 2);
    assert.deepEqual(seen, [1, 2]);
    socket.disconnect();
  });
}
