// HTTP/2 where TLS ends at the node, with Node's own client: many event streams on one connection, and the guards that
// connections of HTTP/1.1 have.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import http2 from "node:http2";
import { after, afterEach, before, describe, test } from "node:test";
import { promisify } from "node:util";
import { line } from "../harness/chunk-lines.mjs";
import { certificate, scratch } from "../harness/cli.mjs";
import { connect as connectSocket, join } from "../harness/phoenix.mjs";
import { cast, until } from "../harness/server.mjs";
import { metric, range, ROOMY } from "../harness/streams.mjs";
import { TlsServer } from "../harness/tls.mjs";

let files, made;
before(async () => {
  files = await scratch();
  made = await certificate(files.folder);
});
after(() => files.remove());

const open = [];
afterEach(() => open.splice(0).forEach((session) => session.destroy()));

/** A connection; resolves once both sides have said what they allow. */
function connect(server, options = {}) {
  const session = http2.connect(server.url, { ca: server.ca, ...options });
  session.on("error", () => {});
  open.push(session);
  return new Promise((resolve, reject) => {
    session.once("remoteSettings", () => resolve(session));
    session.once("close", () => reject(new Error("closed")));
  });
}

/** A request: `status` once there is one, and the text so far. */
function ask(session, path, { method = "GET", headers = {}, body, reads = true } = {}) {
  const stream = session.request({ ":method": method, ":path": path, ...headers }, { endStream: body === undefined });
  const answer = { stream, text: "", ended: false, failed: null };
  answer.status = new Promise((resolve, reject) => {
    stream.on("response", (head) => resolve(head[":status"]));
    stream.on("error", (error) => reject((answer.failed = error)));
    stream.on("close", () => reject(new Error("closed without an answer")));
  });
  answer.status.catch(() => {});
  if (reads) stream.setEncoding("utf8").on("data", (text) => (answer.text += text));
  stream.on("close", () => (answer.ended = true));
  if (body !== undefined) stream.end(body);
  return answer;
}

const events = (agent) => ({ headers: { "x-api-key": agent.key, accept: "text/event-stream" } });

