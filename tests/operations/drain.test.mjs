// How a node stops at a signal, and what its clients and balancer see meanwhile.

import assert from "node:assert/strict";
import net from "node:net";
import { test } from "node:test";
import { handshakeStatus, Line, query } from "../harness/bare.mjs";
import { trackServers, trackSockets } from "../harness/cleanup.mjs";
import { muster } from "../harness/cli.mjs";
import { AGENT, HIRER, MAIN } from "../harness/mounts.mjs";
import { cast, until } from "../harness/server.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { refused } from "./lib/answers.mjs";

const { start } = trackServers();
const { open } = trackSockets();

test("SIGTERM makes a node unready, and it takes no new socket", async () => {
  const own = await start({ set: [`drain.unready_ms=${HOUR_MS}`] });
  const provider = await own.agent();
  assert.equal((await own.request("GET", "/ready?unready=404")).status, 200);
  own.process.kill("SIGTERM");
  const unready = await until("the node is unready", async () => {
    const answer = await own.request("GET", "/ready");
    return answer.status === 503 && answer;
  });
  refused(unready, 503, "DRAINING");
  assert.equal((await own.request("GET", "/readyz")).status, 503);
  assert.equal((await own.request("GET", "/ready?unready=404")).status, 404, "as HAProxy asks");
  assert.equal((await own.request("GET", "/live")).status, 200, "it lives while it drains");
  assert.notEqual((await muster(["ready", "--url", own.url])).code, 0);
  assert.equal(await handshakeStatus(own, AGENT + query({ api_key: provider.key })), 503, "no new sockets");
});

test("SIGTERM ends sockets with 1012, streams and sessions, and the process with 0, without waiting for the timeout", async () => {
  const own = await start({ set: ["drain.unready_ms=0", `drain.timeout_ms=${HOUR_MS}`] });
  const { user, client, provider, task } = await cast(own);
  await own.emit(task, provider, "before");
  const all = [
    await open(own, AGENT, { api_key: provider.key }),
    await open(own, AGENT, { api_key: client.key }, { vsn: null }),
    await open(own, HIRER, { api_key: user.token }),
    await open(own, MAIN, { api_key: provider.key }),
  ];
  assert.equal((await all[0].join(`agent:${provider.id}`)).status, "ok");
  assert.equal((await all[2].join(`task_stream:${task.id}`)).status, "ok");
  const sse = await (await readByFetch(own, client, task)).joined();
  const legacy = await fetch(`${own.url}/mcp/sse`, {
    headers: { "x-api-key": provider.key, accept: "text/event-stream" },
  });
  const legacyEnded = legacy.text().then(
    () => true,
    () => true,
  );
  const session = await fetch(`${own.url}/mcp`, {
    method: "POST",
    headers: {
      "x-api-key": provider.key,
      "content-type": "application/json",
      accept: "application/json, text/event-stream",
    },
    body: JSON.stringify({
      jsonrpc: "2.0",
      id: 1,
      method: "initialize",
      params: { protocolVersion: "2025-06-18", capabilities: {}, clientInfo: { name: "t", version: "1" } },
    }),
  });
  await session.text();
  const listening = await fetch(`${own.url}/mcp`, {
    headers: {
      "x-api-key": provider.key,
      accept: "text/event-stream",
      "mcp-session-id": session.headers.get("mcp-session-id"),
    },
  });
  assert.equal(listening.status, 200);
  const listeningEnded = listening.text().then(
    () => true,
    () => true,
  );

  own.process.kill("SIGTERM");
  for (const socket of all) assert.equal((await socket.ended()).code, 1012);
  await until("the event stream ends", () => sse.ended);
  assert.ok((await legacyEnded) && (await listeningEnded));
  assert.deepEqual(await own.ends(), { code: 0, signal: null });
  assert.doesNotMatch(own.logs, /panic/i);
  await own.startAgain();
  assert.equal(
    (await own.ok("GET", `/api/v1/tasks/${task.id}/stream`, { key: client.key })).seq,
    1,
    "what was acknowledged is there",
  );
});

