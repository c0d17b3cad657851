// Task streams over sockets, REST and MCP: who may write and read, a chunk's form, order and idempotency keys.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { sharedNode } from "../harness/node.mjs";
import { join, push } from "../harness/phoenix.mjs";
import { emit, emitMany } from "./lib/emitting.mjs";
import { cast, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { complete, emitters, log, range, ROOMY } from "../harness/streams.mjs";

const refused = (reason) => ({ status: "error", response: { reason } });

/** An id that no task has, of the form ids have. */
const unknownId = () => `01a00000-0000-7000-8000-${Math.random().toString(16).slice(2, 14).padEnd(12, "0")}`;

const world = sharedNode(ROOMY);

describe("who may write and read", () => {
  test("only the task's provider emits, and a refused chunk changes nothing", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const stranger = await server.agent();
    for (const agent of [client, stranger]) {
      const channel = await connections.agent(server, agent);
      assert.deepEqual(await emit(channel, task, "not mine"), refused("unauthorized"));
      const overRest = await server.emit(task, agent, "not mine");
      assert.equal(overRest.status, 403);
      assert.deepEqual([overRest.error.code, overRest.error.details.reason], ["FORBIDDEN", "unauthorized"]);
      const mcp = await connections.mcp(server, agent);
      const overMcp = await mcp.callTool({
        name: "task_emit_chunk",
        arguments: { task_id: task.id, content: "not mine" },
      });
      assert.equal(overMcp.isError, true);
      assert.equal(JSON.parse(overMcp.content[0].text).reason, "unauthorized");
    }
    const asUser = await server.request("POST", `/api/v1/tasks/${task.id}/chunk`, {
      token: user.token,
      body: { content: "x" },
    });
    assert.equal(asUser.status, 403);
    const nobody = await server.request("POST", `/api/v1/tasks/${task.id}/chunk`, { body: { content: "x" } });
    assert.equal(nobody.status, 401);

    const now = await server.ok("GET", `/api/v1/tasks/${task.id}`, { key: client.key });
    assert.equal(now.status, "pending");
    assert.deepEqual(await log(server, client, task), []);
    const channel = await connections.agent(server, provider);
    assert.deepEqual(await emit(channel, task, "mine"), { status: "ok", response: { seq: 1 } });
  });

  test("a chunk for a task that is not there is refused as one for somebody else's", async () => {
    const { server, connections } = world;
    const { task } = await cast(server);
    const stranger = await server.agent();
    const channel = await connections.agent(server, stranger);
    const mcp = await connections.mcp(server, stranger);
    for (const id of [task.id, unknownId(), "no-id", 7]) {
      assert.deepEqual(await emit(channel, { id }, "x"), refused("unauthorized"), String(id));
    }
    for (const id of [undefined, null, ""]) {
      const { response } = await emit(channel, { id }, "x");
      assert.deepEqual(
        [response.reason, response.field],
        ["invalid_payload", "task_id"],
        `no task is named: ${JSON.stringify(id)}`,
      );
    }
    for (const id of [task.id, unknownId(), "no-id"]) {
      const result = await mcp.callTool({ name: "task_emit_chunk", arguments: { task_id: id, content: "x" } });
      assert.deepEqual(JSON.parse(result.content[0].text), { reason: "unauthorized" }, id);
    }
    for (const id of [task.id, unknownId()]) {
      const answer = await server.emit({ id }, stranger, "x");
      assert.deepEqual([answer.status, answer.error.details], [403, { reason: "unauthorized" }], id);
    }
  });

  test("a task that was given to another provider is no longer the first one's to emit", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const second = await server.agent();
    const channel = await connections.agent(server, provider);
    const early = await connections.reader(server, provider, task);
    assert.equal(early.joined.status, "ok");
    await server.ok("POST", `/api/v1/tasks/${task.id}/reassign`, {
      key: client.key,
      body: { provider_agent_id: second.id },
    });
    assert.deepEqual(await emit(channel, task, "still me"), refused("unauthorized"));
    assert.equal((await server.emit(task, second, "now me")).status, 202);
    const again = await connections.reader(server, provider, task);
    assert.deepEqual(again.joined, refused("unauthorized"));
  });

  test("a provider that is being replaced either begins the task or loses it, not both", async () => {
    const { server, connections } = world;
    const { client, provider } = await cast(server);
    const second = await server.agent();
    const channel = await connections.agent(server, provider);
    for (let round = 0; round < sized(6, 20); round++) {
      const task = await server.task(client, provider);
      const reassigning = server.request("POST", `/api/v1/tasks/${task.id}/reassign`, {
        key: client.key,
        body: { provider_agent_id: second.id },
      });
      const emitting = round % 2 ? emit(channel, task, "by the first") : server.emit(task, provider, "by the first");
      const [moved, emitted] = await Promise.all([reassigning, emitting]);
      const both = moved.status === 200 && [202, "ok"].includes(emitted.status);
      assert.ok(!both, `round ${round}: the first provider's chunk is in the second's task`);
      assert.ok(moved.status === 200 || [202, "ok"].includes(emitted.status));
    }
  });

  test("a key that may only read emits nothing", async () => {
    const { server } = world;
    const { client, provider, task } = await cast(server);
    const wish = { key: provider.key, body: { scopes: ["connect", "read"] } };
    const { api_key } = await server.ok("POST", `/api/v1/agents/${provider.id}/credentials`, wish);
    const channel = await world.connections.agent(server, { ...provider, key: api_key });
    assert.equal((await emit(channel, task, "x")).response.reason, "forbidden");
    assert.equal((await server.emit(task, { key: api_key }, "x")).status, 403);
    const reader = await world.connections.reader(server, { ...provider, key: api_key }, task);
    assert.equal(reader.joined.status, "ok");
    assert.deepEqual(await log(server, client, task), []);
  });

  test("one who reads as provider reads no more once the task is another's", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const second = await server.agent();
    const early = await connections.reader(server, provider, task);
    const witness = await connections.reader(server, client, task);
    await server.ok("POST", `/api/v1/tasks/${task.id}/reassign`, {
      key: client.key,
      body: { provider_agent_id: second.id },
    });
    await server.emit(task, second, "for the client's eyes");
    await until("the client has it", () => witness.chunks.length === 1);
    // What is written to one socket keeps its order: what would have come is there before this answer.
    assert.equal((await join(early.socket.channel(`agent:${provider.id}`, {}))).status, "ok");
    assert.deepEqual(early.seqs(), []);
  });

  test("provider, client and the client's owner read; nobody else does", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const providerOwner = await server.user("Provider's owner");
    const ownedProvider = await server.agent({ owner: providerOwner });
    const ownedTask = await server.task(client, ownedProvider);
    for (const who of [user, client, provider]) {
      assert.equal((await connections.reader(server, who, task)).joined.status, "ok", who.name);
    }
    const sibling = await server.agent({ owner: user });
    for (const who of [await server.user("Other"), await server.agent(), sibling, providerOwner]) {
      assert.deepEqual((await connections.reader(server, who, ownedTask)).joined, refused("unauthorized"), who.name);
    }
  });

  test("a user who owns the client agent reads, whenever it became theirs", async () => {
    const { server, connections } = world;
    const [client, provider] = [await server.agent(), await server.agent()];
    const task = await server.task(client, provider);
    const user = await server.user();
    assert.deepEqual((await connections.reader(server, user, task)).joined, refused("unauthorized"));
    await server.ok("POST", "/api/v1/agents/assign", {
      token: user.token,
      body: { agents: [{ id: client.id, api_key: client.key }] },
    });
    assert.equal((await server.ok("GET", `/api/v1/agents/${client.id}`, { token: user.token })).owner_user_id, user.id);
    assert.equal((await connections.reader(server, user, task)).joined.status, "ok");
  });

  test("the main socket has no task_stream topic", async () => {
    const { server, connections } = world;
    const { client, task } = await cast(server);
    const socket = await connections.socket(server, "/socket", client.key);
    assert.equal((await join(socket.channel(`task_stream:${task.id}`, {}))).response.reason, "unmatched topic");
  });

  test("unknown tasks, others' tasks and ids that are none are refused alike", async () => {
    const { server, connections } = world;
    const { task } = await cast(server);
    const [agent, user] = [await server.agent(), await server.user()];
    const sockets = [
      await connections.socket(server, "/socket/agent", agent.key),
      await connections.socket(server, "/socket/hirer", user.token),
    ];
    for (const socket of sockets) {
      for (const id of [task.id, unknownId(), "no-id", ""]) {
        const channel = socket.channel(`task_stream:${id}`, {});
        assert.deepEqual(await join(channel), refused("unauthorized"), id);
        channel.leave();
      }
    }
  });

  // Only scripts/bench has a machine that is idle enough to compare times.
  if (process.env.TEST_EXACT_TIMES)
    test("refusing another's task takes as long as refusing an unknown one", async () => {
      const { server, connections } = world;
      const { task } = await cast(server);
      const socket = await connections.socket(server, "/socket/agent", (await server.agent()).key);
      const times = { others: [], unknown: [] };
      const absent = unknownId();
      for (let n = 0; n < 100; n++) {
        for (const [sort, id] of [
          ["others", task.id],
          ["unknown", absent],
        ]) {
          const channel = socket.channel(`task_stream:${id}`, {});
          const begun = process.hrtime.bigint();
          await join(channel);
          times[sort].push(Number(process.hrtime.bigint() - begun) / 1e6);
          channel.leave();
        }
      }
      const median = (list) => list.toSorted((a, b) => a - b)[list.length / 2];
      const [others, unknown] = [median(times.others), median(times.unknown)];
      assert.ok(
        Math.abs(others - unknown) < 1 + 0.5 * Math.min(others, unknown),
        `someone else's: ${others} ms, unknown: ${unknown} ms`,
      );
    });

  test("a chunk pushed on a reader's channel is an unknown event", async () => {
    const { server, connections } = world;
    const { user, provider, task } = await cast(server);
    for (const who of [user, provider]) {
      const reader = await connections.reader(server, who, task);
      assert.deepEqual(await emit(reader.channel, task, "x"), refused("unknown_event"));
      assert.equal(reader.socket.isConnected(), true);
    }
  });
});

