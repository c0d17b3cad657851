// What an `EventSource` does by itself: it comes back after every end, and never after a refusal. So it hears of a task's
// end once, and a passing failure does not end it.

import assert from "node:assert/strict";
import { rmSync } from "node:fs";
import { after, before, describe, test } from "node:test";
import { EventSource } from "eventsource";
import { Cluster } from "../chaos/cluster.mjs";
import { runFolder } from "../chaos/folders.mjs";
import { line } from "../harness/chunk-lines.mjs";
import { eventsIn, headersOf, initialize, listen, send, Session } from "../harness/mcp.mjs";
import { python } from "../harness/python.mjs";
import { cast, PATIENCE_MS, Server, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { complete, range, ROOMY } from "../harness/streams.mjs";
import { HOUR_MS } from "../harness/time.mjs";

/** An `EventSource` that nobody closes but itself. */
function watch(server, who, task, query = "") {
  const reader = { answers: [], ids: [], events: [], errors: 0 };
  reader.source = new EventSource(`${server.url}/api/v1/tasks/${task.id}/stream${query}`, {
    fetch: async (url, init) => {
      const answer = await fetch(url, { ...init, headers: { ...init.headers, "x-api-key": who.key } });
      reader.answers.push(answer.status);
      reader.ids.push(init.headers["Last-Event-ID"]);
      return answer;
    },
  });
  for (const name of ["stream.joined", "stream.chunk", "stream.done", "stream.error", "stream.interrupted"]) {
    reader.source.addEventListener(name, ({ data }) => reader.events.push({ event: name, data: JSON.parse(data) }));
  }
  // An event of that name would come here, too.
  reader.source.addEventListener("error", (event) => event.data !== undefined && reader.errors++);
  reader.named = (name) => reader.events.filter(({ event }) => event === name);
  reader.seqs = () => reader.named("stream.chunk").map(({ data }) => data.seq);
  reader.close = () => reader.source.close();
  return reader;
}

const events = { accept: "text/event-stream" };

describe("one node", () => {
  let server;
  const readers = [];
  before(async () => (server = await Server.start({ set: ROOMY })));
  after(async () => {
    readers.forEach((reader) => reader.close());
    await server?.end();
  });
  const open = (...args) => {
    readers.push(watch(server, ...args));
    return readers.at(-1);
  };
  const read = async (...args) => {
    readers.push(await readByFetch(server, ...args));
    return readers.at(-1);
  };

  test("the end of a task is heard once, and the reader does not come back after it", async () => {
    const { client, provider, task } = await cast(server);
    const ends = [
      [task, () => complete(server, provider, task, "ok"), "stream.done"],
      [
        await server.task(client, provider),
        (one) => server.ok("PUT", `/api/v1/tasks/${one.id}/fail`, { key: provider.key, body: {} }),
        "stream.error",
      ],
      [
        await server.task(client, provider),
        (one) => server.ok("POST", `/api/v1/tasks/${one.id}/cancel`, { key: client.key, body: {} }),
        "stream.error",
      ],
    ];
    const watching = [];
    for (const [one, end, event] of ends) {
      await server.emit(one, provider, "hello");
      const live = open(client, one);
      await until("the chunk", () => live.seqs().length === 1);
      await end(one);
      watching.push([live, event], [open(client, one), event]);
    }
    for (const [reader, event] of watching) {
      await until("it is closed for good", () => reader.source.readyState === EventSource.CLOSED);
      assert.deepEqual(reader.answers, [200, 204]);
      assert.deepEqual(reader.ids, [undefined, "1-end"]);
      assert.deepEqual([reader.seqs(), reader.named(event).length, reader.errors], [[1], 1, 0]);
    }
  });

  test("only the id of this stream's own end is answered 204; any other end or invalid id replays all", async () => {
    const { client, provider, task } = await cast(server);
    for (const n of range(1, 3)) await server.emit(task, provider, `${n}`);
    const early = await read(client, task, { lastEventId: "3-end" });
    await until("a stream that goes on is read", () => early.seqs().length === 3);
    await complete(server, provider, task);
    for (const [lastEventId, seqs] of [
      ["2-end", [1, 2, 3]],
      ["4-end", [1, 2, 3]],
      ["3", []],
      ["null", [1, 2, 3]],
      ["x", [1, 2, 3]],
    ]) {
      const reader = await read(client, task, { lastEventId });
      await until("the end", () => reader.ended);
      assert.deepEqual(
        [reader.response.status, reader.seqs(), reader.names().at(-1)],
        [200, seqs, "stream.done"],
        lastEventId,
      );
    }
    const path = `/api/v1/tasks/${task.id}/stream`;
    for (const [target, id] of [
      [path, "3-end"],
      [`${path}?after=1&lastEventId=3-end`],
      [`${path}?last_event_id=3-end`],
    ]) {
      const answer = await server.request("GET", target, {
        key: client.key,
        headers: { ...events, ...(id && { "last-event-id": id }) },
      });
      assert.deepEqual([answer.status, answer.text], [204, ""], target);
    }
    const json = await server.request("GET", path, { key: client.key, headers: { "last-event-id": "3-end" } });
    assert.deepEqual([json.status, json.data.chunks, json.data.status], [200, [], "completed"]);
    const stranger = await server.agent();
    assert.equal(
      (await server.request("GET", path, { key: stranger.key, headers: { ...events, "last-event-id": "3-end" } }))
        .status,
      404,
    );
  });

  test("the first event of a stream has an id already, from which nothing is missed", async () => {
    const { client, provider, task } = await cast(server);
    const empty = await (await read(client, task)).joined();
    assert.equal(empty.events[0].id, "0");
    for (const n of range(1, 4)) await server.emit(task, provider, `${n}`);
    for (const [from, id] of [
      [{}, "0"],
      [{ after: 2 }, "2"],
      [{ after: 4 }, "4"],
    ]) {
      const reader = await (await read(client, task, from)).joined();
      assert.equal(reader.events[0].id, id);
    }
  });

  test("the position is read from lastEventId, last_event_id, after_seq and after", async () => {
    const { client, provider, task } = await cast(server);
    for (const n of range(1, 4)) await server.emit(task, provider, `${n}`);
    await complete(server, provider, task);
    for (const [query, seqs] of [
      ["lastEventId=2", [3, 4]],
      ["last_event_id=2", [3, 4]],
      ["after_seq=2", [3, 4]],
      ["after=2", [3, 4]],
      ["after=null", range(1, 4)],
      ["after=", range(1, 4)],
    ]) {
      const reader = open(client, task, `?${query}`);
      await until("the end", () => reader.named("stream.done").length === 1);
      assert.deepEqual(reader.seqs(), seqs, query);
      reader.close();
    }
  });
});

test("MCP's event streams forbid caching and escape Unicode line ends", async () => {
  const server = await Server.start({ set: ROOMY });
  try {
    const { client, provider } = await cast(server);
    const input = { "a\u2028": "b\u2029c\u0085d 😀" };
    const task = await server.task(client, provider, input);
    const args = { task_id: task.id };
    const answer = await (await Session.open(server, provider)).call("get_task", args);
    const old = await listen(server, "/mcp/sse", headersOf(provider, { accept: "text/event-stream" }));
    const said = () => eventsIn(old.text);
    await until("where to post", () => said().length > 0);
    const { pathname, search } = new URL(said()[0].data, `${server.url}/mcp/sse`);
    const post = (body) => send(server, { path: pathname + search, headers: headersOf(provider), body });
    await post(initialize("2024-11-05"));
    await post({ jsonrpc: "2.0", method: "notifications/initialized" });
    await post({ jsonrpc: "2.0", id: 2, method: "tools/call", params: { name: "get_task", arguments: args } });
    await until("the answer", () => said().length > 2);
    old.close();
    const streams = [
      [answer.text, answer.headers, answer.message],
      [old.text, Object.fromEntries(old.response.headers), JSON.parse(said()[2].data)],
    ];
    for (const [text, headers, message] of streams) {
      assert.deepEqual(
        [headers["content-type"], headers["cache-control"]],
        ["text/event-stream; charset=utf-8", "no-store, no-transform"],
      );
      assert.doesNotMatch(text, /[\u0085\u2028\u2029]/);
      assert.deepEqual(message.result.structuredContent.input, input);
    }
  } finally {
    await server.end();
  }
});

describe("clients in Python", () => {
  test("requests, httpx and sseclient read every character as it was sent", async () => {
    const server = await Server.start({ set: ROOMY });
    try {
      const { client, provider, task } = await cast(server);
      const contents = ["Grüße 😀 — 你好", "a\u2028b\u2029c\u0085d", "\u000b\u000c\u001c\u001d\u001e\r\n\u007f"];
      // More than goes out at once, in one piece and in many.
      contents.push("ü".repeat(20_000), ...range(1, 300).map((n) => `${n} `));
      const metadata = { "\u2028": "\u0085" };
      const raw = contents.map((content) => line(content, { metadata })).join("");
      const headers = { "content-type": "application/x-ndjson" };
      await server.ok("POST", `/api/v1/tasks/${task.id}/chunks`, { key: provider.key, raw, headers });
      await complete(server, provider, task, { "\u2029": "\u2028" });
      const { code, out, err } = await python("event_stream.py", [
        `${server.url}/api/v1/tasks/${task.id}/stream`,
        client.key,
      ]);
      assert.equal(code, 0, err);
      assert.deepEqual(JSON.parse(out), { requests: contents, httpx: contents, sseclient: contents });
    } finally {
      await server.end();
    }
  });
});

describe("passing failures", { concurrency: true }, () => {
  test("a reader that meets a draining node is told to retry, and reads on after the restart", async () => {
    const server = await Server.start({ set: [...ROOMY, `drain.unready_ms=${HOUR_MS}`] });
    let reader;
    try {
      const { client, provider, task } = await cast(server);
      await server.emit(task, provider, "before");
      server.process.kill("SIGTERM");
      const path = `/api/v1/tasks/${task.id}/stream`;
      await until("it drains", async () => !(await fetch(`${server.url}/ready`)).ok);
      const answer = await server.request("GET", path, { key: client.key, headers: events });
      assert.deepEqual([answer.status, answer.headers.get("content-type")], [200, "text/event-stream; charset=utf-8"]);
      const [, wait, data] = /^retry: (\d+)\nevent: stream.interrupted\ndata: (.*)\n\n$/.exec(answer.text);
      assert.ok(wait >= 1_000 && wait < 2_000, wait);
      assert.deepEqual(JSON.parse(data), { reason: "draining" });
      reader = watch(server, client, task);
      await until("it is told so", () => reader.named("stream.interrupted").length > 0);
      await server.kill();
      await server.startAgain();
      await until("it reads", () => reader.seqs().length === 1);
      await server.emit(task, provider, "after");
      await until("it goes on", () => reader.seqs().length === 2);
      assert.deepEqual([reader.seqs(), reader.errors], [[1, 2], 0]);
    } finally {
      reader?.close();
      await server.end();
    }
  });

  test("a rate that is exceeded, and a place that is not free yet, end no reader", async () => {
    const server = await Server.start({
      set: ["limits.requests_per_credential={tokens=1,period_ms=3000,burst=12}", "limits.streams_per_credential_max=1"],
    });
    const readers = [];
    try {
      const { client, provider, task } = await cast(server);
      const path = `/api/v1/tasks/${task.id}/stream`;
      const held = await (await readByFetch(server, client, task)).joined();
      readers.push(held);
      const ask = (headers) => server.request("GET", path, { key: client.key, headers });
      const fresh = await ask(events);
      assert.deepEqual(
        [fresh.status, fresh.error?.code],
        [409, "LIMIT_REACHED"],
        "who was never there is told that there is no place",
      );
      const back = await ask({ ...events, "last-event-id": "0" });
      assert.deepEqual([back.status, back.text.includes("limit_reached")], [200, true]);
      const limited = await until("the rate is exceeded", async () => {
        const answer = await ask({ ...events, "last-event-id": "0" });
        return answer.text.includes("rate_limited") && answer;
      });
      assert.equal(limited.status, 200);
      // A token may have come since the last request.
      const plain = await until("a request for JSON is refused", async () =>
        [await ask({})].find(({ status }) => status !== 200),
      );
      assert.deepEqual([plain.status, plain.error?.code], [429, "RATE_LIMIT_EXCEEDED"]);
      const reader = watch(server, client, task);
      readers.push(reader);
      await until("it is told so", () => reader.named("stream.interrupted").length > 0);
      held.close();
      await server.emit(task, provider, "x");
      await until("it reads", () => reader.seqs().length === 1, 2 * PATIENCE_MS);
    } finally {
      readers.forEach((reader) => reader.close());
      await server.end();
    }
  });

  test("a store that is away ends no reader, whether it comes meanwhile or was behind", async () => {
    const folder = runFolder("event-source");
    const set = [
      "limits.stream_buffer_chunks_max=10",
      "limits.stream_buffer_bytes_max=262144",
      "limits.stream_read_bytes_max=131072",
      "limits.store_call_timeout_ms=2000",
    ];
    const cluster = await Cluster.start({ count: 1, folder, network: "loopback", redis: false, balancer: false, set });
    const readers = [];
    try {
      const [server] = cluster.nodes;
      const { client, provider, task } = await cast(server);
      // At least twice what the kernel holds for a reader that takes nothing.
      const total = sized(140, 300);
      for (const n of range(1, total)) {
        // On a busy machine a write can outlast the short timeout of the store.
        const emit = () => server.emit(task, provider, `${n}`.padEnd(60_000, "x"), { idempotency_key: `${n}` });
        await until(`chunk ${n} is stored`, async () => (await emit()).status === 202);
      }
      const response = await fetch(`${server.url}/api/v1/tasks/${task.id}/stream?after=0`, {
        headers: { ...events, "x-api-key": client.key },
      });
      const body = response.body.getReader();
      await body.read();
      await cluster.postgres.kill();
      const late = watch(server, client, task, `?after=${total - 1}`);
      readers.push(late);
      let tail = "";
      for (let part = await body.read(); !part.done; part = await body.read())
        tail = (tail + Buffer.from(part.value)).slice(-2_000);
      const last = tail.slice(tail.lastIndexOf("event: ")).split("\n");
      assert.deepEqual(
        [last[0], JSON.parse(last[1].slice(6)).reason],
        ["event: stream.interrupted", "store_unavailable"],
      );
      await until("the late one is told so", () => late.named("stream.interrupted").length > 0);
      const plain = await server.request("GET", `/api/v1/tasks/${task.id}/stream`, { key: client.key });
      assert.deepEqual([plain.status, plain.error?.code], [503, "STORE_UNAVAILABLE"]);
      await cluster.postgres.launch();
      await until("it reads", () => late.seqs().length === 1, 2 * PATIENCE_MS);
      assert.deepEqual([late.seqs(), late.errors], [[total], 0]);
    } finally {
      readers.forEach((reader) => reader.close());
      await cluster.close();
      rmSync(folder, { recursive: true, force: true });
    }
  });
});
