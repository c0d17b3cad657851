// No rate limit rejects the first ending of a task, on any protocol, and routine work does not count as joins.

import assert from "node:assert/strict";
import { test } from "node:test";
import { onNode } from "../harness/node.mjs";
import { join, push } from "../harness/phoenix.mjs";
import { range, rate } from "../harness/streams.mjs";
import { sit } from "./lib/channel.mjs";
import { at } from "./lib/handoffs.mjs";

/** A limit that does not refill during the tests. */
const once = (burst) => rate(burst, 1, 3_600_000);
const BURST = 12;

/** Creates a task between two new agents. Its owner reads the task, because the agents use up their limits. */
async function newTask(server) {
  const owner = await server.user();
  const [client, provider] = [await server.agent({ owner }), await server.agent()];
  const task = await server.task(client, provider);
  const status = async (id = task.id) => (await server.ok("GET", `/api/v1/tasks/${id}`, { token: owner.token })).status;
  return { client, provider, task, status };
}

const REQUEST_LIMITS = [
  `limits.requests_per_credential=${once(BURST)}`,
  `limits.owned_requests_per_credential=${once(BURST)}`,
];

onNode("a caller that has used up its requests", REQUEST_LIMITS, (world) => {
  const useUp = async ({ key }) => {
    let response;
    for (const _ of range(0, BURST)) response = await world.server.request("GET", "/api/v1/agents/me", { key });
    assert.equal(response.status, 429);
  };
  const rpc = (method, params) => ({ jsonrpc: "2.0", id: 1, method, params });

  for (const [method, action, role, ended, headers] of [
    ["PUT", "complete", "provider", "completed"],
    ["PUT", "fail", "provider", "failed", { "idempotency-key": "first" }],
    ["POST", "cancel", "client", "cancelled"],
  ]) {
    test(`can ${action} its task over REST once, and a stranger stays limited`, async () => {
      const parties = await newTask(world.server);
      const stranger = await world.server.agent();
      const end = ({ key }) =>
        world.server.request(method, `/api/v1/tasks/${parties.task.id}/${action}`, { key, headers, body: {} });
      await useUp(stranger);
      await useUp(parties[role]);

      assert.equal((await end(stranger)).status, 429);
      assert.equal((await end(parties[role])).status, 200);
      assert.equal(await parties.status(), ended);
      assert.equal((await end(parties[role])).status, 429);
    });
  }

  test("spends only one of a task's 20 exemptions on an ending that has an idempotency key", async () => {
    const { provider, task } = await newTask(world.server);
    await useUp(provider);
    const sendInvalidEnding = (n) =>
      world.server.request("PUT", `/api/v1/tasks/${task.id}/complete`, {
        key: provider.key,
        headers: { "idempotency-key": `invalid-${n}` },
        body: 7,
      });
    for (const { status, text } of await Promise.all(range(1, 15).map(sendInvalidEnding))) {
      assert.ok([400, 422].includes(status), text);
    }
  });

  test("can end a hiring", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent({ price: "0" })];
    const body = { input: {}, queue: true };
    const { hiring } = await server.ok("POST", `/api/v1/agents/${provider.id}/hire`, { key: client.key, body });
    await useUp(client);
    const { task } = await server.ok("POST", `/api/v1/hirings/${hiring.id}/cancel`, { key: client.key, body: {} });
    assert.equal(task.status, "cancelled");
  });

  test("can complete a handoff", async () => {
    const api = at(world.server);
    const [from, to] = [await world.server.agent(), await world.server.agent()];
    const { id } = await api.hand(from, to);
    assert.equal((await api.say(to, id, "accept")).status, 200);
    await useUp(to);
    assert.equal((await api.say(to, id, "complete", { result: 1 })).status, 200);
  });

  test("can cancel an OpenAI response", async () => {
    const owner = await world.server.user();
    const { key } = await world.server.agent({ owner });
    await world.server.agent({ owner, name: "Model" });
    const body = { model: "code", input: "hello", background: true };
    const created = await world.server.request("POST", "/openai/v1/responses", { key, body });
    assert.equal(created.status, 200, created.text);
    await useUp({ key });
    const cancelled = await world.server.request("POST", `/openai/v1/responses/${created.body.id}/cancel`, { key });
    assert.equal(cancelled.body.status, "cancelled", cancelled.text);
  });

  test("can complete its task with an MCP tool", async () => {
    const { provider, task, status } = await newTask(world.server);
    const mcp = await world.connections.mcp(world.server, provider);
    await useUp(provider);
    await mcp.callTool({ name: "complete_task", arguments: { task_id: task.id, output: 1 } });
    assert.equal(await status(), "completed");
  });

  test("can cancel its task on a socket", async () => {
    const { client, task, status } = await newTask(world.server);
    const channel = await world.connections.agent(world.server, client);
    await useUp(client);
    assert.equal((await push(channel, "task.cancel", { task_id: task.id })).status, "ok");
    assert.equal(await status(), "cancelled");
    assert.equal((await push(channel, "task.cancel", { task_id: task.id })).response.reason, "rate_limited");
  });

  test("can cancel its task over A2A, but cannot read it", async () => {
    const { client, task, status } = await newTask(world.server);
    const call = (method) =>
      world.server.request("POST", "/a2a/code", {
        key: client.key,
        headers: { "a2a-version": "1.0" },
        body: rpc(method, { id: task.id }),
      });
    await useUp(client);
    assert.equal((await call("GetTask")).status, 429);
    assert.equal((await call("CancelTask")).status, 200);
    assert.equal(await status(), "cancelled");
  });

  for (const path of ["/api/v1/conversations/a%3Ab/stop", "/ai-sdk/code/a:b/stop"]) {
    test(`can stop a turn at ${path}`, async () => {
      const { client } = await newTask(world.server);
      const { key } = client;
      const body = { capability: "code", message: "hello" };
      await world.server.ok("POST", "/api/v1/conversations/a:b/turns", { key, body });
      await useUp(client);
      assert.equal((await world.server.ok("POST", path, { key, body: {} })).cancelled.length, 1);
      assert.equal((await world.server.request("POST", path, { key, body: {} })).status, 429);
    });
  }
});