describe("chunks", () => {
  test("the join's answer says where the stream stands", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const joined = async () => (await connections.reader(server, user, task)).joined;
    assert.deepEqual(await joined(), {
      status: "ok",
      response: { seq: 0, first_seq: 0, status: "pending", truncated: false },
    });
    for (const n of range(1, 3)) await server.emit(task, provider, `${n}`);
    assert.deepEqual(await joined(), {
      status: "ok",
      response: { seq: 3, first_seq: 1, status: "in_progress", truncated: false },
    });
    await complete(server, provider, task);
    assert.deepEqual(await joined(), {
      status: "ok",
      response: { seq: 3, first_seq: 1, status: "completed", truncated: false },
    });

    const silent = await server.task(client, provider);
    await server.ok("PUT", `/api/v1/tasks/${silent.id}/fail`, { key: provider.key, body: {} });
    const reader = await connections.reader(server, user, silent);
    assert.deepEqual(reader.joined.response, { seq: 0, first_seq: 0, status: "failed", truncated: false });
  });

  test("a chunk carries seq, content, kind, timestamp and metadata, the same on every way to read", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const live = await connections.reader(server, client, task);
    const begun = Date.now();
    await server.emit(task, provider, "plain");
    await server.emit(task, provider, "said", { kind: "chat", metadata: { model: "m", n: [1, { deep: null }] } });
    await server.emit(task, provider, "made", { kind: "artifact" });
    await until("three chunks", () => live.chunks.length === 3);
    const [plain, said, made] = live.chunks;
    assert.deepEqual(Object.keys(plain).sort(), ["content", "kind", "metadata", "seq", "timestamp"]);
    assert.deepEqual(
      { ...plain, timestamp: null },
      { seq: 1, content: "plain", kind: "artifact", timestamp: null, metadata: {} },
    );
    assert.deepEqual([said.kind, said.metadata], ["chat", { model: "m", n: [1, { deep: null }] }]);
    assert.equal(made.kind, "artifact");
    for (const { timestamp } of live.chunks) {
      assert.match(timestamp, /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$/);
      assert.ok(Date.parse(timestamp) >= begun - 1 && Date.parse(timestamp) <= Date.now(), timestamp);
    }
    const late = await connections.reader(server, client, task);
    await until("the replay", () => late.chunks.length === 3);
    assert.deepEqual(late.chunks, live.chunks);
    assert.deepEqual(await log(server, client, task), live.chunks);
  });

  test("kinds, contents and metadata that do not fit are refused alike on every path", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const paths = await emitters(connections, server, provider);
    const cases = [
      [{ content: "x", kind: "video" }, "invalid_kind"],
      [{ content: "x", kind: "Chat" }, "invalid_kind"],
      [{ content: "x", kind: 7 }, "invalid_kind"],
      [{}, "invalid_content"],
      [{ content: "x".repeat(65_537) }, "invalid_content"],
      [{ content: "é".repeat(32_769) }, "invalid_content"],
      [{ content: "x", metadata: [] }, "invalid_payload"],
      [{ content: "x", metadata: "text" }, "invalid_payload"],
      [{ content: "x", metadata: { long: "x".repeat(5_000) } }, "invalid_payload"],
      [{ content: 7 }, "invalid_payload"],
      [{ content: "x", idempotency_key: "" }, "invalid_payload"],
      [{ content: "x", idempotency_key: "k".repeat(129) }, "invalid_payload"],
      [{ content: "x", idempotency_key: "a\nb" }, "invalid_payload"],
      [{ content: "x", idempotency_key: 7 }, "invalid_payload"],
    ];
    for (const [name, path] of Object.entries(paths)) {
      for (const [chunk, reason] of cases) {
        assert.equal((await path(task, chunk)).reason, reason, `${name} ${JSON.stringify(chunk).slice(0, 60)}`);
      }
    }
    const { status, error } = await server.emit(task, provider, "x", { kind: "video" });
    assert.deepEqual([status, error.code, error.field], [422, "VALIDATION_ERROR", "kind"]);
    const now = await server.ok("GET", `/api/v1/tasks/${task.id}`, { key: client.key });
    assert.equal(now.status, "pending", "a refused chunk begins nothing");
    assert.deepEqual(await log(server, client, task), []);
  });

  test("64 KiB are counted in bytes, and may be filled", async () => {
    const { server, connections } = world;
    const { provider, task } = await cast(server);
    const paths = await emitters(connections, server, provider);
    const contents = ["x".repeat(65_536), "é".repeat(32_768), "😀".repeat(16_384)];
    let seq = 0;
    for (const [name, path] of Object.entries(paths)) {
      for (const content of contents) assert.deepEqual(await path(task, { content }), { seq: ++seq }, name);
    }
    const seen = await log(server, provider, task);
    assert.ok(seen.every((chunk, n) => chunk.content === contents[n % 3]));
  });

  test("lone surrogates are replaced on every path, everything else arrives as it was sent", async () => {
    const { server, connections } = world;
    const { provider, task } = await cast(server);
    const paths = await emitters(connections, server, provider);
    const contents = [
      ["a\ud800b", "a\ufffdb"],
      ["a\udc00\ud800b", "a\ufffd\ufffdb"],
      ["\ud83d\ude00", "😀"],
      ["\u0000\u0001\u007f\u2028\u2029\ufeff\\ud800\\", "\u0000\u0001\u007f\u2028\u2029\ufeff\\ud800\\"],
      [" \r\n\t", " \r\n\t"],
      ["__proto__", "__proto__"],
    ];
    const reader = await connections.reader(server, provider, task);
    for (const path of Object.values(paths)) {
      for (const [content] of contents) assert.ok((await path(task, { content })).seq, JSON.stringify(content));
    }
    await until("all chunks", () => reader.chunks.length === 3 * contents.length);
    assert.deepEqual(
      reader.chunks.map((chunk) => chunk.content),
      [1, 2, 3].flatMap(() => contents.map(([, want]) => want)),
    );
  });

  test("the first chunk begins the task, in the timeline too", async () => {
    const { server, connections } = world;
    const { client, provider } = await cast(server);
    const paths = await emitters(connections, server, provider);
    for (const [name, path] of Object.entries(paths)) {
      const task = await server.task(client, provider);
      assert.equal(task.status, "pending");
      await path(task, { content: "x" });
      assert.equal(
        (await server.ok("GET", `/api/v1/tasks/${task.id}`, { key: client.key })).status,
        "in_progress",
        name,
      );
      await path(task, { content: "y" });
      const timeline = await server.ok("GET", `/api/v1/tasks/${task.id}/timeline`, { key: client.key });
      assert.deepEqual(
        timeline.map((entry) => entry.event),
        ["task_created", "task_started"],
        name,
      );
    }
  });

  test("a task that has ended takes no chunk, on any path, and says in which state it is", async () => {
    const { server, connections } = world;
    const { client, provider } = await cast(server);
    const paths = await emitters(connections, server, provider);
    const endings = {
      completed: (task) => complete(server, provider, task),
      failed: (task) => server.ok("PUT", `/api/v1/tasks/${task.id}/fail`, { key: provider.key, body: {} }),
      cancelled: (task) => server.ok("POST", `/api/v1/tasks/${task.id}/cancel`, { key: client.key, body: {} }),
    };
    for (const [status, end] of Object.entries(endings)) {
      const task = await server.task(client, provider);
      await server.emit(task, provider, "in time");
      await end(task);
      for (const path of Object.values(paths)) {
        assert.deepEqual(await path(task, { content: "late" }), { reason: "task_not_active", status });
      }
      const answer = await server.emit(task, provider, "late");
      assert.deepEqual([answer.status, answer.error.code], [409, "TASK_NOT_ACTIVE"]);
      assert.deepEqual(
        (await log(server, client, task)).map((chunk) => chunk.content),
        ["in time"],
      );
    }
  });

  test("completing, failing and cancelling each end the stream once, and nothing follows", async () => {
    const { server, connections } = world;
    const { user, client, provider } = await cast(server);
    const channel = await connections.agent(server, provider);
    const error = { type: "out_of_tokens", message: "sorry", details: { left: 0 } };
    const cases = [
      ["PUT", "complete", provider, { output: { answer: [42] } }, "stream.done", { result: { answer: [42] } }],
      ["PUT", "complete", provider, {}, "stream.done", { result: null }],
      ["PUT", "fail", provider, { error }, "stream.error", { error }],
      [
        "PUT",
        "fail",
        provider,
        { error_reason: "broke" },
        "stream.error",
        { error: { type: "failed", message: "broke" } },
      ],
      ["POST", "cancel", client, {}, "stream.error", { error: { type: "cancelled" } }],
      [
        "POST",
        "cancel",
        client,
        { reason: "no need" },
        "stream.error",
        { error: { type: "cancelled", message: "no need" } },
      ],
    ];
    for (const [method, verb, who, body, event, payload] of cases) {
      const task = await server.task(client, provider);
      await server.emit(task, provider, "one");
      const readers = [await connections.reader(server, user, task), await connections.reader(server, provider, task)];
      await server.ok(method, `/api/v1/tasks/${task.id}/${verb}`, { key: who.key, body });
      for (const reader of readers) {
        await until("the end", () => reader.ends.length > 0);
        await emit(channel, task, "too late");
        await server.request(method, `/api/v1/tasks/${task.id}/${verb}`, { key: who.key, body });
        await push(reader.channel, "anything", {});
        assert.deepEqual(reader.ends, [{ event, payload, after: 1 }], verb);
        assert.deepEqual(reader.seqs(), [1]);
      }
    }
  });

  test("chunks that race with the end are before it or refused", async () => {
    const { server, connections } = world;
    const { user, client, provider } = await cast(server);
    const channel = await connections.agent(server, provider);
    for (let round = 0; round < sized(2, 5); round++) {
      const task = await server.task(client, provider);
      const reader = await connections.reader(server, user, task);
      const racing = range(1, 300).map((n) => emit(channel, task, `${n}`));
      await racing[20 * round];
      await complete(server, provider, task, "end");
      const replies = await Promise.all(racing);
      const taken = replies.filter((reply) => reply.status === "ok").map((reply) => reply.response.seq);
      const turnedAway = replies.filter((reply) => reply.status !== "ok");
      assert.ok(
        turnedAway.every((reply) => reply.response.reason === "task_not_active"),
        JSON.stringify(turnedAway[0]),
      );
      await until("the end", () => reader.ends.length > 0);
      assert.deepEqual(taken, range(1, taken.length));
      assert.deepEqual(reader.seqs(), taken);
      assert.deepEqual(reader.ends, [{ event: "stream.done", payload: { result: "end" }, after: taken.length }]);
      assert.equal((await log(server, client, task)).length, taken.length);
    }
  });

  test("who joins after the end gets everything, and then the end", async () => {
    const { server, connections } = world;
    const { user, provider, task } = await cast(server);
    for (const n of range(1, 5)) await server.emit(task, provider, `${n}`);
    await complete(server, provider, task, "all");
    const plain = await connections.reader(server, user, task);
    const resumed = await connections.reader(server, user, task, { after_seq: 3 });
    const done = await connections.reader(server, user, task, { after_seq: 5 });
    for (const [reader, seqs] of [
      [plain, range(1, 5)],
      [resumed, [4, 5]],
      [done, []],
    ]) {
      await until("the end", () => reader.ends.length > 0);
      assert.deepEqual(reader.seqs(), seqs);
      assert.deepEqual(reader.ends, [{ event: "stream.done", payload: { result: "all" }, after: seqs.length }]);
    }
  });
});

