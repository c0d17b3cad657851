// Replay to late readers, from memory and from the store.

import assert from "node:assert/strict";
import { test } from "node:test";
import { onNode } from "../harness/node.mjs";
import { emit, emitMany } from "./lib/emitting.mjs";
import { cast, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { complete, emitters, log, metric, range } from "../harness/streams.mjs";

onNode("a small memory", ["limits.stream_buffer_chunks_max=10", "limits.stream_read_bytes_max=2048"], (world) => {
  test("a plain join replays what memory holds, after_seq reaches the rest", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    await emitMany(channel, task, 1, 100);
    const cases = [
      [{}, { seq: 100, first_seq: 91, status: "in_progress", truncated: true }, range(91, 100)],
      [{ after_seq: null }, { seq: 100, first_seq: 91, status: "in_progress", truncated: true }, range(91, 100)],
      [{ after_seq: 0 }, { seq: 100, first_seq: 1, status: "in_progress", truncated: false }, range(1, 100)],
      [{ after_seq: 37 }, { seq: 100, first_seq: 38, status: "in_progress", truncated: false }, range(38, 100)],
      [{ after_seq: 90 }, { seq: 100, first_seq: 91, status: "in_progress", truncated: false }, range(91, 100)],
      [{ after_seq: 99 }, { seq: 100, first_seq: 100, status: "in_progress", truncated: false }, [100]],
      [{ after_seq: 100 }, { seq: 100, first_seq: 0, status: "in_progress", truncated: false }, []],
    ];
    const readers = [];
    for (const [params, response, seqs] of cases) {
      const reader = await connections.reader(server, user, task, params);
      assert.deepEqual(reader.joined, { status: "ok", response }, JSON.stringify(params));
      readers.push([reader, seqs]);
    }
    await emitMany(channel, task, 101, 110);
    for (const [reader, seqs] of readers) {
      await until("all chunks", () => reader.chunks.at(-1)?.seq === 110);
      assert.deepEqual(reader.seqs(), [...seqs, ...range(101, 110)]);
    }
    assert.equal((await log(server, client, task)).length, 110);
  });

  test("an invalid after_seq is refused, and the socket goes on", async () => {
    const { server, connections } = world;
    const { user, task } = await cast(server);
    const socket = await connections.socket(server, "/socket/hirer", user.token);
    for (const after_seq of [-1, 1.5, "1", true, {}, 1e300]) {
      const { channel, joined } = await connections.follow(socket, task, { after_seq });
      assert.equal(joined.status, "error", String(after_seq));
      assert.equal(joined.response.reason, "invalid_payload", String(after_seq));
      channel.leave();
    }
    assert.equal(socket.isConnected(), true);
    assert.equal((await connections.follow(socket, task)).joined.status, "ok");
  });

  test("after_seq replays nothing up to it, not even when the stream has not come that far", async () => {
    const { server, connections } = world;
    const { user, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    await emitMany(channel, task, 1, 3);
    const ahead = await connections.reader(server, user, task, { after_seq: 5 });
    assert.equal(ahead.joined.status, "ok");
    await emitMany(channel, task, 4, 8);
    await until("the newest", () => ahead.chunks.at(-1)?.seq === 8);
    assert.deepEqual(ahead.seqs(), [6, 7, 8]);
  });

  test("readers that catch up from the store while chunks arrive see each once, in order", async () => {
    const { server, connections } = world;
    const { user, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    const [total, readerCount] = sized([400, 6], [2_000, 20]);
    let emitted = 0;
    const producing = emitMany(channel, task, 1, total, { atOnce: 100, content: (n) => `${(emitted = n)}` });
    const readers = await Promise.all(
      range(1, readerCount).map(async (n) => {
        await until("the producer is there", () => emitted >= (n * total) / (readerCount + 2));
        const after_seq = n % 2 ? 0 : (n * total) / 50;
        return { reader: await connections.reader(server, user, task, { after_seq }), after_seq };
      }),
    );
    await producing;
    for (const { reader, after_seq } of readers) {
      await until("all chunks", () => reader.chunks.at(-1)?.seq === total);
      assert.deepEqual(reader.seqs(), range(after_seq + 1, total));
    }
  });

  test("a reader whose connection breaks again and again misses nothing and sees nothing twice", async () => {
    const { server, connections } = world;
    const { user, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    let last = 0;
    const reader = await connections.reader(server, user, task, () => ({ after_seq: last }));
    reader.channel.on("stream.chunk", (chunk) => (last = chunk.seq));
    let joins = 0;
    reader.channel.joinPush.receive("ok", () => joins++);
    const total = sized(450, 1_500);
    const producing = emitMany(channel, task, 1, total, { atOnce: 25 });
    for (const share of [2 / 15, 1 / 3, 0.6, 0.8]) {
      await until("it has come so far", () => last >= share * total);
      reader.socket.conn.close();
      const before = joins;
      await until("it is back", () => joins > before);
    }
    await producing;
    await until("all chunks", () => last === total);
    assert.deepEqual(reader.seqs(), range(1, total));
  });

  test("the same keys many times at once are one chunk each, though memory holds none, and readers see what is stored", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const reader = await connections.reader(server, user, task, { after_seq: 0 });
    const channel = await connections.agent(server, provider);
    const total = sized(100, 400);
    for (let round = 0; round < total / 20; round++) {
      const keys = range(1, 20).map((n) => `${round}-${n}`);
      const sent = [...keys, ...keys, ...keys].map((key) => emit(channel, task, key, { idempotency_key: key }));
      for (const answer of await Promise.all(sent)) assert.equal(answer.status, "ok", JSON.stringify(answer));
    }
    const stored = await log(server, client, task);
    assert.deepEqual([stored.length, new Set(stored.map((chunk) => chunk.content)).size], [total, total]);
    await until("the reader has all", () => reader.chunks.length >= total);
    assert.deepEqual(
      reader.chunks.map((chunk) => [chunk.seq, chunk.content]),
      stored.map((chunk) => [chunk.seq, chunk.content]),
    );
  });

  test("a key is known after its chunk has left memory", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const paths = await emitters(connections, server, provider);
    assert.deepEqual(await paths.rest(task, { content: "first", idempotency_key: "k1" }), { seq: 1 });
    const channel = await connections.agent(server, provider);
    await emitMany(channel, task, 2, 60);
    for (const path of Object.values(paths)) {
      assert.deepEqual(await path(task, { content: "first", idempotency_key: "k1" }), { seq: 1 });
    }
    const other = { key: provider.key, body: { content: "other", idempotency_key: "k1" } };
    const { error } = await server.request("POST", `/api/v1/tasks/${task.id}/chunk`, other);
    assert.equal(error?.code, "IDEMPOTENCY_MISMATCH");
    assert.equal((await log(server, client, task)).length, 60);
  });
});

onNode("memory by bytes", ["limits.stream_buffer_bytes_max=20000"], (world) => {
  test("memory is bounded by bytes too, and the store has what it let go", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    await emitMany(channel, task, 1, 50, { content: () => "x".repeat(2_000) });
    const plain = await connections.reader(server, user, task);
    const { first_seq, truncated } = plain.joined.response;
    assert.equal(truncated, true);
    assert.ok(first_seq > 40 && first_seq <= 50, `${first_seq}`);
    const whole = await connections.reader(server, user, task, { after_seq: 0 });
    await until("all chunks", () => whole.chunks.length === 50 && plain.chunks.length === 51 - first_seq);
    assert.deepEqual(plain.seqs(), range(first_seq, 50));
    assert.deepEqual(whole.seqs(), range(1, 50));
    assert.ok((await metric(server, "muster_stream_memory_bytes")) <= 20_000);
    assert.equal((await log(server, client, task)).length, 50);
  });

  test("a chunk larger than memory may be is replayed from the store, and the end is told", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    await server.emit(task, provider, "x".repeat(60_000));
    await complete(server, provider, task, "end");
    const reader = await connections.reader(server, user, task, { after_seq: 0 });
    await until("the end", () => reader.ends.length > 0);
    assert.deepEqual([reader.seqs(), reader.ends.length], [[1], 1]);
    const part = await server.ok("GET", `/api/v1/tasks/${task.id}/stream?after=0`, { key: client.key });
    assert.deepEqual([part.chunks.length, part.more, part.status], [1, false, "completed"]);
    assert.equal(part.result, "end", "this is the end, so the part says how the task ended");
  });
});
