// A node that serves TLS itself.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { after, before, test } from "node:test";
import { handshake, Line, query } from "../harness/bare.mjs";
import { trackServers, trackSockets } from "../harness/cleanup.mjs";
import { certificate, muster, scratch } from "../harness/cli.mjs";
import { promised } from "../harness/exact-times.mjs";
import { AGENT, HIRER, MAIN } from "../harness/mounts.mjs";
import { collect, connect, join, push, VERSIONS } from "../harness/phoenix.mjs";
import { cast, freePort, PATIENCE_MS, until } from "../harness/server.mjs";
import { TlsServer } from "../harness/tls.mjs";

const { keepServer } = trackServers();
const { keepSocket, open } = trackSockets();

const files = await scratch();
after(() => files.remove());

let server, made;
before(async () => {
  made = await certificate(files.folder);
  server = keepServer(await TlsServer.start({ certificate: made }));
});

test("REST over TLS, and commands that are told whom to trust", async () => {
  const { client, provider, task } = await cast(server);
  assert.equal((await server.emit(task, provider, "secret")).status, 202);
  const stream = await server.ok("GET", `/api/v1/tasks/${task.id}/stream`, { key: client.key });
  assert.equal(stream.chunks[0].content, "secret");
  assert.equal((await muster(["ready", "--url", server.url, "--ca", made.cert])).code, 0);
  const untrusting = await muster(["ready", "--url", server.url]);
  assert.notEqual(untrusting.code, 0, "a certificate that nobody vouches for");
  const created = await muster(["user", "create", "Over TLS", "--url", server.url, "--ca", made.cert], {
    env: { MUSTER_ADMIN_TOKEN: server.adminToken },
  });
  assert.equal(JSON.parse(created.stdout).name, "Over TLS");
});

for (const version of VERSIONS) {
  test(`phoenix ${version} over wss, with big messages both ways`, async () => {
    const { user, provider, task } = await cast(server);
    const options = { transport: server.transport() };
    const agent = await connect(version, server, "/socket/agent", { api_key: provider.key }, options);
    const hirer = await connect(version, server, "/socket/hirer", { api_key: user.token }, options);
    keepSocket({ end: () => (agent.disconnect(), hirer.disconnect()) });
    const channel = agent.channel(`agent:${provider.id}`, {});
    assert.equal((await join(channel)).status, "ok");
    const stream = hirer.channel(`task_stream:${task.id}`, {});
    const chunks = collect(stream, "stream.chunk");
    assert.equal((await join(stream)).status, "ok");
    // 64 KiB is the most a chunk may be; forty are more than any buffer on the way.
    const contents = Array.from({ length: 40 }, (_, n) => String.fromCharCode(97 + (n % 26)).repeat(65_536));
    const replies = await Promise.all(
      contents.map((content) => push(channel, "task.stream_chunk", { task_id: task.id, content }, PATIENCE_MS)),
    );
    assert.deepEqual(
      replies.map((reply) => reply.response),
      contents.map((_, n) => ({ seq: n + 1 })),
    );
    await until("all have come", () => chunks.length === contents.length);
    assert.deepEqual(
      chunks.map((chunk) => chunk.content),
      contents,
    );
    // Nearly as large as a frame may be.
    const big = await push(channel, "no.such.event", { filler: "é".repeat(480_000) }, PATIENCE_MS);
    assert.deepEqual(big, { status: "error", response: { reason: "unknown_event" } });
  });
}

test("raw sockets over TLS: binary, too large, and closed with their code", async () => {
  const { provider } = await cast(server);
  const socket = await open(server, AGENT, { api_key: provider.key });
  assert.equal((await socket.join(`agent:${provider.id}`)).status, "ok");
  const topic = `agent:${provider.id}`;
  const [joinRef, ref, event] = ["1", "77", "no.such.event"];
  const header = Buffer.concat([
    Buffer.from([0, joinRef.length, ref.length, topic.length, event.length]),
    Buffer.from(joinRef + ref + topic + event),
  ]);
  socket.ws.send(Buffer.concat([header, randomBytes(900_000)]));
  const reply = await until("the reply", () => socket.messages.find((one) => one.ref === ref));
  assert.deepEqual(reply.payload, { status: "error", response: { reason: "unknown_event" } });
  socket.ws.send("x".repeat((9 << 20) + 1));
  assert.equal((await socket.ended()).code, 1009);

  const rotated = await open(server, AGENT, { api_key: provider.key });
  await server.ok("POST", "/api/v1/auth/rotate-key", { key: provider.key });
  assert.equal((await rotated.ended(promised(2_000))).code, 1001);
});

test("a wrong key is refused with 403 over TLS too", async () => {
  for (const path of [AGENT, HIRER, MAIN]) {
    const answer = await handshake(server, path + query({ api_key: "ap_wrong" }));
    assert.deepEqual([answer.status, JSON.parse(answer.body).reason], [403, "unauthenticated"], path);
  }
});

test("plain HTTP and a stalled handshake are closed, and the node serves on", async () => {
  const server = keepServer(await TlsServer.start({ certificate: made, set: ["limits.handshake_timeout_ms=1000"] }));
  const plain = await Line.open(server, { secure: false });
  plain.write("GET /live HTTP/1.1\r\nHost: x\r\n\r\n");
  await plain.ended();
  assert.doesNotMatch(plain.received, /HTTP\/1.1 200/);
  const began = Date.now();
  const stalled = await Line.open(server, { secure: false });
  stalled.write(Buffer.from("1603010200", "hex"));
  await stalled.ended();
  assert.ok(Date.now() - began >= 900);
  await until(
    "the node serves on",
    async () => (await server.request("GET", "/live").catch(() => null))?.status === 200,
  );
  assert.doesNotMatch(server.logs, /panic/i);
});

test("a drain closes TLS sockets with 1012", async () => {
  const own = keepServer(await TlsServer.start({ certificate: made }));
  const { user, provider } = await cast(own);
  const all = [await open(own, AGENT, { api_key: provider.key }), await open(own, HIRER, { api_key: user.token })];
  assert.deepEqual(await own.stop(), { code: 0, signal: null });
  for (const socket of all) assert.equal((await socket.ended()).code, 1012);
});

test("with TLS a node may listen beyond loopback; with a missing or wrong key or certificate it does not start", async () => {
  const own = keepServer(await TlsServer.start({ certificate: made, host: "0.0.0.0" }));
  assert.equal((await own.request("GET", "/live")).status, 200);
  const serve = async (...set) =>
    muster(
      [
        "serve",
        "--listen",
        `127.0.0.1:${await freePort()}`,
        "--data-dir",
        path.join(files.folder, "tls"),
        ...set.flatMap((one) => ["--set", one]),
      ],
      { env: { MUSTER_ADMIN_TOKEN: "op_x" } },
    );
  await writeFile(files.file("empty.pem"), "");
  for (const set of [
    [`http.tls_certificate=${made.cert}`],
    [`http.tls_certificate=${made.cert}`, `http.tls_key=${files.file("none.pem")}`],
    [`http.tls_certificate=${made.cert}`, `http.tls_key=${files.file("empty.pem")}`],
    [`http.tls_certificate=${made.key}`, `http.tls_key=${made.key}`],
    [`http.tls_certificate=${files.file("empty.pem")}`, `http.tls_key=${made.key}`],
  ]) {
    const { code, stderr } = await serve(...set);
    assert.notEqual(code, 0, set.join(" "));
    assert.match(stderr, /^muster: .+/m, set.join(" "));
    assert.doesNotMatch(stderr, /PRIVATE KEY/);
  }
});