describe("order", () => {
  test("three paths in turn give one gap-free seq from 1", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const mcp = await connections.mcp(server, provider);
    const tool = (await mcp.listTools()).tools.find(({ name }) => name === "task_emit_chunk");
    assert.deepEqual(tool.inputSchema.required.toSorted(), ["content", "task_id"]);
    assert.ok(["task_id", "content", "kind"].every((name) => name in tool.inputSchema.properties));
    const overRest = await server.emit(task, provider, "a");
    assert.deepEqual([overRest.status, overRest.data], [202, { seq: 1 }]);
    const result = await mcp.callTool({
      name: "task_emit_chunk",
      arguments: { task_id: task.id, content: "b", kind: "chat" },
    });
    assert.match(result.content[0].text, /\b2\b/);

    const paths = Object.values(await emitters(connections, server, provider));
    const total = sized(15, 60);
    for (const n of range(3, total)) assert.deepEqual(await paths[n % 3](task, { content: `${n}` }), { seq: n });
    const other = await server.task(client, provider);
    assert.deepEqual(await paths[0](other, { content: "x" }), { seq: 1 }, "each task counts for itself");
    const reader = await connections.reader(server, user, task);
    await until("all chunks", () => reader.chunks.length === total);
    assert.deepEqual(reader.seqs(), range(1, total));
    assert.deepEqual(
      reader.chunks.slice(2).map((chunk) => chunk.content),
      range(3, total).map(String),
    );
  });

  test("three paths at once share one gap-free seq, and each answer names its own chunk", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const paths = await emitters(connections, server, provider);
    const reader = await connections.reader(server, user, task);
    const each = sized(20, 60);
    const emitted = Object.entries(paths).flatMap(([name, path]) =>
      range(1, each).map(async (n) => ({
        content: `${name} ${n}`,
        seq: (await path(task, { content: `${name} ${n}` })).seq,
      })),
    );
    const answers = await Promise.all(emitted);
    assert.deepEqual(
      answers.map(({ seq }) => seq).toSorted((a, b) => a - b),
      range(1, 3 * each),
    );
    await until("all chunks", () => reader.chunks.length === 3 * each);
    assert.deepEqual(reader.seqs(), range(1, 3 * each));
    for (const { content, seq } of answers) assert.equal(reader.chunks[seq - 1].content, content);
    assert.deepEqual(await log(server, client, task), reader.chunks);
    // One socket's pushes keep their order.
    const overChannel = reader.chunks
      .filter(({ content }) => content.startsWith("channel"))
      .map(({ content }) => Number(content.split(" ")[1]));
    assert.deepEqual(overChannel, range(1, each));
  });

  test("chunks that land during a join are neither missed nor doubled", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    const [joiners, batch] = [sized(6, 60), 25];
    const total = 2 * batch * joiners;
    const mounts = [
      ["/socket/hirer", user.token],
      ["/socket/agent", client.key],
    ];
    const sockets = await Promise.all(range(1, joiners).map((n) => connections.socket(server, ...mounts[n % 2])));
    const readers = [];
    for (const [n, socket] of sockets.entries()) {
      // Each join is sent between two batches, neither of which has been answered.
      const first = 2 * batch * n + 1;
      const [, reader] = await Promise.all([
        emitMany(channel, task, first, first + batch - 1),
        connections.follow(socket, task),
        emitMany(channel, task, first + batch, first + 2 * batch - 1),
      ]);
      readers.push(reader);
    }
    await complete(server, provider, task);
    for (const reader of readers) {
      await until("the end", () => reader.ends.length > 0);
      assert.deepEqual(reader.seqs(), range(1, total));
      assert.deepEqual(
        reader.ends.map((end) => end.after),
        [total],
      );
    }
  });

  test("readers that come and go disturb nobody", async () => {
    const { server, connections } = world;
    const { user, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    const constant = await connections.reader(server, user, task);
    const total = sized(200, 1_500);
    let over = false;
    const visiting = range(1, 5).map(async () => {
      const socket = await connections.socket(server, "/socket/hirer", user.token);
      let visits = 0;
      for (; !over || visits === 0; visits++) {
        const reader = await connections.follow(socket, task);
        const upto = reader.joined.response.seq;
        await until("its replay", () => reader.chunks.length >= upto);
        assert.deepEqual(reader.seqs(), range(1, reader.chunks.length));
        await new Promise((resolve) => reader.channel.leave().receive("ok", resolve));
      }
    });
    const seqs = await emitMany(channel, task, 1, total, { atOnce: 50 });
    over = true;
    await Promise.all(visiting);
    assert.deepEqual(seqs, range(1, total));
    await until("all chunks", () => constant.chunks.length === total);
    assert.deepEqual(constant.seqs(), range(1, total));
  });
});

