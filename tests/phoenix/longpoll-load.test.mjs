// Long-polling with clients that send too much or read too little.

import assert from "node:assert/strict";
import { once } from "node:events";
import net from "node:net";
import { describe, test } from "node:test";
import { Line } from "../harness/bare.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { Poller } from "../harness/longpoll.mjs";
import { cast, Server, sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { metric, range, ROOMY } from "../harness/streams.mjs";
import { took } from "../harness/time.mjs";
import { AGENT, alive, heartbeat, LONG, refs } from "./lib/polling.mjs";

const { start } = trackServers();

describe("long-polling under load", () => {
  test("a peer that reads no answers, however small, is cut off, without a credential too", async () => {
    const limited = await Server.start({ set: ["limits.reader_stall_timeout_ms=1500"] });
    const peers = sized(1, 10);
    const deaf = [];
    try {
      for (let n = 0; n < peers; n++) {
        const socket = net.connect(limited.port, "127.0.0.1");
        socket.on("error", () => {});
        await once(socket, "connect");
        socket.pause();
        socket.write(
          "POST /socket/agent/longpoll?token=x HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n\n\n".repeat(40_000),
        );
        deaf.push(socket);
      }
      // One connection is that of this question.
      const held = async () => (await metric(limited, "muster_connections")) - 1;
      await until("they are held", async () => (await held()) >= peers);
      await until("they are cut off", async () => (await held()) === 0, 90_000);
    } finally {
      for (const socket of deaf) socket.destroy();
      await limited.end();
    }
  });

  test("announced bodies that never come do not keep other large bodies out", async () => {
    const roomy = await Server.start();
    const silent = [];
    try {
      const [liar, honest] = [await roomy.agent(), await roomy.agent()];
      const poller = await Poller.open(roomy, "/socket/agent/longpoll", { api_key: liar.key });
      for (let n = 0; n < 60; n++) {
        const socket = net.connect(roomy.port, "127.0.0.1");
        socket.on("error", () => {});
        await once(socket, "connect");
        socket.write(
          `POST /socket/agent/longpoll?vsn=2.0.0&api_key=${liar.key}&token=${poller.token} HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-ndjson\r\nContent-Length: 8000000\r\n\r\n`,
        );
        silent.push(socket);
      }
      await sleep(300);
      const other = await Poller.open(roomy, "/socket/agent/longpoll", { api_key: honest.key });
      const answer = await other.post([[null, "1", "phoenix", "heartbeat", { padding: "x".repeat(100_000) }]]);
      assert.deepEqual(answer.body, { status: 200 });
    } finally {
      for (const socket of silent) socket.destroy();
      await roomy.end();
    }
  });

  test("an answer has a bound, and messages come whole and in order", async () => {
    const server = await start({ set: [LONG, "limits.longpoll_answer_bytes_max=1024", ...ROOMY] });
    const { user, provider, task } = await cast(server);
    const topic = `task_stream:${task.id}`;
    const poller = await Poller.open(server, "/socket/hirer/longpoll", { api_key: user.token });
    await poller.join(topic);
    const sizes = range(1, sized(50, 200)).map((n) => (n * 37) % 5_000);
    for (const [at, size] of sizes.entries())
      await server.emit(task, provider, `${at}:\u{1F980}"\\\n${"x".repeat(size)}`);
    const answers = [];
    while (poller.events(topic, "stream.chunk").length < sizes.length) {
      const { body } = await poller.get();
      assert.equal(body.status, 200);
      answers.push(body.messages);
    }
    const chunks = poller.events(topic, "stream.chunk");
    assert.deepEqual(
      chunks.map(({ seq }) => seq),
      range(1, sizes.length),
    );
    assert.deepEqual(
      chunks.map(({ content }) => content),
      sizes.map((size, at) => `${at}:\u{1F980}"\\\n${"x".repeat(size)}`),
    );
    for (const messages of answers) {
      const butLast = messages.slice(0, -1).reduce((sum, text) => sum + Buffer.byteLength(text), 0);
      assert.ok(butLast < 1_024, `${butLast} bytes before the last message`);
    }
  });

  test("GETs that overtake each other repeat no message, and lose none unless the session ends", async () => {
    const server = await start({ set: [LONG, ...ROOMY] });
    const { user, provider, task } = await cast(server);
    const topic = `task_stream:${task.id}`;
    const poller = await Poller.open(server, "/socket/hirer/longpoll", { api_key: user.token });
    await poller.join(topic);
    const total = sized(200, 600);
    const seen = poller.events(topic, "stream.chunk").map(({ seq }) => seq);
    let emitted = 0;
    const emitting = (async () => {
      while (emitted < total) {
        await Promise.all(range(1, 20).map(() => server.emit(task, provider, "x")));
        emitted += 20;
      }
    })();

    // The node cannot tell an overtaken response from a lost one, so it may end the session at any time.
    const over = new AbortController();
    let overtaken = 0;
    let hasEnded = false;
    const polling = range(1, 4).map(async () => {
      while (!over.signal.aborted) {
        const answer = await poller.get({ signal: over.signal }).catch((error) => {
          if (!over.signal.aborted) throw error;
        });
        if (!answer) return;
        const { status, messages } = answer.body;
        if (status === 204) overtaken += 1;
        if (status === 410) hasEnded = true;

        const seqs = (messages ?? [])
          .map((text) => JSON.parse(text))
          .filter((message) => message[3] === "stream.chunk")
          .map((message) => message[4].seq);
        assert.deepEqual(
          seqs,
          seqs.toSorted((a, b) => a - b),
        );
        seen.push(...seqs);
        if (hasEnded || seen.length >= total) over.abort();
      }
    });
    await Promise.all([emitting, ...polling]);
    assert.equal(new Set(seen).size, seen.length, "no chunk comes twice");
    assert.ok(overtaken > 0, "the GETs did overtake each other");

    // A new session continues before the first chunk that is missing.
    const firstMissing = range(1, total).find((seq) => !seen.includes(seq));
    if (firstMissing === undefined) return;
    assert.ok(hasEnded, "the client is told that its session has ended");
    const next = await Poller.open(server, "/socket/hirer/longpoll", { api_key: user.token });
    await next.push(topic, "phx_join", { after_seq: firstMissing - 1 });
    const resumed = () => next.events(topic, "stream.chunk").map(({ seq }) => seq);
    await next.until("the last chunk", () => resumed().includes(total));
    assert.deepEqual(resumed(), range(firstMissing, total));
  });

  test("a flood of POSTs waits for the client to take its replies, and loses none", async () => {
    const server = await start({ set: [LONG, "limits.outbound_queue_bytes_max=8192"] });
    const agent = await server.agent();
    const poller = await Poller.open(server, AGENT, { api_key: agent.key });
    const all = range(1, 4_000).map(String);
    let done = false;
    const posted = poller.post(all.map((ref) => heartbeat(ref))).then((answer) => {
      done = true;
      return answer;
    });
    await sleep(300);
    assert.equal(done, false, "it waits");
    await poller.until("all replies", () => poller.messages.length === all.length);
    assert.deepEqual((await posted).body, { status: 200 });
    assert.deepEqual(refs(poller), all);
  });

  test("a client that posts and never polls is told 408, and its session ends", async () => {
    // The POST must be over before the session is, which nobody polls.
    const windowMs = 4_000;
    const server = await start({
      set: [`limits.longpoll_window_ms=${windowMs}`, "limits.outbound_queue_bytes_max=8192"],
    });
    const agent = await server.agent();
    const poller = await Poller.open(server, AGENT, { api_key: agent.key });
    const flood = range(1, 4_000).map((ref) => heartbeat(String(ref)));
    const [ms, answer] = await took(() => poller.post(flood));
    assert.deepEqual([answer.status, answer.body], [200, { status: 408 }]);
    assert.ok(ms > windowMs * 0.9, `${ms} ms`);
    const floods = await Promise.all(range(1, 20).map(() => poller.post(flood)));
    for (const { body } of floods) assert.deepEqual(body, { status: 410 });
    // The session alone has ended: its credential may begin another.
    assert.ok(await alive(await Poller.open(server, AGENT, { api_key: agent.key })));
    assert.ok((await metric(server, "muster_sockets_overloaded_total")) >= 1);
  });

  test("a peer that does not take its answer is cut off", async () => {
    const roomy = [
      "limits.reader_lag_bytes_max=50000000",
      "limits.outbound_queue_bytes_max=50000000",
      "limits.longpoll_answer_bytes_max=50000000",
      "limits.stream_buffer_bytes_max=50000000",
    ];
    // A connection is closed soon after its answer, which is how its end is seen.
    const server = await start({
      set: [LONG, "limits.reader_stall_timeout_ms=3000", "limits.http_idle_timeout_ms=3000", ...roomy, ...ROOMY],
    });
    const { user, provider, task } = await cast(server);
    // More than the kernel holds.
    const content = "x".repeat(60_000);
    const chunks = sized(240, 400);
    for (let n = 0; n < chunks; n += 10)
      await Promise.all(range(1, 10).map(() => server.emit(task, provider, content)));
    const bytes = content.length * chunks;
    const stalled = () => metric(server, "muster_readers_stalled_total");
    const takeAfter = async (pause) => {
      const delivered = () => metric(server, "muster_chunks_delivered_total");
      const before = await delivered();
      const poller = await Poller.open(server, "/socket/hirer/longpoll", { api_key: user.token });
      await poller.push(`task_stream:${task.id}`, "phx_join", { after_seq: 0 });
      await until("all of it waits", async () => (await delivered()) - before === chunks);
      const line = await Line.open(server);
      const begun = new Promise((resolve) => line.tcp.once("data", () => resolve(line.tcp.pause())));
      line.write(`GET ${poller.target()} HTTP/1.1\r\nHost: x\r\n\r\n`);
      await begun;
      await pause();
      line.tcp.resume();
      await until("the end, one or the other", () => line.closed || line.received.endsWith("0\r\n\r\n"), 60_000);
      line.end();
      return line.received.length;
    };
    assert.ok((await takeAfter(() => sleep(200))) > bytes, "who is slow gets all of it");
    assert.equal(await stalled(), 0);
    assert.ok(
      (await takeAfter(() => until("it is cut off", async () => (await stalled()) === 1, 60_000))) < bytes,
      "who takes nothing does not",
    );
  });

  test("large bodies that wait have a bound together", async () => {
    const server = await start({
      set: [
        LONG,
        "limits.outbound_queue_bytes_max=8192",
        "limits.longpoll_body_bytes_max=150000",
        "limits.longpoll_bodies_bytes_max=150000",
      ],
    });
    const agent = await server.agent();
    const open = () => Poller.open(server, AGENT, { api_key: agent.key });
    const [one, two] = [await open(), await open()];
    // About 100 KB: more than the 64 KiB from which a body counts, and more than half of the bound.
    const large = range(1, 2_500).map((ref) => heartbeat(String(ref)));
    const taken = () => metric(server, "muster_messages_received_total");
    const before = await taken();
    const waits = one.post(large);
    await until("the first is read", async () => (await taken()) > before);
    const refused = await two.post(large);
    assert.deepEqual([refused.status, refused.text], [503, ""]);
    assert.deepEqual((await two.post([heartbeat("1")])).body, { status: 200 }, "small ones go on");
    await one.until("all replies", () => one.messages.length === large.length);
    assert.deepEqual((await waits).body, { status: 200 });
    assert.deepEqual((await two.post(large.slice(0, 100))).body, { status: 200 });
  });
});
