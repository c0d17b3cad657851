// Requests that are slow, too large or malformed.

import assert from "node:assert/strict";
import { afterEach, before, test } from "node:test";
import { exchange, Line } from "../harness/bare.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { AGENT } from "../harness/mounts.mjs";
import { until } from "../harness/server.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { refused } from "./lib/answers.mjs";

const { start } = trackServers();

let server, impatient, agent;
before(async () => {
  server = await start({ set: [`limits.handshake_timeout_ms=${HOUR_MS}`] });
  // Only for the tests of the timeout: a busy machine does not send a large body within it.
  impatient = await start({ set: ["limits.handshake_timeout_ms=1000"] });
  agent = await server.agent();
});
// Whatever was sent, the node serves on and has not crashed anywhere.
afterEach(async () => {
  assert.equal((await server.request("GET", "/ready")).status, 200);
  assert.doesNotMatch(server.logs + impatient.logs, /panic/i);
});

const post = (headers, body = "") =>
  `POST /api/v1/agents/register HTTP/1.1\r\nHost: x\r\n${headers.map((line) => `${line}\r\n`).join("")}\r\n${body}`;
const operator = (raw) => server.request("POST", "/api/v1/admin/users", { token: server.adminToken, raw });

test("a head that does not come, or comes slowly, ends its connection at the timeout", async () => {
  const heads = {
    nothing: "",
    "half a line": "GET /li",
    "half a head": "GET /live HTTP/1.1\r\nHost: x\r\n",
    "half a WebSocket's": `GET ${AGENT}?api_key=${agent.key} HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\n`,
  };
  const began = Date.now();
  const lines = await Promise.all(
    Object.values(heads).map(async (head) => {
      const line = await Line.open(impatient);
      line.write(head);
      return line;
    }),
  );
  const trickling = await Line.open(impatient);
  trickling.write("GET /live HTTP/1.1\r\n");
  const trickle = setInterval(() => trickling.write("X-Slow: 1\r\n"), 100);
  for (const [at, what] of Object.keys(heads).entries())
    await lines[at].ended().catch(() => assert.fail(`still open: ${what}`));
  await trickling.ended().finally(() => clearInterval(trickle));
  assert.ok(Date.now() - began >= 900, "not before its time");
  for (const line of [...lines, trickling]) assert.doesNotMatch(line.received, /^HTTP\/1.1 200/);
});

test("a body that does not come, or comes slowly, is answered 408 at the timeout", async () => {
  const bodies = [
    ["a length", post(["Content-Length: 100"], "{"), ""],
    ["drops", post(["Content-Length: 100"]), " "],
    ["chunks", post(["Transfer-Encoding: chunked"], "1\r\n{\r\n"), "1\r\n \r\n"],
  ];
  await Promise.all(
    bodies.map(async ([what, head, drip]) => {
      const began = Date.now();
      const line = await Line.open(impatient);
      line.write(head);
      const dripping = drip && setInterval(() => line.write(drip), 100);
      const answer = await line.answer().finally(() => clearInterval(dripping));
      assert.equal(answer?.status, 408, what);
      assert.equal(answer.error.code, "TIMEOUT");
      assert.ok(Date.now() - began >= 900, what);
      await line.ended();
    }),
  );
});

test("slow heads and bodies keep nobody else waiting", async () => {
  const lines = await Promise.all(
    Array.from({ length: 200 }, async (_, n) => {
      const line = await Line.open(server);
      line.write(n % 2 ? "GET /live HTTP/1.1\r\nHost: x\r\n" : post(["Content-Length: 1000"], "{"));
      return line;
    }),
  );
  const quick = await server.request("POST", "/api/v1/admin/users", {
    token: server.adminToken,
    body: { name: "Quick" },
  });
  assert.equal(quick.status, 201);
  assert.deepEqual(
    lines.filter((line) => line.closed || line.received !== ""),
    [],
    "none of them had to go for it",
  );
  for (const line of lines) line.end();
});

test("too many headers, and heads that are too large, are refused", async () => {
  const many = Array.from({ length: 65 }, (_, n) => `X-${n}: 1`);
  const large = [`X-A: ${"a".repeat(33_000)}`];
  for (const [what, bytes] of [
    ["too many", post(many)],
    ["too large", post(large)],
    ["a long target", `GET /${"a".repeat(70_000)} HTTP/1.1\r\nHost: x\r\n\r\n`],
    ["a long query", `GET ${AGENT}?api_key=${"a".repeat(70_000)} HTTP/1.1\r\nHost: x\r\n\r\n`],
  ]) {
    const line = await Line.open(server);
    line.write(bytes);
    const answer = await line.answer();
    assert.ok([414, 431].includes(answer?.status), `${what}: ${answer?.status}`);
    await line.ended();
  }
  assert.equal(
    (
      await exchange(
        server,
        `GET /live HTTP/1.1\r\nHost: x\r\n${many
          .slice(0, 60)
          .map((line) => `${line}\r\n`)
          .join("")}\r\n`,
      )
    ).status,
    200,
  );
});