describe("HTTP/2", () => {
  let server;
  before(async () => {
    const set = [
      ...ROOMY,
      "limits.reader_stall_timeout_ms=1500",
      "limits.http2_requests_max=20",
      "drain.timeout_ms=20000",
    ];
    server = await TlsServer.start({ certificate: made, set });
  });
  after(() => server.end());

  test("more event streams than a browser has connections are open at once, and requests go on beside them", async () => {
    const { client, provider, task } = await cast(server);
    const session = await connect(server);
    assert.equal(session.alpnProtocol, "h2");
    const before = await metric(server, "muster_connections");
    const streams = range(1, 12).map(() => ask(session, `/api/v1/tasks/${task.id}/stream`, events(client)));
    for (const stream of streams) assert.equal(await stream.status, 200);
    for (const n of range(1, 5)) {
      const body = JSON.stringify({ content: `${n} ü` });
      const headers = { "x-api-key": provider.key, "content-type": "application/json" };
      const emitted = ask(session, `/api/v1/tasks/${task.id}/chunk`, { method: "POST", headers, body });
      assert.equal(await emitted.status, 202, emitted.text);
    }
    for (const stream of streams) await until("all chunks", () => stream.text.includes("5 ü"));
    assert.equal(await metric(server, "muster_connections"), before, "all on one connection");
  });

  test("lines of chunks are read as they come, and a refusal arrives although the body is still open", async () => {
    const { client, provider, task } = await cast(server);
    const session = await connect(server);
    const reader = ask(session, `/api/v1/tasks/${task.id}/stream`, events(client));
    const lines = session.request({
      ":method": "POST",
      ":path": `/api/v1/tasks/${task.id}/chunks`,
      "x-api-key": provider.key,
    });
    lines.write(line("first"));
    await until("the first is read", () => reader.text.includes("first"));
    lines.write("no JSON\n");
    const [answer] = await once(lines.setEncoding("utf8"), "data");
    const { line: number, accepted } = JSON.parse(answer).errors[0].details;
    assert.deepEqual([number, accepted], [2, 1]);
  });

  test("WebSockets open beside an HTTP/2 connection", async () => {
    const agent = await server.agent();
    const socket = await connectSocket(
      "1.8.17",
      server,
      "/socket/agent",
      { api_key: agent.key },
      { transport: server.transport() },
    );
    assert.equal((await join(socket.channel(`agent:${agent.id}`, {}))).status, "ok");
    socket.disconnect();
    const session = await connect(server);
    const tried = ask(session, `/socket/agent/websocket?api_key=${agent.key}&vsn=2.0.0`);
    assert.equal(await tried.status, 400);
  });

  test("an answer that nobody takes ends by itself, and the others on its connection go on", async () => {
    const { client, provider, task } = await cast(server);
    for (const n of range(1, 40)) await server.emit(task, provider, `${n} ${"x".repeat(60_000)}`);
    const stalledBefore = await metric(server, "muster_readers_stalled_total");
    // What Node reads for a stream that is paused is bounded by this window.
    const session = await connect(server, { settings: { initialWindowSize: 20_000 } });
    const other = ask(session, `/api/v1/tasks/${(await server.task(client, provider)).id}/stream`, events(client));
    const unread = ask(session, `/api/v1/tasks/${task.id}/stream`, { ...events(client), reads: false });
    const unreadList = ask(session, `/api/v1/tasks/${task.id}/stream?after_seq=0`, {
      headers: { "x-api-key": client.key },
      reads: false,
    });
    assert.deepEqual(await Promise.all([other.status, unread.status, unreadList.status]), [200, 200, 200]);
    unread.stream.pause();
    await until(
      "both are given up",
      async () => (await metric(server, "muster_readers_stalled_total")) === stalledBefore + 2,
    );
    assert.equal(other.ended, false);
    assert.equal(await ask(session, "/live").status, 200);
  });

  test("requests above the limit wait, and heads above theirs are refused", async () => {
    const session = await connect(server);
    assert.equal(session.remoteSettings.maxConcurrentStreams, 20);
    const answers = range(1, 60).map(() => ask(session, "/live"));
    for (const answer of answers) assert.equal(await answer.status, 200);
    const many = Object.fromEntries(range(1, 70).map((n) => [`x-${n}`, "1"]));
    assert.equal(await ask(session, "/live", { headers: many }).status, 431);
    const large = ask(session, "/live", { headers: { "x-large": "x".repeat(40_000) } });
    assert.equal(await large.status.catch(() => "reset"), 431);
    assert.equal(await ask(await connect(server), "/live").status, 200);
  });

  test("a body that is too large is refused, and the connection goes on", async () => {
    const session = await connect(server);
    const headers = { "content-type": "application/json" };
    const refused = ask(session, "/api/v1/agents/register", { method: "POST", headers, body: " ".repeat(10_000_000) });
    assert.equal(await refused.status, 413);
    assert.equal(await ask(session, "/live").status, 200);
  });

  test("a HEAD has the head of a GET and no body", async () => {
    const { client, task } = await cast(server);
    const session = await connect(server);
    const stream = `/api/v1/tasks/${task.id}/stream`;
    for (const [path, headers, status] of [
      ["/live", {}, 200],
      ["/nowhere", {}, 404],
      [stream, { "x-api-key": client.key }, 200],
      [stream, events(client).headers, 200],
    ]) {
      const head = ask(session, path, { method: "HEAD", headers });
      const told = new Promise((resolve) => head.stream.on("response", resolve));
      assert.equal(await head.status, status, path);
      if (!headers.accept) assert.ok(Number((await told)["content-length"]) > 50, path);
      await until("its end", () => head.ended);
      assert.deepEqual([head.failed, head.text], [null, ""], path);
    }
    const { stdout } = await curl(["--head", `${server.url}/live`]);
    assert.match(stdout, /^HTTP\/2 200[^]*\ncontent-length: \d+/i);
  });

  test("curl is told that a body is too large, while it still sends", async () => {
    const file = files.file("large");
    await writeFile(file, "x".repeat(16_000_000));
    const length = ["--data-binary", `@${file}`];
    for (const body of [length, [...length, "--header", "content-length:"]]) {
      const { stdout } = await curl([
        ...body,
        "--write-out",
        "\n%{http_version} %{http_code}",
        `${server.url}/api/v1/agents/register`,
      ]);
      assert.match(stdout, /"PAYLOAD_TOO_LARGE"[^]*\n2 413$/);
    }
  });

  test("MCP is served over HTTP/2, under the request's authority", async () => {
    const agent = await server.agent();
    const session = await connect(server);
    const params = { protocolVersion: "2025-06-18", capabilities: {}, clientInfo: { name: "test", version: "1" } };
    const body = JSON.stringify({ jsonrpc: "2.0", id: 1, method: "initialize", params });
    const headers = {
      "x-api-key": agent.key,
      "content-type": "application/json",
      accept: "application/json, text/event-stream",
    };
    const initialized = ask(session, "/mcp", { method: "POST", headers, body });
    assert.equal(await initialized.status, 200, initialized.text);
    const elsewhere = ask(session, "/mcp", {
      method: "POST",
      headers: { ...headers, ":authority": "evil.example" },
      body,
    });
    assert.equal(await elsewhere.status, 403);
  });

  test("a stopping node ends its streams cleanly and exits", async () => {
    const { client, task } = await cast(server);
    const session = await connect(server);
    const stream = ask(session, `/api/v1/tasks/${task.id}/stream`, events(client));
    assert.equal(await stream.status, 200);
    const told = new Promise((resolve) => session.on("goaway", (code) => resolve(code)));
    assert.deepEqual(await server.stop(), { code: 0, signal: null });
    assert.equal(await told, http2.constants.NGHTTP2_NO_ERROR);
    assert.ok(stream.ended && stream.failed === null);
  });
});