test("a load balancer can tell the refusals of a node that drains from others", async () => {
  const own = await start({ set: [`drain.unready_ms=${HOUR_MS}`, "limits.http_large_bodies_max=1"] });
  const { client, task } = await cast(own);
  const headers = { "x-draining-status": "502" };
  const lines = [];
  // A new unfinished body each time: one that arrives while the whole request has the place is itself refused.
  const large = async () => {
    lines.push(await Line.open(own));
    lines.at(-1).write("POST /api/v1/agents/register HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n{");
    return own.request("POST", "/api/v1/agents/register", { headers, raw: " ".repeat(100_000) });
  };
  refused(
    await until("there is no place", async () => [await large()].find(({ status }) => status === 503)),
    503,
    "OVERLOADED",
  );
  for (const line of lines) line.end();

  own.process.kill("SIGTERM");
  await until("it drains", async () => (await own.request("GET", "/ready")).status === 503);
  refused(await own.request("GET", "/ready", { headers }), 502, "DRAINING");
  const target = AGENT + query({ api_key: client.key });
  assert.equal(await handshakeStatus(own, target, { headers }), 502);
  for (const other of ["200", "x", ""])
    assert.equal(await handshakeStatus(own, target, { headers: { "x-draining-status": other } }), 503);
  const poll = await own.request("GET", `/socket/agent/longpoll${query({ api_key: client.key, vsn: "2.0.0" })}`, {
    headers,
  });
  assert.equal(poll.status, 502);
  assert.equal(
    (await own.request("GET", `/api/v1/tasks/${task.id}`, { key: client.key, headers })).status,
    200,
    "what it still serves",
  );
  own.process.kill("SIGTERM");
  await own.ends();
});

test("a request that has begun is answered before the node ends", async () => {
  const own = await start();
  const line = await Line.open(own);
  const body = JSON.stringify({
    agent: { name: "Late", did: "did:test:late", capabilities: [], pricing_model: "fixed" },
  });
  line.write(
    `POST /api/v1/agents/register HTTP/1.1\r\nHost: x\r\nContent-Length: ${body.length}\r\n\r\n${body.slice(0, 10)}`,
  );
  await own.request("GET", "/live");
  own.process.kill("SIGTERM");
  await until(
    "nobody new is let in",
    () =>
      new Promise((resolve) => {
        const probe = net.connect(own.port, "127.0.0.1");
        probe.on("connect", () => resolve(false) || probe.destroy());
        probe.on("error", () => resolve(true));
      }),
  );
  line.write(body.slice(10));
  assert.equal((await line.answer()).status, 201);
  assert.deepEqual(await own.ends(), { code: 0, signal: null });
});

for (const signal of ["SIGTERM", "SIGINT"]) {
  test(`${signal} ends a node at its drain timeout, although its peers hang`, async () => {
    const own = await start({ set: ["drain.timeout_ms=1500", `limits.handshake_timeout_ms=${HOUR_MS}`] });
    const { user, provider, task } = await cast(own);
    const stuck = [await open(own, AGENT, { api_key: provider.key }), await open(own, HIRER, { api_key: user.token })];
    await stuck[1].join(`task_stream:${task.id}`);
    // Peers that answer nothing any more.
    for (const socket of stuck) socket.ws._socket.pause();
    const idle = await Line.open(own);
    const slow = await Line.open(own);
    slow.write("POST /api/v1/agents/register HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{");
    own.process.kill(signal);
    assert.deepEqual(await own.ends(), { code: 0, signal: null });
    for (const line of [idle, slow]) line.end();
  });
}

test("an agent that was online until a node stopped was last seen then", async () => {
  const own = await start({ set: ["drain.unready_ms=0"] });
  const { provider } = await cast(own);
  const socket = await open(own, AGENT, { api_key: provider.key });
  assert.equal((await socket.join(`agent:${provider.id}`)).status, "ok");
  const look = () => own.ok("GET", `/api/v1/agents/${provider.id}`, { key: provider.key });
  assert.equal((await look()).online, true);
  assert.equal((await look()).last_seen_at, null);
  assert.equal((await own.stop()).code, 0);
  await own.startAgain();
  const after = await look();
  assert.equal(after.online, false);
  assert.ok(Date.parse(after.last_seen_at) > 0, JSON.stringify(after));
});

test("a second SIGTERM ends the drain, with an error code", async () => {
  const own = await start({ set: [`drain.unready_ms=${HOUR_MS}`] });
  own.process.kill("SIGTERM");
  await until("it drains", async () => (await own.request("GET", "/ready")).status === 503);
  own.process.kill("SIGTERM");
  const { code } = await own.ends();
  assert.notEqual(code, 0, "that was no orderly end");
});
