// Many chunks in one request, as JSON lines; and that one chunk is answered alike on both of its ways through the node.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { gzipSync } from "node:zlib";
import { line, openLines } from "../harness/chunk-lines.mjs";
import { onNode } from "../harness/node.mjs";
import { onQueues } from "../harness/queues.mjs";
import { cast, Server, sleep, until } from "../harness/server.mjs";
import { complete, log, range, rate } from "../harness/streams.mjs";

const contents = async (server, { client, task }) => (await log(server, client, task)).map(({ content }) => content);
const stoppedAt = ({ status, error }) => [status, error.details.reason, error.details.line, error.details.accepted];

/** Sends a whole body, in these parts. */
function send(server, { provider, task }, parts, options) {
  const { request, answer } = openLines(server.url, provider, task, options);
  for (const part of parts) request.write(part);
  request.end();
  return answer;
}

onNode("lines of chunks", ["limits.streams_per_credential_max=3"], (world) => {
  test("each line reaches a reader while the body is still open", async () => {
    const { client, provider, task } = await cast(world.server);
    const reader = await world.connections.reader(world.server, client, task);
    const { request, answer } = openLines(world.server.url, provider, task);
    for (const seq of range(1, 5)) {
      request.write(line(`${seq} `));
      await until(`chunk ${seq} is read`, () => reader.chunks.length === seq);
    }
    request.end(line("\ud83d") + line("\ude00", { kind: "chat", metadata: { last: true } }).trim());
    assert.deepEqual([(await answer).status, (await answer).data], [202, { accepted: 7, seq: 7 }]);
    await until("the last is read", () => reader.chunks.length === 7);
    assert.equal(reader.text(), "1 2 3 4 5 😀");
    assert.deepEqual([reader.chunks[6].kind, reader.chunks[6].metadata], ["chat", { last: true }]);
  });

  test("a body larger than any other may be arrives whole and in order", async () => {
    const parties = await cast(world.server);
    const texts = range(1, 3_000).map((n) => `${n}`.padEnd(500, "ä"));
    const body = texts.map((text) => line(text)).join("");
    const { data } = await send(world.server, parties, [body], {
      headers: { "content-length": Buffer.byteLength(body) },
    });
    assert.deepEqual(data, { accepted: 3_000, seq: 3_000 });
    assert.deepEqual(await contents(world.server, parties), texts);
  });

  test("line ends, blank lines, encodings and compression are as people save them", async () => {
    const plain = line("grüß") + line("dich");
    const utf16 = Buffer.from(`\ufeff${plain.replaceAll("\n", "\r\n")}`, "utf16le");
    const forms = {
      "CR LF and blank lines": [[`\r\n${plain.replaceAll("\n", " \r\n\r\n")}`]],
      CR: [[plain.replaceAll("\n", "\r")]],
      "a byte-order mark": [[`\ufeff${plain}`]],
      "UTF-8, byte by byte": [[...Buffer.from(plain)].map((byte) => Buffer.of(byte))],
      "UTF-16, byte by byte": [[...utf16].map((byte) => Buffer.of(byte))],
      "UTF-16 without a mark": [[Buffer.from(plain, "utf16le").swap16()]],
      "Latin-1": [[Buffer.from(plain, "latin1")], { "content-type": "application/x-ndjson; charset=ISO-8859-1" }],
      gzip: [[gzipSync(plain)], { "content-encoding": "gzip" }],
      "called a form, as curl does": [[plain], { "content-type": "application/x-www-form-urlencoded" }],
    };
    for (const [name, [parts, headers]] of Object.entries(forms)) {
      const parties = await cast(world.server);
      assert.deepEqual((await send(world.server, parties, parts, { headers })).data, { accepted: 2, seq: 2 }, name);
      assert.deepEqual(await contents(world.server, parties), ["grüß", "dich"], name);
    }
  });

  test("a bad line ends the request, keeps the lines before it and drops those behind it", async () => {
    const bad = [
      [line("x", { kind: "song" }), 422, "invalid_kind"],
      ['{"contnet":"x"}\n', 422, "invalid_payload"],
      ['{"content":"x",}\n', 400, "malformed_request"],
      ['[{"content":"x"}]\n', 400, "malformed_request", /one JSON object on each line/],
      ['{\n  "content": "x"\n}\n', 400, "malformed_request", /one JSON object on each line/],
      [line("x".repeat(9_500_000)), 413, "payload_too_large"],
    ];
    for (const [text, status, reason, message = /./] of bad) {
      const parties = await cast(world.server);
      const answer = await send(world.server, parties, [`${line("a")}\n${line("b")}${text}${line("c")}`]);
      assert.deepEqual(stoppedAt(answer), [status, reason, 4, 2], text.slice(0, 40));
      assert.match(answer.error.message, /^line 4: /);
      assert.match(answer.error.message, message);
      assert.deepEqual(await contents(world.server, parties), ["a", "b"]);
    }
  });

  test("a request that was cut off is sent again under its key, and nothing is doubled", async () => {
    const parties = await cast(world.server);
    const options = { headers: { "idempotency-key": "answer" } };
    const first = openLines(world.server.url, parties.provider, parties.task, options);
    first.request.write(`${line("a")}\n${line("")}${line("b")}{"content":"c"}`);
    await until("two are stored", async () => (await contents(world.server, parties)).length === 2);
    first.request.destroy();
    await assert.rejects(first.answer);
    await sleep(100);
    assert.deepEqual(await contents(world.server, parties), ["a", "b"], "a line without its end may be incomplete");
    const again = await send(
      world.server,
      parties,
      ["a", "b", "c", "d"].map((text) => line(text)),
      options,
    );
    assert.deepEqual(again.data, { accepted: 4, seq: 4 });
    assert.deepEqual(await contents(world.server, parties), ["a", "b", "c", "d"]);
  });

  test("under the request's key, each line that has only a part is stored once", async () => {
    const parties = await cast(world.server);
    const options = { headers: { "idempotency-key": "answer" } };
    const [a, b, d, e] = [..."abde"].map((text) => `${JSON.stringify({ part: { type: "text", text } })}\n`);
    await send(world.server, parties, [a, b, line("c"), line(""), d], options);
    const again = await send(world.server, parties, [line(""), a, b, line("c"), d, e, line("")], options);
    assert.deepEqual(await contents(world.server, parties), [..."abcde"]);
    assert.deepEqual(again.data, { accepted: 7, seq: 5 });
  });

  test("a body without chunks is authorised like any other", async () => {
    const parties = await cast(world.server);
    await world.server.emit(parties.task, parties.provider, "a");
    assert.deepEqual((await send(world.server, parties, ["\n"])).data, { accepted: 0, seq: 1 });
    assert.equal((await send(world.server, { ...parties, provider: parties.client }, [])).status, 403);
  });

  test("the task's end and a stopped agent each end an open request", async () => {
    const ends = [
      [
        ({ provider, task }, request) => complete(world.server, provider, task).then(() => request.write(line("b"))),
        409,
        "task_not_active",
      ],
      [({ provider }) => world.server.setStatus(provider, "suspended"), 401, "unauthenticated"],
    ];
    for (const [end, status, reason] of ends) {
      const parties = await cast(world.server);
      const { request, answer } = openLines(world.server.url, parties.provider, parties.task);
      request.write(line("a"));
      await until("one is stored", async () => (await contents(world.server, parties)).length === 1);
      await end(parties, request);
      assert.deepEqual(stoppedAt(await answer), [status, reason, 2, 1]);
    }
  });

  test("open requests count against their credential's limit until they end", async () => {
    const parties = await cast(world.server);
    const open = range(1, 3).map(() => openLines(world.server.url, parties.provider, parties.task));
    open.forEach(({ request }) => request.write(line("a")));
    await until("all are open", async () => (await contents(world.server, parties)).length === 3);
    assert.equal((await send(world.server, parties, [line("b")])).error.details.reason, "limit_reached");
    open.forEach(({ request }) => request.end());
    await Promise.all(open.map(({ answer }) => answer));
    assert.equal((await send(world.server, parties, [line("b")])).status, 202);
  });
});