/** Debian's curl, which fails when its answer does not come in order. */
const curl = (args) =>
  promisify(execFile)("curl", [
    "--silent",
    "--show-error",
    "--http2",
    "--max-time",
    "20",
    "--cacert",
    made.cert,
    ...args,
  ]);

test("a connection without requests is closed after its time, and one with an open stream is not", async () => {
  const server = await TlsServer.start({
    certificate: made,
    set: ["limits.http_idle_timeout_ms=3000", "limits.handshake_timeout_ms=3000"],
  });
  try {
    const { client, task } = await cast(server);
    // The oldest of the three, so it would be closed first.
    const busy = await connect(server);
    assert.equal(await ask(busy, `/api/v1/tasks/${task.id}/stream`, events(client)).status, 200);
    const idle = await connect(server);
    assert.equal(await ask(idle, "/live").status, 200);
    const silent = await connect(server);
    await until("the others are closed", () => silent.closed && idle.closed);
    assert.equal(await ask(busy, "/live").status, 200);
    assert.equal(busy.closed, false);
  } finally {
    await server.end();
  }
});

test("the slow bodies of one connection hold at most ten places at a time", async () => {
  const timeoutMs = 2_000;
  const server = await TlsServer.start({
    certificate: made,
    set: [...ROOMY, "limits.http_large_bodies_max=16", `limits.handshake_timeout_ms=${timeoutMs}`],
  });
  try {
    const session = await connect(server);
    const headers = { "content-type": "application/json", "content-length": 64 * 1024 };
    const begun = performance.now();
    const slow = range(1, 40).map(() => {
      const stream = session.request(
        { ":method": "POST", ":path": "/api/v1/agents/register", ...headers },
        { endStream: false },
      );
      const sent = { status: null };
      stream.on("response", (head) => Object.assign(sent, { status: head[":status"], ms: performance.now() - begun }));
      stream.on("error", () => {});
      stream.write("{");
      return sent;
    });
    // Six are read as on the connections of a browser, and a few have places; the others wait for these.
    const timedOut = () => slow.filter(({ status }) => status === 408);
    await until("some have timed out after waiting", () => timedOut().length > 10);
    assert.ok(timedOut().filter(({ ms }) => ms < 1.5 * timeoutMs).length <= 10, JSON.stringify(slow));
    // Nobody else is kept out.
    assert.equal((await server.request("POST", "/api/v1/agents/register", { body: {} })).status, 422);
  } finally {
    await server.end();
  }
});

test("many ordinary bodies on one connection are all taken at once", async () => {
  const server = await TlsServer.start({ certificate: made, set: [...ROOMY, "limits.http_large_bodies_max=1"] });
  try {
    const session = await connect(server);
    const body = " ".repeat(3_000);
    const headers = { "content-type": "application/json", "content-length": body.length };
    const answers = range(1, 100).map(() => ask(session, "/api/v1/agents/register", { method: "POST", headers, body }));
    for (const answer of answers) assert.notEqual(await answer.status, 503);
  } finally {
    await server.end();
  }
});