onNode("a socket that has used up its messages", [`limits.messages_per_socket=${once(BURST)}`], (world) => {
  const useUp = async (channel) => {
    const replies = await Promise.all(range(0, BURST).map(() => push(channel, "unknown", {})));
    assert.equal(replies.at(-1).response.reason, "rate_limited");
  };

  test("can complete a task on task:<id> once", async () => {
    const { provider, task, status } = await newTask(world.server);
    const seat = await sit(world.connections, world.server, provider, task);
    await useUp(seat.channel);
    await seat.ok("complete", { result: 1 });
    assert.equal(await status(), "completed");
  });

  test("can fail a task on agent:<id> once", async () => {
    const { provider, task, status } = await newTask(world.server);
    const channel = await world.connections.agent(world.server, provider);
    await useUp(channel);
    assert.equal((await push(channel, "task.fail", { task_id: task.id })).status, "ok");
    assert.equal(await status(), "failed");
    assert.equal((await push(channel, "task.fail", { task_id: task.id })).response.reason, "rate_limited");
  });
});

onNode("an agent with one join", [`limits.joins_per_agent=${once(1)}`], (world) => {
  test("reports progress and completes its task, and still has its join", async () => {
    const { provider, task, status } = await newTask(world.server);
    const seat = await sit(world.connections, world.server, provider, task);
    for (const percent of range(1, 5)) await seat.ok("progress", { percent });
    await seat.ok("complete", { result: 1 });
    assert.equal(await status(), "completed");
    assert.equal((await join(seat.socket.channel("agents:discovery"))).status, "ok");
  });
});