onNode(
  "lines and time",
  [
    `limits.chunks_per_stream=${rate(10, 100)}`,
    "limits.socket_idle_timeout_ms=3000",
    "limits.handshake_timeout_ms=1500",
  ],
  (world) => {
    test("lines above the rate wait for it", async () => {
      const [parties, begun] = [await cast(world.server), Date.now()];
      const texts = range(1, 70).map(String);
      assert.deepEqual((await send(world.server, parties, [texts.map((text) => line(text)).join("")])).data, {
        accepted: 70,
        seq: 70,
      });
      assert.ok(Date.now() - begun >= 550, "60 above the burst take 0.6 s");
      assert.deepEqual(await contents(world.server, parties), texts);
    });

    test("a large line has one deadline, however steadily it trickles", async (t) => {
      const { provider, task } = await cast(world.server);
      const { request, answer } = openLines(world.server.url, provider, task);
      request.write(`{"content":"${"x".repeat(70_000)}`);
      const trickle = setInterval(() => request.write("x"), 100);
      t.after(() => clearInterval(trickle));
      assert.deepEqual(stoppedAt(await answer), [408, "request_timeout", 1, 0]);
    });

    test("blank lines keep a quiet request open, and silence ends it", async () => {
      const { provider, task } = await cast(world.server);
      const { request, answer } = openLines(world.server.url, provider, task);
      for (const _ of range(1, 35)) {
        request.write("\n");
        await sleep(100);
      }
      request.write(line("a"));
      assert.deepEqual(stoppedAt(await answer), [408, "request_timeout", 37, 1]);
    });
  },
);

