// The rates of chunks for a stream and an agent, and the defaults of streams.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { describe, test } from "node:test";
import { onNode } from "../harness/node.mjs";
import { emit } from "./lib/emitting.mjs";
import { binary, cast, Server, sleep } from "../harness/server.mjs";
import { Connections, emitters, log, range, rate } from "../harness/streams.mjs";

// A token a second, so that what is taken besides the burst can be counted by the clock.
onNode("rates", [`limits.chunks_per_stream=${rate(10, 1)}`, `limits.chunks_per_agent=${rate(100_000)}`], (world) => {
  test("over a stream's rate a push answers rate_limited with a wait that is enough, and nothing is closed", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    const begun = Date.now();
    const replies = await Promise.all(range(1, 25).map((n) => emit(channel, task, `${n}`)));
    const most = 10 + (Date.now() - begun) / 1_000;
    const taken = replies.filter((reply) => reply.status === "ok");
    const over = replies.filter((reply) => reply.status === "error");
    assert.ok(taken.length >= 10 && taken.length <= most, `${taken.length} taken, of ${most} at most`);
    assert.deepEqual(
      taken.map((reply) => reply.response.seq),
      range(1, taken.length),
      "refused chunks take no seq",
    );
    for (const { response } of over) {
      assert.equal(response.reason, "rate_limited");
      const { retry_after_ms: wait } = response;
      assert.ok(Number.isInteger(wait) && wait > 0 && wait <= 2_500, `${wait}`);
    }
    assert.equal(channel.socket.isConnected(), true);
    assert.equal(channel.state, "joined");
    // The bucket is the stream's own.
    const other = await server.task(client, provider);
    assert.equal((await emit(channel, other, "x")).status, "ok");
    const refusal = await emit(channel, task, "now");
    await sleep(refusal.status === "ok" ? 0 : refusal.response.retry_after_ms);
    assert.equal((await emit(channel, task, "again")).status, "ok");
  });

  test("over the rate REST answers 429 with Retry-After, and MCP an error", async () => {
    const { server, connections } = world;
    const { provider, task } = await cast(server);
    const mcp = await connections.mcp(server, provider);
    const begun = Date.now();
    const answers = await Promise.all(range(1, 20).map((n) => server.emit(task, provider, `${n}`)));
    const over = answers.filter((answer) => answer.status !== 202);
    const least = 10 - (Date.now() - begun) / 1_000;
    assert.ok(over.length >= least && over.length <= 10, `${over.length} refused, of ${least} at least`);
    for (const { status, error, headers } of over) {
      assert.deepEqual([status, error.code, error.details.reason], [429, "RATE_LIMIT_EXCEEDED", "rate_limited"]);
      assert.ok(error.details.retry_after_ms > 0);
      assert.match(headers.get("retry-after"), /^[1-9]\d*$/);
      assert.ok(Number(headers.get("retry-after")) * 1_000 >= error.details.retry_after_ms);
    }
    const calls = await Promise.all(
      range(1, 20).map(() => mcp.callTool({ name: "task_emit_chunk", arguments: { task_id: task.id, content: "x" } })),
    );
    const refusals = calls.filter((call) => call.isError).map((call) => JSON.parse(call.content[0].text));
    assert.ok(refusals.length > 0, "the same bucket");
    assert.ok(refusals.every(({ reason, retry_after_ms }) => reason === "rate_limited" && retry_after_ms > 0));
  });

  test("a first chunk over the rate begins nothing", async () => {
    const { server } = world;
    const { client, provider, task } = await cast(server);
    const answers = await Promise.all(range(1, 20).map((n) => server.emit(task, provider, `${n}`)));
    assert.ok(answers.some((answer) => answer.status === 429));
    const seen = await log(server, client, task);
    assert.equal(seen.length, answers.filter((answer) => answer.status === 202).length);
    assert.deepEqual(
      seen.map((chunk) => chunk.seq),
      range(1, seen.length),
    );
  });
});

onNode("rates of agents", [`limits.chunks_per_agent=${rate(10, 1)}`], (world) => {
  test("an agent's rate covers all its streams and paths, and nobody else's", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const [other, second] = [await server.agent(), await server.task(client, provider)];
    const othersTask = await server.task(client, other);
    const paths = await emitters(connections, server, provider);
    const begun = Date.now();
    const answers = await Promise.all(
      range(1, 30).map((n) => Object.values(paths)[n % 3](n % 2 ? task : second, { content: `${n}` })),
    );
    const most = 10 + (Date.now() - begun) / 1_000;
    const taken = answers.filter((answer) => answer.seq);
    assert.ok(taken.length >= 10 && taken.length <= most, `${taken.length} taken, of ${most} at most`);
    assert.ok(
      answers
        .filter((answer) => !answer.seq)
        .every((answer) => answer.reason === "rate_limited" && answer.retry_after_ms > 0),
    );
    assert.equal((await server.emit(othersTask, other, "x")).status, 202);
  });
});

describe("defaults", () => {
  const config = () => spawnSync(binary(), ["config"], { encoding: "utf8", env: { PATH: process.env.PATH } }).stdout;

  test("by default chunks are acknowledged when durable and kept for a day, and buffers are bounded", () => {
    // Tasks and conversations have a retention of their own.
    const value = (name) =>
      config()
        .replace(/^\[(tasks|conversations)\](\n.+)+/gm, "")
        .match(new RegExp(`^${name} = (.*)$`, "m"))?.[1];
    const wanted = {
      ack: '"durable"',
      finished_replay_ms: 600_000,
      retention_ms: 86_400_000,
      stream_buffer_chunks_max: 10_000,
      stream_buffer_bytes_max: 4 * 1_048_576,
      outbound_queue_bytes_max: 1_048_576,
      reader_stall_timeout_ms: 30_000,
      chunk_content_bytes_max: 65_536,
    };
    for (const [name, want] of Object.entries(wanted)) assert.equal(value(name), String(want), name);
  });

  test("the defaults are 200/s with a burst of 400 for a stream, 2,000/s with 4,000 for an agent", async () => {
    const section = (name) => {
      const lines = config().split(`[limits.${name}]`)[1].split("[")[0];
      return Object.fromEntries([...lines.matchAll(/(\w+) = (\d+)/g)].map(([, key, value]) => [key, Number(value)]));
    };
    assert.deepEqual(section("chunks_per_stream"), { tokens: 200, period_ms: 1_000, burst: 400 });
    assert.deepEqual(section("chunks_per_agent"), { tokens: 2_000, period_ms: 1_000, burst: 4_000 });
    const server = await Server.start();
    const connections = new Connections();
    try {
      const { provider, task } = await cast(server);
      const channel = await connections.agent(server, provider);
      const begun = Date.now();
      const replies = await Promise.all(range(1, 900).map((n) => emit(channel, task, `${n}`)));
      const taken = replies.filter((reply) => reply.status === "ok").length;
      const seconds = (Date.now() - begun) / 1_000;
      assert.ok(taken >= 400 && taken <= 402 + 200 * seconds, `${taken} taken in ${seconds} s`);
      assert.ok(replies.every((reply) => reply.status === "ok" || reply.response.reason === "rate_limited"));
    } finally {
      await connections.close();
      await server.end();
    }
  });
});
