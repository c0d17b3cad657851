// What a stream keeps when its node is killed or its actor crashes.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import { onNode } from "../harness/node.mjs";
import { join } from "../harness/phoenix.mjs";
import { emit, emitMany } from "./lib/emitting.mjs";
import { cast, Server, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { complete, Connections, emitters, log, range, ROOMY } from "../harness/streams.mjs";

describe("restarts of the node", () => {
  test("what was acknowledged is there after kill -9, and retried keys double nothing", async () => {
    const server = await Server.start({ set: ROOMY });
    try {
      const { user, client, provider, task } = await cast(server);
      const seqOf = new Map();
      let next = 1;
      const sent = new Set();
      const lives = sized(3, 10);
      for (let life = 1; life <= lives; life++) {
        const connections = new Connections();
        const channel = await connections.agent(server, provider);
        // What was sent and not acknowledged before is sent again first, in its order.
        const queue = [...range(1, next - 1).filter((n) => !seqOf.has(n)), ...range(next, next + 399)];
        let acknowledged = 0;
        const pushing = queue.map(async (n) => {
          sent.add(n);
          const reply = await emit(channel, task, `${n}`, { idempotency_key: `k${n}` });
          if (reply.status !== "ok") return;
          assert.ok(!seqOf.has(n) || seqOf.get(n) === reply.response.seq);
          seqOf.set(n, reply.response.seq);
          // Right behind an acknowledgement: what it promised has to be true by now.
          if (++acknowledged === 37 * life && life < lives) server.process.kill("SIGKILL");
        });
        next += 400;
        if (life === lives) {
          await Promise.all(pushing);
          await server.kill();
        }
        await server.exited;
        await connections.close();
        await server.startAgain();
        const stored = await log(server, client, task);
        assert.deepEqual(
          stored.map((chunk) => chunk.seq),
          range(1, stored.length),
        );
        for (const [n, seq] of seqOf) assert.equal(stored[seq - 1]?.content, `${n}`);
        assert.equal(new Set(stored.map((chunk) => chunk.content)).size, stored.length, "nothing is doubled");
      }
      assert.equal(seqOf.size, sent.size);
      const connections = new Connections();
      const reader = await connections.reader(server, user, task);
      await until("the replay", () => reader.chunks.length === seqOf.size);
      assert.deepEqual(reader.seqs(), range(1, seqOf.size));
      // Keys and seq go on in a new life.
      const paths = await emitters(connections, server, provider);
      for (const path of Object.values(paths))
        assert.deepEqual(await path(task, { content: "1", idempotency_key: "k1" }), { seq: seqOf.get(1) });
      assert.deepEqual(await paths.rest(task, { content: "new" }), { seq: seqOf.size + 1 });
      await connections.close();
    } finally {
      await server.end();
    }
  });

  test("how a task ended survives kill -9", async () => {
    const server = await Server.start({ set: ROOMY });
    const connections = new Connections();
    try {
      const { user, client, provider, task } = await cast(server);
      const [failed, cancelled] = [await server.task(client, provider), await server.task(client, provider)];
      for (const one of [task, failed, cancelled]) await server.emit(one, provider, "x");
      await complete(server, provider, task, { sum: 3 });
      await server.ok("PUT", `/api/v1/tasks/${failed.id}/fail`, {
        key: provider.key,
        body: { error: { type: "t", n: 1 } },
      });
      await server.ok("POST", `/api/v1/tasks/${cancelled.id}/cancel`, { key: client.key, body: {} });
      await server.kill();
      await server.startAgain();
      const ends = [
        [task, "stream.done", { result: { sum: 3 } }],
        [failed, "stream.error", { error: { type: "t", n: 1 } }],
        [cancelled, "stream.error", { error: { type: "cancelled" } }],
      ];
      for (const [one, event, payload] of ends) {
        const reader = await connections.reader(server, user, one);
        await until("the end", () => reader.ends.length > 0);
        assert.deepEqual(reader.ends, [{ event, payload, after: 1 }]);
        assert.equal((await server.emit(one, provider, "late")).status, 409);
      }
    } finally {
      await connections.close();
      await server.end();
    }
  });

  test("stream.ack = memory acknowledges with the same seqs, and an orderly end loses nothing", async () => {
    const server = await Server.start({ set: [...ROOMY, "stream.ack=memory"] });
    const connections = new Connections();
    try {
      const { user, client, provider, task } = await cast(server);
      const channel = await connections.agent(server, provider);
      const reader = await connections.reader(server, user, task);
      assert.deepEqual(await emitMany(channel, task, 1, 500), range(1, 500));
      assert.equal((await emit(channel, task, "k", { idempotency_key: "k" })).response.seq, 501);
      assert.equal((await emit(channel, task, "k", { idempotency_key: "k" })).response.seq, 501);
      await until("all chunks", () => reader.chunks.length === 501);
      await connections.close();
      assert.equal((await server.stop()).code, 0);
      await server.startAgain();
      assert.deepEqual(
        (await log(server, client, task)).map((chunk) => chunk.seq),
        range(1, 501),
      );
      assert.equal((await server.emit(task, provider, "k", { idempotency_key: "k" })).data.seq, 501);
    } finally {
      await connections.close();
      await server.end();
    }
  });

  test("once the store has dropped a finished stream, a join says truncated and tells the end", async () => {
    const server = await Server.start({ set: [...ROOMY, "stream.retention_ms=1ms"] });
    const connections = new Connections();
    try {
      const { user, client, provider, task } = await cast(server);
      const running = await server.task(client, provider);
      for (const one of [task, task, running])
        await server.emit(one, provider, "x", { idempotency_key: String(Math.random()) });
      await complete(server, provider, task, "kept");
      const streamed = await server.task(client, provider);
      for (const text of ["The only ", "copy."]) await server.emit(streamed, provider, text);
      await complete(server, provider, streamed);
      // Old streams are dropped soon after a start.
      await server.kill();
      await server.startAgain();
      await until("the stream is dropped", () => server.logs.includes("purged expired rows"));
      for (const params of [{}, { after_seq: 0 }, { after_seq: 1 }]) {
        const reader = await connections.reader(server, user, task, params);
        assert.deepEqual(
          reader.joined.response,
          { seq: 0, first_seq: 0, status: "completed", truncated: true },
          JSON.stringify(params),
        );
        await until("the end", () => reader.ends.length > 0);
        assert.deepEqual(reader.ends, [{ event: "stream.done", payload: { result: "kept" }, after: 0 }]);
      }
      const { output } = await server.ok("GET", `/api/v1/tasks/${streamed.id}`, { key: client.key });
      assert.equal(output, "The only copy.", "a task without a result keeps its text");
      const watched = await muster(["task", "watch", task.id, "--url", server.url, "--token", user.token]);
      assert.deepEqual([watched.code, /its output has expired/.test(watched.stderr)], [1, true]);
      const still = await connections.reader(server, user, running);
      assert.deepEqual(still.joined.response, { seq: 1, first_seq: 1, status: "in_progress", truncated: false });
    } finally {
      await connections.close();
      await server.end();
    }
  });
});

onNode("crash drills", ["drills.enabled=true"], (world) => {
  const crash = (task) =>
    world.server.ok("POST", `/api/v1/admin/drills/streams/${task.id}/crash`, { token: world.server.adminToken });

  test("readers of a crashed stream are told, come back, and miss nothing", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const neighbourTask = await server.task(client, provider);
    await server.emit(neighbourTask, provider, "x");
    const channel = await connections.agent(server, provider);
    let last = 0;
    const reader = await connections.reader(server, user, task, () => ({ after_seq: last }));
    reader.channel.on("stream.chunk", (chunk) => (last = chunk.seq));
    const neighbour = await connections.follow(reader.socket, neighbourTask);
    let total = 0;
    for (let round = 1; round <= 3; round++) {
      await emitMany(channel, task, total + 1, total + 50);
      total += 50;
      await until("the chunks", () => last === total);
      await crash(task);
      await until("the crash is told", () => reader.errors.length === round);
      assert.deepEqual(await emit(channel, task, "after"), { status: "ok", response: { seq: ++total } });
      await until("the reader is back", () => last === total);
    }
    assert.deepEqual(reader.seqs(), range(1, total));
    assert.equal(reader.errors[0].reason, "channel_crash");
    assert.deepEqual(
      (await log(server, client, task)).map((chunk) => chunk.seq),
      range(1, total),
    );
    assert.deepEqual([neighbour.errors, neighbour.channel.state, reader.socket.recorded.closes], [[], "joined", []]);
  });

  test("a producer that retries in order through crashes loses nothing and doubles nothing", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    let last = 0;
    const reader = await connections.reader(server, user, task, () => ({ after_seq: last }));
    reader.channel.on("stream.chunk", (chunk) => (last = chunk.seq));
    const total = sized(100, 400);
    let [over, crashes] = [false, 0];
    const crashing = (async () => {
      while (!over) {
        const from = last;
        await crash(task);
        crashes++;
        await until("the stream goes on", () => over || last > from + 10);
      }
    })();
    for (const n of range(1, total)) {
      // However quick it is, it meets three crashes at least.
      const quarters = (4 * n) / total;
      if ([1, 2, 3].includes(quarters)) await until("a crash", () => crashes >= quarters);
      const chunk = { content: `${n}`, idempotency_key: `k${n}` };
      await until(`chunk ${n} is taken`, async () => {
        const reply = await emit(channel, task, chunk.content, chunk);
        assert.ok(
          reply.status === "ok" || ["internal_error", "store_unavailable"].includes(reply.response.reason),
          JSON.stringify(reply),
        );
        return reply.status === "ok" && assert.equal(reply.response.seq, n) === undefined;
      });
    }
    over = true;
    await crashing;
    assert.ok(crashes >= 3);
    await until("the reader has all", () => last === total);
    const stored = await log(server, client, task);
    assert.deepEqual(
      stored.map((chunk) => [chunk.seq, chunk.content]),
      range(1, total).map((n) => [n, `${n}`]),
    );
    assert.deepEqual(
      reader.chunks.map((chunk) => [chunk.seq, chunk.content]),
      range(1, total).map((n) => [n, `${n}`]),
    );
  });

  test("several producers at once through crashes: each key is one chunk, and seq has no gap", async () => {
    const { server } = world;
    const { client, provider, task } = await cast(server);
    const total = sized(120, 400);
    let acknowledged = 0;
    const producing = range(1, 8).map(async (who) => {
      for (const n of range(1, total / 8)) {
        const chunk = { idempotency_key: `${who}.${n}` };
        await until(
          `chunk ${who}.${n} is taken`,
          async () => (await server.emit(task, provider, `${who}.${n}`, chunk)).status === 202,
        );
        acknowledged++;
      }
    });
    for (const share of [0.1, 0.3, 0.5, 0.7]) {
      await until("the producers get on", () => acknowledged >= share * total);
      await crash(task);
    }
    await Promise.all(producing);
    const stored = await log(server, client, task);
    assert.deepEqual(
      stored.map((chunk) => chunk.seq),
      range(1, total),
    );
    assert.equal(new Set(stored.map((chunk) => chunk.content)).size, total);
  });

  test("through crashes amid writes, readers are sent what is stored, and the stream opens again each time", async () => {
    const { server, connections } = world;
    const { user, client, provider, task } = await cast(server);
    const channel = await connections.agent(server, provider);
    let last = 0;
    const reader = await connections.reader(server, user, task, () => ({ after_seq: last }), {
      rejoinAfterMs: () => 0,
      timeout: 2_000,
    });
    reader.channel.on("stream.chunk", (chunk) => (last = chunk.seq));
    let next = 1;
    for (let round = 0; round < sized(5, 200); round++) {
      // Pushes that are on their way: those behind a crash go to the stream's next life.
      const pushing = [];
      for (let burst = 0; burst < 3; burst++) {
        pushing.push(...range(next, next + 49).map((n) => emit(channel, task, `${n}`)));
        next += 50;
        if (burst < 2)
          pushing.push(
            server.request("POST", `/api/v1/admin/drills/streams/${task.id}/crash`, { token: server.adminToken }),
          );
      }
      await Promise.all(pushing);
    }
    const stored = await log(server, client, task);
    assert.deepEqual(
      stored.map((chunk) => chunk.seq),
      range(1, stored.length),
    );
    await until("the reader has the newest", () => last >= stored.length);
    const contentOf = new Map(stored.map((chunk) => [chunk.seq, chunk.content]));
    const others = reader.chunks.filter((chunk) => contentOf.get(chunk.seq) !== chunk.content);
    const faults = server.logs.split("\n").filter((line) => line.includes("panic") && !line.includes("crash drill"));
    assert.deepEqual({ others: others.length, faults: faults.length }, { others: 0, faults: 0 }, faults[0]);
  });

  test("a join that meets a crash is answered", async () => {
    const { server, connections } = world;
    const { user, provider, task } = await cast(server);
    await server.emit(task, provider, "x");
    const impatient = { timeout: 20_000, rejoinAfterMs: () => 100_000 };
    const sockets = await Promise.all(
      range(1, 10).map(() => connections.socket(server, "/socket/hirer", user.token, impatient)),
    );
    const unanswered = [];
    for (let round = 1; round <= sized(8, 30) && unanswered.length === 0; round++) {
      const channels = sockets.map((socket) => socket.channel(`task_stream:${task.id}`, {}));
      // phx_error is an answer too: the client knows that it has to come again.
      const failing = (channel) => new Promise((resolve) => channel.onError(() => resolve({ status: "failed" })));
      const joining = channels.map((channel) => Promise.race([join(channel), failing(channel)]));
      await Promise.all(range(1, 3).map(() => crash(task)));
      const answers = await Promise.all(joining);
      unanswered.push(...answers.filter((answer) => answer.status === "timeout"));
      for (const channel of channels) channel.leave();
    }
    assert.equal(unanswered.length, 0, `${unanswered.length} joins were neither answered nor failed`);
  });

  test("drills are the operator's, and only where they are allowed", async () => {
    const { server } = world;
    const { user, provider, task } = await cast(server);
    for (const [credential, status] of [
      [{ token: user.token }, 403],
      [{ key: provider.key }, 403],
      [{}, 401],
    ]) {
      const answer = await server.request("POST", `/api/v1/admin/drills/streams/${task.id}/crash`, credential);
      assert.equal(answer.status, status);
    }
    const calm = await Server.start();
    try {
      const people = await cast(calm);
      const answer = await calm.request("POST", `/api/v1/admin/drills/streams/${people.task.id}/crash`, {
        token: calm.adminToken,
      });
      assert.equal(answer.status, 404);
    } finally {
      await calm.end();
    }
  });
});