test("a node that drains says how far it came, in a way that no balancer repeats", async (t) => {
  const server = await Server.start();
  t.after(() => server.end());
  const parties = await cast(server);
  const { request, answer } = openLines(server.url, parties.provider, parties.task, {
    headers: { "x-draining-status": "502" },
  });
  request.write(line("a"));
  await until("one is stored", async () => (await contents(server, parties)).length === 1);
  const stopping = server.stop();
  assert.deepEqual(stoppedAt(await answer), [503, "draining", 2, 1]);
  await stopping;
});

describe("lines of a claimed task", () => {
  const world = onQueues();

  test("all carry the attempt that the query names", async () => {
    const fleet = await world.fleet();
    const [provider, task] = [await fleet.agent(), await fleet.give()];
    const [{ attempt }] = await fleet.ok(provider, "POST /claim");
    const as = (number) =>
      send(world.server, { provider, task }, [line("a") + line("b")], { query: `?attempt=${number}` });
    assert.deepEqual(stoppedAt(await as(attempt + 1)).slice(1), ["claim_lost", 1, 0]);
    assert.deepEqual((await as(attempt)).data, { accepted: 2, seq: 2 });
  });
});

onNode("one chunk", [], (world) => {
  test("the router's answer, which a query calls for, equals the direct one", async () => {
    const { server } = world;
    const { user, client, provider, task } = await cast(server);
    const body = { content: "x", idempotency_key: "same" };
    const requests = [
      { key: provider.key, body },
      { key: provider.key, body: { ...body, usage: 1 } },
      { key: provider.key, body: { text: "x" } },
      { key: provider.key, body: { content: "x" }, headers: { "idempotency-key": "same" } },
      { key: provider.key, raw: "content=x", headers: { "content-type": "application/x-www-form-urlencoded" } },
      { key: provider.key, agent: client.id, body },
      { key: client.key, body },
      { token: user.token, body },
      { token: server.adminToken, body },
      { body },
    ];
    for (const request of requests) {
      const [direct, routed] = await Promise.all(
        // Even an empty query keeps a request from the fast path.
        ["", "?&"].map(async (query) => {
          const { status, data, error, headers } = await server.request(
            "POST",
            `/api/v1/tasks/${task.id}/chunk${query}`,
            request,
          );
          return { status, data, error, headers: [...headers.keys()] };
        }),
      );
      assert.deepEqual(direct, routed);
    }
  });

  test("a remembered key or token emits nothing once its agent is stopped", async () => {
    const { server } = world;
    const [owner, stranger, client] = [await server.user(), await server.user(), await server.agent()];
    const provider = await server.agent({ owner });
    const task = await server.task(client, provider);
    const senders = [
      provider,
      { token: owner.token, agent: provider.id },
      { token: stranger.token, agent: provider.id },
    ];
    const statuses = () =>
      Promise.all(
        senders.map(async (who) => (await world.ask("POST", `/tasks/${task.id}/chunk`, who, { content: "a" })).status),
      );
    assert.deepEqual(
      [await statuses(), await statuses()],
      [
        [202, 202, 403],
        [202, 202, 403],
      ],
    );
    await server.setStatus(provider, "suspended");
    assert.deepEqual(await statuses(), [403, 403, 403]);
  });
});