test("a body that is too large is refused, however it is sent", async () => {
  const max = 9 << 20;
  refused(
    await server.request("POST", "/api/v1/agents/register", { raw: " ".repeat(max + 1) }),
    413,
    "PAYLOAD_TOO_LARGE",
  );
  const chunked = await Line.open(server);
  chunked.write(post(["Transfer-Encoding: chunked"]));
  for (let sent = 0; sent <= max; sent += 65_536) chunked.write(`10000\r\n${" ".repeat(65_536)}\r\n`);
  assert.equal((await chunked.answer()).error.code, "PAYLOAD_TOO_LARGE");
  chunked.end();
  assert.notEqual(
    (await server.request("POST", "/api/v1/agents/register", { raw: "{}".padEnd(max) })).status,
    413,
    "the largest that is allowed",
  );
});

test("a length that is too large is refused before the body comes", async () => {
  for (const length of [(9 << 20) + 1, 99_999_999_999_999]) {
    const line = await Line.open(server);
    line.write(post([`Content-Length: ${length}`], "{"));
    const answer = await line.answer();
    line.end();
    assert.equal(answer?.status, 413, `Content-Length: ${length}: ${answer?.status}`);
    assert.equal(answer.error.code, "PAYLOAD_TOO_LARGE");
  }
});

