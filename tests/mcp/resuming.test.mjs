// MCP clients go on by themselves after restarts, cut streams, rate limits and misspelt arguments.

import assert from "node:assert/strict";
import { test } from "node:test";
import { headersOf, initialize, modern, onMcpNode, said, send, Session } from "../harness/mcp.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { cast, until } from "../harness/server.mjs";
import { metric, range, rate } from "../harness/streams.mjs";
import { CLIENTS, connect } from "./lib/clients.mjs";

const ping = { jsonrpc: "2.0", id: 1, method: "ping" };

onMcpNode("resuming", [], (world) => {
  const restart = async () => {
    await world.server.kill();
    await world.server.startAgain();
  };

  for (const [name, { where }] of Object.entries(CLIENTS)) {
    test(`MCP: ${name} goes on after a restart of the node`, async () => {
      const { provider, task } = await cast(world.server);
      const { call } = await connect(world, name, provider);
      assert.equal((await call("list_my_tasks", {})).tasks.length, 1);
      await restart();
      // Where answers come on a stream, the client needs a while to open another.
      const answer = await until("it is served again", () =>
        call("task_emit_chunk", { task_id: task.id, content: "on", idempotency_key: "1" }).catch(() => {}),
      );
      assert.deepEqual(answer, { failed: false, seq: 1 });
      assert.equal(await world.online(provider), true);
    });

    if (where !== "/mcp/sse") continue;
    test(`MCP: ${name} goes on when its stream was cut off`, async () => {
      const { provider } = await cast(world.server);
      const proxy = await Proxy.before(world.server);
      world.closers.push(() => proxy.end());
      const { call } = await connect({ server: proxy, closers: world.closers }, name, provider);
      assert.equal((await call("list_my_tasks", {})).tasks.length, 1);
      proxy.cut();
      const answer = await until("it is served again", () => call("list_my_tasks", {}).catch(() => {}));
      assert.equal(answer.tasks.length, 1);
    });
  }

  test("MCP: the older transport serves a client that does not initialize again, and sends nothing unasked", async () => {
    const { provider } = await cast(world.server);
    const first = await world.old(provider);
    assert.equal(said(await first.call("list_my_tasks", {})).tasks.length, 1);
    assert.equal((await first.initialize("2024-11-05")).result.protocolVersion, "2024-11-05", "it still may");
    assert.equal(first.messages().length, 2);
    const noting = await world.old(provider);
    await noting.post({ jsonrpc: "2.0", method: "notifications/cancelled", params: { requestId: 7 } });
    assert.deepEqual((await noting.request("ping")).result, {});
    assert.equal(noting.messages().length, 1);
  });

  test("MCP: a session that a restart left is its agent's, is one however many ask at once, and ends for good", async () => {
    const { provider, client } = await cast(world.server);
    const [session, ended, unused] = [
      await Session.open(world.server, provider),
      await Session.open(world.server, provider),
      await Session.open(world.server, provider),
    ];
    await ended.end();
    assert.equal((await ended.send(ping)).status, 404, "this very process ended it");
    await restart();
    for (const who of [client, { key: "ap_nobody" }]) {
      const { status } = await session.send(ping, { who });
      assert.equal(status, who === client ? 404 : 401);
    }
    const answers = await Promise.all(range(1, 10).map(() => session.call("list_my_tasks", {})));
    for (const { message } of answers) assert.equal(said(message).tasks.length, 1);
    assert.equal(await metric(world.server, "muster_mcp_sessions"), 1);
    const stream = await world.listen(unused.listen());
    assert.equal(stream.response.status, 200, "also for who only listens");
    assert.equal((await session.end()).status, 204);
    const gone = await session.send(ping);
    assert.deepEqual(
      [gone.status, gone.message.error.code, gone.message.error.message, gone.message.error.data.reason],
      [404, -32_001, "Session not found", "not_found"],
    );
    // As the first release made them, and what nobody made.
    const [process, owner] = session.id.split("-");
    for (const id of [
      "7f0c2a52-4a53-4c7e-9d0e-2f4f3b1c6a11",
      session.id.replace(owner, process),
      `${session.id}0`,
      "made-up",
    ]) {
      assert.equal((await session.send(ping, { headers: { "mcp-session-id": id } })).status, 404, id);
    }
  });

  test("MCP: a tool refuses a misspelt argument, and the task goes on", async () => {
    const { provider, task } = await cast(world.server);
    const session = await Session.open(world.server, provider);
    const call = async (name, args) => said((await session.call(name, args)).message);
    for (const [name, args, meant] of [
      ["complete_task", { task_id: task.id, outptu: 1 }, "output"],
      ["complete_task", { task_id: task.id, data: 1 }, "output"],
      ["fail_task", { task_id: task.id, reson: "x" }, "reason"],
      ["get_task", { taskid: task.id }, "task_id"],
      ["task_emit_chunk", { task_id: task.id, contnet: "x" }, "content"],
      ["list_my_tasks", { statsu: "pending" }, "status"],
    ]) {
      const answer = await call(name, args);
      assert.deepEqual([answer.failed, answer.reason], [true, "invalid_payload"], `${name} ${JSON.stringify(answer)}`);
      assert.match(answer.message, new RegExp(`did you mean \`${meant}\``), name);
    }
    assert.equal((await call("get_task", { task_id: task.id, whatever: 1 })).reason, "invalid_payload");
    assert.equal((await call("get_task", { task_id: task.id })).status, "pending");
    assert.deepEqual((await call("complete_task", { task_id: task.id, result: 1 })).output, 1);
  });

  test("MCP: the operator's token is told that it is no agent's", async () => {
    for (const [method, path] of [
      ["POST", "/mcp"],
      ["GET", "/mcp/sse"],
    ]) {
      const { status, message } = await send(world.server, {
        method,
        path,
        headers: headersOf({ token: world.server.adminToken }),
        body: method === "POST" ? initialize() : undefined,
      });
      assert.equal(status, 401);
      assert.match(message.error.message, /operator token cannot act as an agent.*agent key/);
    }
  });
});

onMcpNode("a rate within sessions", [`limits.requests_per_credential=${rate(10, 1, 600_000)}`], (world) => {
  test("MCP: over the rate a session's request is answered with an error that ends no client", async () => {
    const agent = await world.server.agent();
    const session = await Session.open(world.server, agent);
    const answers = await Promise.all(range(1, 20).map((id) => session.send({ ...ping, id })));
    const over = answers.filter(({ message }) => message.error);
    assert.ok(over.length > 0);
    assert.ok(answers.every(({ status }) => status === 200));
    for (const {
      message: { id, error },
    } of over) {
      assert.ok(id > 0);
      assert.deepEqual([error.message, error.data.reason], ["rate_limited", "rate_limited"]);
      assert.ok(error.data.retry_after_ms > 0);
    }
    assert.equal(
      (await session.send({ jsonrpc: "2.0", method: "notifications/initialized" })).status,
      429,
      "nobody waits for an answer",
    );
    assert.equal((await modern(world.server, agent, "tools/list")).status, 429);
  });
});