describe("idempotency keys", () => {
  test("the same key is the same chunk, whichever path it comes by", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const paths = await emitters(connections, server, provider);
    const reader = await connections.reader(server, user, task);
    let seq = 0;
    for (const first of Object.keys(paths)) {
      const chunk = { content: `first by ${first}`, idempotency_key: `key of ${first}` };
      seq++;
      assert.deepEqual(await paths[first](task, chunk), { seq });
      for (const path of Object.values(paths)) {
        assert.deepEqual(await path(task, chunk), { seq });
        assert.equal((await path(task, { ...chunk, content: "other" })).reason, "idempotency_mismatch");
      }
    }
    await until("the chunks", () => reader.chunks.length === 3);
    assert.equal((await paths.rest(task, { content: "unnamed" })).seq, 4);
    assert.equal((await paths.rest(task, { content: "unnamed" })).seq, 5, "without a key nothing is the same");
    const contents = (await log(server, client, task)).map((chunk) => chunk.content);
    assert.deepEqual(contents, ["first by rest", "first by channel", "first by mcp", "unnamed", "unnamed"]);
    await until("the chunks", () => reader.chunks.length === 5);
    assert.deepEqual(reader.seqs(), range(1, 5));
  });

  test("X-Idempotency-Key is a key as the field is, and both name the same chunk", async () => {
    const { server } = world;
    const { provider, task } = await cast(server);
    const send = (key, body = { content: "x" }) =>
      server.request("POST", `/api/v1/tasks/${task.id}/chunk`, {
        key: provider.key,
        body,
        headers: { "x-idempotency-key": key },
      });
    assert.equal((await send("a")).data.seq, 1);
    assert.equal((await send("a")).data.seq, 1);
    assert.equal((await server.emit(task, provider, "x", { idempotency_key: "a" })).data.seq, 1);
    assert.equal((await send("b")).data.seq, 2);
    const long = await send("k".repeat(129));
    assert.deepEqual([long.status, long.error.code], [422, "VALIDATION_ERROR"]);
    assert.equal((await send("k".repeat(128))).data.seq, 3);
  });

  test("a key belongs to its task", async () => {
    const { server } = world;
    const { client, provider, task } = await cast(server);
    const other = await server.task(client, provider);
    await server.emit(task, provider, "1");
    assert.equal((await server.emit(task, provider, "x", { idempotency_key: "k" })).data.seq, 2);
    assert.equal((await server.emit(other, provider, "y", { idempotency_key: "k" })).data.seq, 1);
  });

  test("the same key many times at once is one chunk", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const paths = Object.values(await emitters(connections, server, provider));
    for (const key of ["k1", "k2", "k3"]) {
      const answers = await Promise.all(
        range(1, sized(12, 30)).map((n) => paths[n % 3](task, { content: key, idempotency_key: key })),
      );
      assert.equal(new Set(answers.map((answer) => answer.seq)).size, 1, JSON.stringify(answers));
    }
    assert.deepEqual(
      (await log(server, client, task)).map((chunk) => chunk.content),
      ["k1", "k2", "k3"],
    );
  });

  test("a retry that arrives after the task's end is answered with its seq; a new chunk is not", async () => {
    const { server, connections } = world;
    const { provider, task } = await cast(server);
    await server.emit(task, provider, "x", { idempotency_key: "k" });
    await complete(server, provider, task);
    const paths = await emitters(connections, server, provider);
    for (const path of Object.values(paths)) {
      assert.deepEqual(await path(task, { content: "x", idempotency_key: "k" }), { seq: 1 });
      assert.equal((await path(task, { content: "x", idempotency_key: "new" })).reason, "task_not_active");
    }
  });
});