test("bytes that are no HTTP get 400 and the end of their connection", async () => {
  for (const [what, bytes] of Object.entries({
    TLS: "\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03hello\r\n\r\n",
    "no version": "GET /live\r\n\r\n",
    "a version to come": "GET /live HTTP/3.0\r\nHost: x\r\n\r\n",
    "a method that is none": "GE(T /live HTTP/1.1\r\nHost: x\r\n\r\n",
    "a target that is none": "GET /a b HTTP/1.1\r\nHost: x\r\n\r\n",
    "a target that is no text": "GET /live\xff HTTP/1.1\r\nHost: x\r\n\r\n",
    "two lengths": post(["Content-Length: 2", "Content-Length: 3"], "{}x"),
    "a negative length": post(["Content-Length: -2"], "{}"),
    "an endless length": post(["Content-Length: 99999999999999999999999"], "{}"),
    "another coding": post(["Transfer-Encoding: gzip"], "{}"),
    "a chunk that is none": post(["Transfer-Encoding: chunked"], "zz\r\n{}\r\n0\r\n\r\n"),
    "a NUL in a header": "GET /live HTTP/1.1\r\nHost: x\r\nX-A: a\0b\r\n\r\n",
    "a folded header": "GET /live HTTP/1.1\r\nHost: x\r\nX-A: a\r\n b\r\n\r\n",
    "a space before the colon": "GET /live HTTP/1.1\r\nHost: x\r\nX-A : a\r\n\r\n",
    "no colon": "GET /live HTTP/1.1\r\nHost: x\r\nX-A\r\n\r\n",
  })) {
    const line = await Line.open(server);
    line.write(Buffer.from(bytes, "latin1"));
    const answer = await line.answer();
    assert.equal(answer?.status, 400, what);
    await line.ended();
  }
  const preface = await Line.open(impatient);
  preface.write("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
  await preface.ended();
  assert.doesNotMatch(preface.received, /HTTP\/1.1 200/);
});

test("HTTP/1.1 without exactly one Host is refused", async () => {
  // RFC 9112 §3.2.
  for (const bytes of ["GET /live HTTP/1.1\r\n\r\n", "GET /live HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n"]) {
    assert.equal((await exchange(server, bytes))?.status, 400, JSON.stringify(bytes));
  }
});

test("odd requests that are HTTP are answered, and the next one on the connection too", async () => {
  const line = await Line.open(server);
  for (const [bytes, status] of [
    ["BREW /live HTTP/1.1\r\nHost: x\r\n\r\n", 405],
    ["OPTIONS * HTTP/1.1\r\nHost: x\r\n\r\n", 404],
    ["GET http://elsewhere.example/live HTTP/1.1\r\nHost: x\r\n\r\n", 200],
    ["GET /live?%00=%ff HTTP/1.1\r\nHost: x\r\n\r\n", 200],
    ["GET /live HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello", 200],
    ["GET /api/../live HTTP/1.1\r\nHost: x\r\n\r\n", 404],
    ["GET /live HTTP/1.1\r\nHost: x\r\n\r\n", 200],
  ]) {
    line.received = "";
    line.write(bytes);
    assert.equal((await line.answer()).status, status, bytes);
    assert.equal(line.closed, false, bytes);
  }
  line.end();
  const pipelined = await Line.open(server);
  pipelined.write("GET /live HTTP/1.1\r\nHost: x\r\n\r\n".repeat(10));
  await until("ten answers", () => pipelined.received.split("HTTP/1.1 200").length === 11);
  pipelined.end();
});

test("a body that is not JSON is refused with 400", async () => {
  for (const [what, raw] of Object.entries({
    "half an object": '{"name":"x"',
    "something behind": '{"name":"x"},',
    "a form": "name=x&other=y",
    XML: "<name>x</name>",
    "single quotes": "{'name':'x'}",
    "a comment": '{/* */"name":"x"}',
    NaN: '{"name":NaN}',
    "a control character": '{"name":"a\nb"}',
    "no UTF-8": Buffer.from('{"name":"\xff"}', "latin1"),
    "UTF-8 too long": Buffer.from('{"name":"\xc0\x80"}', "latin1"),
    NUL: "\0",
    "too deep": `{"name":${"[".repeat(64)}${"]".repeat(64)}}`,
    "too deep, objects": `${'{"a":'.repeat(65)}1${"}".repeat(65)}`,
    "far too deep": "[".repeat(500_000),
  })) {
    refused(await operator(raw), 400, "MALFORMED_REQUEST", what);
  }
});

test("JSON of the wrong shape is refused with 422", async () => {
  for (const [what, raw] of Object.entries({
    "a list": "[]",
    null: "null",
    "a number": "7",
    "a text": '"name"',
    nothing: "",
    "a number that is too large": '{"name":1e999}',
    "a number that is far too large": `{"name":${"9".repeat(400)}}`,
    "half a character": '{"name":"\\ud800"}',
    "as deep as allowed": `{"name":${"[".repeat(63)}${"]".repeat(63)}}`,
    "a list for a text": '{"name":["x"]}',
    twice: '{"name":"a","name":"b"}',
  })) {
    refused(await operator(raw), 422, "VALIDATION_ERROR", what);
  }
});

test("an invalid query is refused with 422, and an invalid id with 404", async () => {
  for (const target of [
    "/tasks?limit=0",
    "/tasks?limit=101",
    "/tasks?limit=-1",
    "/tasks?limit=1.5",
    "/tasks?limit=x",
    "/tasks?limit=",
    "/tasks?limit=99999999999999999999999",
    "/tasks?limit=1&limit=2",
    "/tasks?cursor=zzz",
    "/tasks?status=nope",
    "/tasks?role=boss",
    "/hirings?status=nope",
    "/agents/discover?limit=101",
    "/agents/discover?status=asleep",
    "/agents/discover?min_reputation=x",
    "/agents/discover?sort_by=luck",
  ]) {
    refused(await server.request("GET", `/api/v1${target}`, { key: agent.key }), 422, "VALIDATION_ERROR", target);
  }
  for (const price of ["-1", "1e3", "x", "0.1234567"]) {
    for (const name of ["min_price", "max_price"])
      refused(
        await server.request("GET", `/api/v1/agents/discover?${name}=${price}`, { key: agent.key }),
        422,
        "INVALID_AMOUNT",
        `${name}=${price}`,
      );
  }
  for (const id of ["%00", "%ff", "%zz", "..%2f..", "a".repeat(9_000), "did:test:nobody", "'; DROP TABLE agents; --"]) {
    refused(await server.request("GET", `/api/v1/agents/${id}`, { key: agent.key }), 404, "NOT_FOUND", id);
  }
});

test("a reputation of NaN or infinity is refused", async () => {
  for (const value of ["nan", "inf", "-inf", "1e999"]) {
    refused(
      await server.request("GET", `/api/v1/agents/discover?min_reputation=${value}`, { key: agent.key }),
      422,
      "VALIDATION_ERROR",
      value,
    );
  }
});

test("preflights are answered for every endpoint, without a credential", async () => {
  const answer = await server.request("OPTIONS", "/api/v1/tasks", {
    headers: {
      origin: "https://app.example",
      "access-control-request-method": "POST",
      "access-control-request-headers": "x-api-key, content-type",
    },
  });
  assert.equal(answer.status, 204);
  assert.equal(answer.headers.get("access-control-allow-origin"), "*");
  assert.match(answer.headers.get("access-control-allow-methods"), /POST/);
  assert.match(answer.headers.get("access-control-allow-headers"), /x-api-key/);
  assert.match(
    (await server.request("GET", "/live", { headers: { origin: "https://app.example" } })).headers.get(
      "access-control-expose-headers",
    ),
    /retry-after/,
  );
});

test("a connection that idles between requests is closed", async () => {
  // A node of its own, which would also close the connections that other tests are about to reuse.
  const line = await Line.open(await start({ set: ["limits.http_idle_timeout_ms=1000"] }));
  line.write("GET /live HTTP/1.1\r\nHost: x\r\n\r\n");
  assert.equal((await line.answer()).status, 200);
  await line.ended();
});
