// Direct messages to an agent's `on:direct` handler, and connections that leave an agent's mailbox alone.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf } from "../harness/admin.mjs";
import { App, Peer, onApp } from "../harness/realtime.mjs";
import { until } from "../harness/server.mjs";

describe("direct messages to agents", () => {
  const world = onApp();
  const boundIds = [];

  /** Returns a new agent of the app. `options` declares its handler. */
  async function boundAgent(options) {
    const agent = await world.server.agent({ owner: world.app.owner });
    boundIds.push(agent.id);
    await world.app.owned("PATCH", "", { agents: boundIds });
    if (options) {
      await world.server.ok("PUT", "/api/v1/agents/me", {
        key: agent.key,
        body: { handlers: { "on:direct": options } },
      });
    }
    return { ...agent, peerId: `agent-${agent.id}` };
  }

  async function connect(path) {
    const peer = new Peer(world.server.ws + path);
    world.open.push(peer);
    await peer.next("welcome");
    return peer;
  }

  const send = (peer, agent, data, more) => peer.ask({ type: "send", to: agent.peerId, data, ...more });
  const tasksOf = async ({ key }) => {
    const tasks = await world.server.ok("GET", "/api/v1/tasks?limit=100", { key });
    return tasks.sort((a, b) => a.id.localeCompare(b.id));
  };

  test("a peer's message is stored as one task, which names the peer", async () => {
    const agent = await boundAgent({ peers: true });
    const page = await world.peer("ada", { peerMetadata: { role: "editor" } });
    for (const _ of [1, 2]) assert.equal((await send(page, agent, "yes", { idempotencyKey: "k" })).type, "ack");
    assert.equal((await send(page, agent, "no", { idempotencyKey: "k" })).code, "idempotency_mismatch");

    const [task, ...others] = await tasksOf(agent);
    assert.deepEqual(others, []);
    assert.deepEqual(
      [task.capability, task.input, task.metadata],
      ["on:direct:peers", { data: "yes" }, { peer_id: "ada", peer_metadata: { role: "editor" } }],
    );

    const headers = { cookie: await cookieOf(world.server, world.server.adminToken) };
    const { text } = await world.server.request("GET", `/console/tasks/${task.id}`, { headers });
    assert.match(text, /Direct message from peer <bdi>ada</);
  });

  test("a handler that has not asked for peers, or is in another app, gets nothing", async () => {
    const released = await boundAgent({});
    const page = await world.peer("ada");
    assert.equal((await send(page, released, 1)).code, "peer_not_found");

    const connection = await connect(`/v1?token=${released.key}`);
    assert.equal((await send(page, released, 2)).type, "ack");
    assert.equal((await connection.next(({ from }) => from === "ada")).data, 2);
    assert.deepEqual(await tasksOf(released), []);

    const willing = await boundAgent({ peers: true });
    const otherApp = await App.make(world.server);
    await otherApp.owned("PATCH", "", { agents: [(await world.server.agent({ owner: otherApp.owner })).id] });
    const outsider = await otherApp.peer("ada");
    world.open.push(outsider);
    assert.equal((await send(outsider, willing, 3)).code, "peer_not_found");
    const mute = await world.peer("bo", { permissions: ["subscribe"] });
    assert.equal((await send(mute, willing, 4)).code, "action_not_permitted");
    assert.deepEqual(await tasksOf(willing), []);
  });

  test("the handler also gets the messages that reach a connection, from peers and from agents", async () => {
    const [agent, colleague] = [await boundAgent({ peers: true }), await boundAgent()];
    const connection = await connect(`/v1/listen?direct=true&token=${agent.key}`);
    await send(await world.peer("ada"), agent, "from a page");
    await world.app.call("POST", `/peers/${agent.peerId}/send`, { data: "by REST" }, { bearer: colleague.key });
    await send(await connect(`/v1?token=${colleague.key}`), agent, "by socket");

    const sent = ["from a page", "by REST", "by socket"];
    for (const data of sent) assert.equal((await connection.next("direct")).data, data);
    const tasks = await tasksOf(agent);
    assert.deepEqual(Object.fromEntries(tasks.map(({ input, trigger }) => [input.data, trigger.from_agent_id])), {
      "from a page": agent.id,
      "by REST": colleague.id,
      "by socket": colleague.id,
    });
  });

  test("an agent's socket can repeat a message to an agent that is not connected", async () => {
    const [agent, colleague] = [await boundAgent({}), await boundAgent()];
    const connection = await connect(`/v1?token=${colleague.key}`);
    for (const _ of [1, 2]) assert.equal((await send(connection, agent, "once", { idempotencyKey: "k" })).type, "ack");
    assert.equal((await tasksOf(agent)).length, 1);
  });

  test("a repeated frame reaches a connection once, also from a publishable key", async () => {
    const agent = await boundAgent({ peers: true });
    const key = await world.app.makeKey({ type: "publishable", channel_patterns: ["**"], actions: ["send"] });
    const recipients = [
      [agent, await connect(`/v1/listen?direct=true&token=${agent.key}`)],
      [{ peerId: "bo" }, await world.peer("bo")],
    ];
    for (const sender of [await world.peer("ada"), await connect(`/v1?key=${key.id}`)]) {
      for (const [recipient, connection] of recipients) {
        for (const data of ["first", "first", "second"]) {
          assert.equal((await send(sender, recipient, data, { idempotencyKey: data })).type, "ack");
        }
        for (const data of ["first", "second"]) assert.equal((await connection.next("direct")).data, data);
      }
    }
  });

  test("a key that found no recipient can be used again", async () => {
    const page = await world.peer("ada");
    const greet = () => send(page, { peerId: "late" }, "hello", { idempotencyKey: "k" });
    assert.equal((await greet()).code, "peer_not_found");
    const late = await world.peer("late");
    assert.equal((await greet()).type, "ack");
    assert.equal((await late.next("direct")).data, "hello");
  });

  test("a request that is repeated with the header Idempotency-Key creates one task", async () => {
    const agent = await boundAgent({ peers: true });
    const headers = { "idempotency-key": "k" };
    for (const _ of [1, 2]) await world.app.call("POST", `/peers/${agent.peerId}/send`, { data: 1 }, { headers });
    assert.equal((await tasksOf(agent)).length, 1);
  });

  test("one peer can fill only its own share of the queue", async () => {
    const agent = await boundAgent({ peers: true });
    const page = await world.peer("greedy");
    for (let n = 0; n < 100; n += 1) page.write({ type: "send", to: agent.peerId, data: n, idempotencyKey: `k${n}` });
    assert.equal((await send(page, agent, 100)).code, "recipient_busy");
    assert.equal((await send(page, agent, 7, { idempotencyKey: "k7" })).type, "ack", "a repeat needs no room");

    const [oldest] = await tasksOf(agent);
    assert.equal((await send(await world.peer("modest"), agent, "hello")).type, "ack");
    await world.server.ok("POST", `/api/v1/tasks/${oldest.id}/cancel`, { key: agent.key, body: {} });
    assert.equal((await send(page, agent, 101)).type, "ack");
  });

  test("an anonymous peer reaches a listening agent only if the agent is open to strangers", async () => {
    const agent = await boundAgent();
    const openTo = (takes_work_from) =>
      world.server.ok("PUT", `/api/v1/agents/${agent.id}`, { token: world.app.owner.token, body: { takes_work_from } });
    const key = await world.app.makeKey({ type: "publishable", channel_patterns: ["**"], actions: ["send"] });
    const visitor = await connect(`/v1?key=${key.id}`);
    const listener = await connect(`/v1/listen?direct=true&token=${agent.key}`);

    await openTo("owner");
    assert.equal((await send(visitor, agent, "uninvited")).code, "peer_not_found");
    assert.equal((await send(await world.peer("ada"), agent, "signed in")).type, "ack");
    assert.equal((await listener.next("direct")).data, "signed in");

    await openTo("everybody");
    assert.equal((await send(visitor, agent, "invited")).type, "ack");
    assert.equal((await listener.next("direct")).data, "invited");
  });

  test("anonymous peers share one limit, which a new connection does not escape", async () => {
    const agent = await boundAgent({ peers: true });
    const key = await world.app.makeKey({ type: "publishable", channel_patterns: ["**"], actions: ["send"] });
    const visitor = () => connect(`/v1?key=${key.id}`);

    for (let visit = 0; visit < 10; visit += 1) {
      const page = await visitor();
      for (let n = 0; n < 99; n += 1) page.write({ type: "send", to: agent.peerId, data: n });
      assert.equal((await send(page, agent, 99)).type, "ack");
    }
    const latecomer = await visitor();
    assert.equal((await send(latecomer, agent, "one too many")).code, "recipient_busy");

    const [task] = await tasksOf(agent);
    assert.equal(task.metadata.anonymous, true);
    assert.equal((await send(await world.peer("ada"), agent, "signed in")).type, "ack");
    await world.server.ok("POST", `/api/v1/tasks/${task.id}/cancel`, { key: agent.key, body: {} });
    assert.equal((await send(latecomer, agent, "now there is room")).type, "ack");
  });

  test("turning the option off keeps the stored messages, and removing their handler cancels them", async () => {
    const agent = await boundAgent({ peers: true });
    const declare = (handlers) => world.server.ok("PUT", "/api/v1/agents/me", { key: agent.key, body: { handlers } });
    const statuses = async () => (await tasksOf(agent)).map(({ status }) => status);
    const page = await world.peer("ada");
    assert.equal((await send(page, agent, 1)).type, "ack");

    await declare({ "on:direct": {} });
    assert.equal((await send(page, agent, 2)).code, "peer_not_found");
    assert.deepEqual(await statuses(), ["pending"]);
    await until("the node logs it", () => world.server.logs.includes("registered without the option `peers`"));

    await declare({ "on:direct:peers": null });
    await until("the task is cancelled", async () => (await statuses())[0] === "cancelled");
  });

  test("a listening connection leaves the mailbox alone, and ends with a ban", async () => {
    const [agent, colleague] = [await boundAgent(), await boundAgent()];
    const listener = await connect(`/v1/listen?token=${agent.key}`);
    await listener.join("room");
    const asColleague = { bearer: colleague.key };
    const { peers } = (await world.app.call("GET", "/channels/room/peers", undefined, asColleague)).body;
    assert.deepEqual(peers, [{ peerId: agent.peerId, metadata: { name: "Agent", capabilities: ["code"] } }]);

    assert.equal((await send(await world.peer("ada"), agent, 1)).code, "peer_not_found");
    assert.equal((await world.app.call("POST", `/peers/${agent.peerId}/send`, { data: 2 }, asColleague)).status, 200);
    await listener.drained();
    assert.deepEqual(listener.frames, []);
    const messages = await world.server.ok("GET", "/api/v1/messages", { key: agent.key });
    assert.deepEqual(
      messages.map(({ status, payload }) => [status, payload]),
      [["queued", { data: 2 }]],
    );

    await world.server.setStatus(agent, "banned");
    await listener.closed;
  });
});
