// Readers that take few bytes or none, and streams that leave memory while they are quiet.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { emit, emitMany } from "./lib/emitting.mjs";
import { RawSocket } from "./lib/raw.mjs";
import { cast, PATIENCE_MS, Server, sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { complete, Connections, metric, range, ROOMY } from "../harness/streams.mjs";

const MEGABYTES_20 = 320;
/** At least 12 MiB, which is more than the kernel and the stream's memory hold together. */
const OVERFLOWING = sized(192, MEGABYTES_20);

/** Streams `count` chunks of 64 KiB. */
const flood = (channel, task, count, atOnce = 2) =>
  emitMany(channel, task, 1, count, { atOnce, content: (n) => `${n}:`.padEnd(65_536, "x") });

// These wait for the node's clock, so they wait together.
describe("slow readers and quiet streams", { concurrency: true }, () => {
  test("a reader that stops taking bytes holds nobody up, and later gets every chunk once, in order", async () => {
    const server = await Server.start({ set: ROOMY });
    const connections = new Connections();
    try {
      const { user, provider, task } = await cast(server);
      const topic = `task_stream:${task.id}`;
      const slow = await RawSocket.open(server, "/socket/hirer", user.token);
      assert.equal((await slow.ask(topic, "phx_join", {})).status, "ok");
      slow.stopReading();
      const fast = await connections.reader(server, user, task);
      const channel = await connections.agent(server, provider);
      assert.deepEqual(await flood(channel, task, OVERFLOWING), range(1, OVERFLOWING));
      await until("the fast reader has all", () => fast.chunks.length === OVERFLOWING);
      assert.deepEqual(fast.seqs(), range(1, OVERFLOWING));
      assert.ok((await metric(server, "muster_readers_lagged_total")) >= 1);
      assert.ok((await metric(server, "muster_stream_memory_bytes")) <= 4 * 1_048_576, "memory is bounded meanwhile");
      assert.ok(slow.events(topic, "stream.chunk").length < OVERFLOWING / 2, "it was slow indeed");

      slow.goOnReading();
      await until(
        "the slow reader has all",
        () => slow.events(topic, "stream.chunk").length >= OVERFLOWING,
        2 * PATIENCE_MS,
      );
      // Caught up, it is live again.
      await emit(channel, task, "live");
      await until("it is live again", () => slow.events(topic, "stream.chunk").length > OVERFLOWING);
      const seen = slow.events(topic, "stream.chunk");
      assert.deepEqual(
        seen.map((chunk) => chunk.seq),
        range(1, OVERFLOWING + 1),
      );
      assert.ok(
        seen
          .slice(0, -1)
          .every((chunk) => chunk.content.length === 65_536 && chunk.content.startsWith(`${chunk.seq}:`)),
      );
      assert.deepEqual([slow.closed, slow.events(topic, "phx_error")], [false, []]);
      slow.end();
    } finally {
      await connections.close();
      await server.end();
    }
  });

  test("a reader that takes nothing for too long gets phx_error, one that takes a little does not, and both get all", async () => {
    const server = await Server.start({ set: [...ROOMY, "limits.reader_stall_timeout_ms=6000"] });
    const connections = new Connections();
    try {
      const { user, client, provider, task } = await cast(server);
      const quietTask = await server.task(client, provider);
      const quiet = await connections.reader(server, user, quietTask);
      const topic = `task_stream:${task.id}`;
      const open = () => RawSocket.open(server, "/socket/hirer", user.token);
      const [stalled, dripping] = [await open(), await open()];
      const joinRefs = new Map();
      for (const raw of [stalled, dripping]) {
        const ref = raw.send(topic, "phx_join", {});
        joinRefs.set(raw, ref);
        await until("joined", () =>
          raw.messages.some(([, itsRef, , event]) => itsRef === ref && event === "phx_reply"),
        );
        raw.stopReading();
      }
      const channel = await connections.agent(server, provider);
      // From the first chunk on: the flood alone may take longer than a reader may take nothing.
      let enough;
      const isEnough = new Promise((resolve) => (enough = () => resolve("enough")));
      const dripped = (async () => {
        // As much at a time as makes room: a kernel announces no less than a share of its buffer.
        while ((await Promise.race([dripping.read(1_048_576), isEnough])) !== "enough") await sleep(600);
      })();
      const stalls = () => metric(server, "muster_readers_stalled_total");
      try {
        await flood(channel, task, MEGABYTES_20);
        await until("the stall is noticed", async () => (await stalls()) >= 1);
      } finally {
        enough();
      }
      await dripped;
      for (const raw of [stalled, dripping]) raw.goOnReading();
      await until("the stalled reader is told", () => stalled.events(topic, "phx_error").length === 1);
      assert.deepEqual(stalled.events(topic, "phx_error"), [{ reason: "reader_stalled" }]);
      await until(
        "the dripping reader has all",
        () => dripping.events(topic, "stream.chunk").length === MEGABYTES_20,
        2 * PATIENCE_MS,
      );
      assert.deepEqual(
        dripping.events(topic, "stream.chunk").map((chunk) => chunk.seq),
        range(1, MEGABYTES_20),
      );
      assert.deepEqual(dripping.events(topic, "phx_error"), []);
      assert.equal(await stalls(), 1);
      assert.deepEqual([quiet.errors, quiet.channel.state], [[], "joined"], "who has nothing to read stalls nothing");

      // The socket lives: the reader joins again where it was.
      assert.equal(stalled.closed, false);
      const got = stalled.events(topic, "stream.chunk").length;
      assert.ok(got < MEGABYTES_20);
      assert.equal((await stalled.ask(topic, "phx_join", { after_seq: got })).status, "ok");
      await until(
        "the stalled reader has all",
        () => stalled.events(topic, "stream.chunk").length >= MEGABYTES_20,
        2 * PATIENCE_MS,
      );
      assert.deepEqual(
        stalled.events(topic, "stream.chunk").map((chunk) => chunk.seq),
        range(1, MEGABYTES_20),
      );
      for (const raw of [stalled, dripping]) raw.end();
    } finally {
      await connections.close();
      await server.end();
    }
  });

  test("a reader that falls behind is counted, also when chunks come in larger portions than are read at once", async () => {
    const server = await Server.start({ set: [...ROOMY, "limits.stream_read_bytes_max=65536"] });
    const connections = new Connections();
    try {
      const { user, provider, task } = await cast(server);
      const topic = `task_stream:${task.id}`;
      const slow = await RawSocket.open(server, "/socket/hirer", user.token);
      assert.equal((await slow.ask(topic, "phx_join", {})).status, "ok");
      slow.stopReading();
      const channel = await connections.agent(server, provider);
      await flood(channel, task, OVERFLOWING, 16);
      assert.ok(slow.events(topic, "stream.chunk").length < OVERFLOWING, "it was slow indeed");
      assert.ok((await metric(server, "muster_readers_lagged_total")) >= 1);
      slow.end();
    } finally {
      await connections.close();
      await server.end();
    }
  });

  test("streams that memory has let go are read again from the store", async () => {
    const forgetful = [
      "stream.finished_replay_ms=100",
      "stream.idle_unload_ms=100",
      "limits.stream_buffer_chunks_max=5",
    ];
    const server = await Server.start({ set: [...ROOMY, ...forgetful] });
    const connections = new Connections();
    try {
      const { user, client, provider, task } = await cast(server);
      const running = await server.task(client, provider);
      for (const one of [task, running]) {
        for (const n of range(1, 12)) await server.emit(one, provider, `${n}`, { idempotency_key: `k${n}` });
      }
      // A reader that has been told the end does not keep a stream in memory, and is not disturbed when it goes.
      const early = await connections.reader(server, user, task);
      await complete(server, provider, task, "end");
      await until("the end", () => early.ends.length === 1);
      await until("both are let go", async () => (await metric(server, "muster_streams")) === 0);
      assert.deepEqual([early.errors, early.channel.state, early.ends.length], [[], "joined", 1]);

      const plain = await connections.reader(server, user, task);
      assert.deepEqual(plain.joined.response, { seq: 12, first_seq: 8, status: "completed", truncated: true });
      const whole = await connections.reader(server, user, task, { after_seq: 0 });
      for (const [reader, seqs] of [
        [plain, range(8, 12)],
        [whole, range(1, 12)],
      ]) {
        await until("the end", () => reader.ends.length > 0);
        assert.deepEqual(reader.seqs(), seqs);
        assert.deepEqual(reader.ends, [{ event: "stream.done", payload: { result: "end" }, after: seqs.length }]);
      }
      assert.equal((await server.emit(task, provider, "late")).status, 409);
      assert.deepEqual((await server.emit(task, provider, "1", { idempotency_key: "k1" })).data, { seq: 1 });

      assert.deepEqual((await server.emit(running, provider, "1", { idempotency_key: "k1" })).data, { seq: 1 });
      assert.deepEqual((await server.emit(running, provider, "13")).data, { seq: 13 });
      const reader = await connections.reader(server, user, running, { after_seq: 0 });
      await until("all chunks", () => reader.chunks.length === 13);
      assert.deepEqual(reader.seqs(), range(1, 13));
      assert.equal((await server.ok("GET", `/api/v1/tasks/${running.id}`, { key: client.key })).status, "in_progress");
    } finally {
      await connections.close();
      await server.end();
    }
  });

  test("a stream that somebody reads stays, however quiet it is", async () => {
    const server = await Server.start({
      set: [...ROOMY, "stream.finished_replay_ms=100", "stream.idle_unload_ms=100"],
    });
    const connections = new Connections();
    try {
      const { user, client, provider, task } = await cast(server);
      const unread = await server.task(client, provider);
      const reader = await connections.reader(server, user, task);
      await server.emit(unread, provider, "x");
      // Both were opened at the same time: when the unread one is gone, the other was looked at too.
      await until("the unread one is let go", async () => (await metric(server, "muster_streams")) === 1);
      await server.emit(task, provider, "after a while");
      await until("the chunk", () => reader.chunks.length === 1);
      assert.deepEqual([reader.errors, reader.seqs()], [[], [1]]);
    } finally {
      await connections.close();
      await server.end();
    }
  });
});
