// No secret reaches an answer, a metric or the log, and the log is well formed.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import path from "node:path";
import { after, test } from "node:test";
import { exchange, handshake, query, tokenProtocol } from "../harness/bare.mjs";
import { trackServers, trackSockets } from "../harness/cleanup.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { AGENT, HIRER, MAIN } from "../harness/mounts.mjs";
import { cast, freePort } from "../harness/server.mjs";
import { Connections, emitters } from "../harness/streams.mjs";

const { start } = trackServers();
const { open } = trackSockets();

const files = await scratch();
after(() => files.remove());

const canary = `CANARY${randomBytes(16).toString("hex")}`;

/** Sends a secret in every place where one could stand; gives the answers that show it. */
async function showEverywhere(server, secret, { user, client, task }, shown = [secret]) {
  const leaks = [];
  const note = (what, text) => {
    if (shown.some((one) => text.includes(one))) leaks.push(`${what}: ${text.slice(0, 200)}`);
  };
  const escaped = encodeURIComponent(secret);
  const request = async (method, target, options) =>
    note(`${method} ${target.replace(escaped, "…")}`, (await server.request(method, target, options)).text);
  const headers = [
    { "x-api-key": secret },
    { "api-key": secret },
    { authorization: `Bearer ${secret}` },
    { authorization: `Basic ${Buffer.from(`x:${secret}`).toString("base64")}` },
    { authorization: secret },
    { cookie: `token=${secret}` },
    { "x-agent-id": secret, "x-api-key": client.key },
    { "x-idempotency-key": secret, "x-api-key": client.key },
    { "x-request-id": secret },
    { "user-agent": secret },
    { referer: `https://x.example/?api_key=${secret}` },
  ];
  for (const one of headers) {
    for (const [method, target] of [
      ["GET", "/api/v1/tasks"],
      ["GET", "/api/v1/admin/users"],
      ["POST", "/api/v1/auth/authenticate"],
      ["POST", "/mcp"],
      ["GET", "/mcp/sse/x"],
      ["GET", "/nothing"],
      ["PUT", `/api/v1/agents/${client.id}/public_key`],
      ["POST", `/api/v1/tasks/${task.id}/chunk`],
    ]) {
      await request(method, target, { headers: one, body: method === "GET" ? undefined : { content: "x" } });
    }
  }
  const names = ["api_key", "token", "session_token", "key"];
  for (const name of names) {
    for (const target of ["/api/v1/tasks", "/api/v1/agents/discover", "/nothing", "/mcp", "/ready", "/metrics"])
      await request("GET", `${target}?${name}=${escaped}`);
    for (const mount of [AGENT, HIRER, MAIN, "/user_socket", "/socket/nothing/websocket"]) {
      for (const more of [{}, { vsn: "2.0.0" }, { vsn: "9" }, { agent_id: client.id }]) {
        const answer = await handshake(server, mount + query({ [name]: secret, ...more }));
        answer.tcp?.destroy();
        note(`${mount} ${name}`, answer.body + JSON.stringify(answer.headers));
      }
    }
  }
  for (const mount of [AGENT, HIRER, MAIN, "/user_socket"]) {
    for (const more of [
      { "sec-websocket-protocol": `phoenix, ${tokenProtocol(secret)}` },
      { "sec-websocket-protocol": secret },
      { "x-api-key": secret },
      { authorization: `Bearer ${secret}` },
      { "sec-websocket-key": secret },
    ]) {
      const answer = await handshake(server, mount, { headers: more });
      answer.tcp?.destroy();
      note(`${mount} ${Object.keys(more)}`, answer.body + JSON.stringify(answer.headers));
    }
    note(`${mount} POST`, (await handshake(server, mount + query({ api_key: secret }), { method: "POST" })).body);
    note(
      `${mount} no upgrade`,
      (
        await handshake(server, mount + query({ api_key: secret }), {
          omit: ["upgrade"],
          headers: { connection: "close" },
        })
      ).body,
    );
  }
  for (const target of [
    `/api/v1/agents/${escaped}`,
    `/api/v1/tasks/${escaped}`,
    `/api/v1/agents/${client.id}/credentials/${escaped}`,
    `/mcp/messages/${escaped}`,
    `/${escaped}`,
    `/api/v1/hirings/${escaped}`,
  ]) {
    for (const method of ["GET", "DELETE", "POST"])
      await request(method, target, { key: client.key, body: method === "POST" ? {} : undefined });
  }
  const claims = [
    { agent_id: client.id, api_key: secret },
    { agent_id: secret, api_key: client.id },
    { agent_id: client.id, api_key: [secret] },
    { agent_id: client.id, api_key: { [secret]: 1 } },
    { api_key: secret },
  ];
  for (const claim of claims)
    await request("POST", "/api/v1/agents/assign", { token: user.token, body: { agents: [claim] } });
  await request("POST", "/api/v1/agents/assign", {
    token: user.token,
    raw: `{"agents":[{"agent_id":"${client.id}","api_key":"${secret}"}`,
  });
  for (const body of [
    { api_key: secret },
    { agent: { api_key: secret } },
    { token: secret, agent: { name: 1, key: secret } },
  ])
    await request("POST", "/api/v1/agents/register", { body });
  await request("POST", "/api/v1/auth/logout", { body: { token: secret } });

  const socket = await open(server, MAIN, { api_key: client.key });
  for (const [topic, event, payload] of [
    ["agents:discovery", "phx_join", { api_key: secret, token: secret }],
    [`agents:${secret}`, "phx_join", {}],
    ["agents:discovery", "discover", { token: secret, filters: 1 }],
    ["agents:discovery", secret, { api_key: secret }],
  ]) {
    // A reply repeats the topic that was asked for; only what the server says beside it counts.
    note(`${event} on a socket`, JSON.stringify(await socket.ask(topic, event, payload, "1")));
  }
  socket.ws.send(`{"api_key":"${secret}"`);
  const { reason } = await socket.ended();
  note("an undecodable message", reason);
  const malformed = await exchange(server, `GET ${AGENT}?api_key=${secret} HTTP/9\r\nX-Api-Key: ${secret}\r\n\r\n`);
  note("no HTTP", JSON.stringify(malformed));
  return leaks;
}

test("an unknown secret, wherever it is sent, is in no answer, log line or metric", async () => {
  const server = await start({
    set: ["log.level=debug", "limits.requests_per_credential={tokens=100000,period_ms=1000,burst=100000}"],
  });
  const people = await cast(server);
  const leaks = [];
  for (const prefix of ["ap_", "op_", "as_", ""])
    leaks.push(...(await showEverywhere(server, prefix + canary, people, [canary])));
  const metrics = (await server.request("GET", "/metrics")).text;
  assert.ok(!metrics.includes(canary), "metrics");
  assert.deepEqual(await server.stop(), { code: 0, signal: null });
  assert.ok(
    !server.logs.includes(canary),
    server.logs.split("\n").find((line) => line.includes(canary)),
  );
  assert.deepEqual(leaks, []);
});

test("a key that stands where something else belongs is not repeated by the refusal", async () => {
  const server = await start();
  const { user, client } = await cast(server);
  const secret = `ap_${canary}`;
  const leaks = [];
  for (const [target, body] of [
    ["/api/v1/agents/assign", { agents: [secret] }],
    ["/api/v1/agents/assign", { agents: secret }],
    ["/api/v1/agents/assign", { agents: [[secret]] }],
    ["/api/v1/agents/assign", secret],
    ["/api/v1/agents", { agent: secret }],
  ]) {
    const { status, text } = await server.request("POST", target, { token: user.token, body });
    assert.equal(status, 422);
    if (text.includes(secret)) leaks.push(`${target} ${JSON.stringify(body)}`);
  }
  const socket = await open(server, MAIN, { api_key: client.key });
  await socket.join("agents:discovery");
  const reply = await socket.ask("agents:discovery", "discover", { filters: secret }, "1");
  if (JSON.stringify(reply).includes(secret)) leaks.push("discover");
  assert.deepEqual(leaks, []);
});

test("valid secrets are in no log line, metric or later answer", async () => {
  const operatorToken = `op_${canary}`;
  const server = await start({
    set: ["log.level=trace", "limits.requests_per_credential={tokens=100000,period_ms=1000,burst=100000}"],
    env: { MUSTER_ADMIN_TOKEN: operatorToken },
  });
  server.adminToken = operatorToken;
  const people = await cast(server);
  const session = await server.session(people.client);
  const connections = new Connections();
  const emit = await emitters(connections, server, people.provider);
  for (const path of ["rest", "channel", "mcp"]) await emit[path](people.task, { content: path });
  const secrets = [operatorToken, people.user.token, people.client.key, people.provider.key, session];
  const leaks = [];
  for (const secret of secrets) leaks.push(...(await showEverywhere(server, secret, people, secrets)));
  await connections.close();
  const metrics = (await server.request("GET", "/metrics")).text;
  await server.ok("POST", "/api/v1/auth/rotate-key", { key: people.provider.key });
  assert.deepEqual(await server.stop(), { code: 0, signal: null });
  for (const secret of secrets) {
    assert.ok(!metrics.includes(secret));
    assert.ok(
      !server.logs.includes(secret),
      server.logs.split("\n").find((line) => line.includes(secret)),
    );
  }
  assert.deepEqual(leaks, []);
});

test("every line a node logs is one JSON object, with time, level and message, and none is a panic", async () => {
  const server = await start({ set: ["log.level=debug"] });
  const { client, provider, task } = await cast(server);
  const socket = await open(server, AGENT, { api_key: provider.key });
  await socket.join(`agent:${provider.id}`);
  await socket.ask(`agent:${provider.id}`, "task.stream_chunk", { task_id: task.id, content: 'x\n\u2028"\\' }, "1");
  socket.ws.send("no JSON");
  await socket.ended();
  await server.request("POST", "/api/v1/agents/register", { raw: "\0" });
  await exchange(server, "no HTTP\r\n\r\n");
  await server.request("GET", "/nothing\n", { key: client.key });
  await server.kill();
  await server.startAgain();
  await server.stop();
  const lines = server.logs.trimEnd().split("\n");
  assert.ok(lines.length >= 4, server.logs);
  for (const line of lines) {
    const entry = JSON.parse(line);
    assert.ok(Date.parse(entry.timestamp) > 0, line);
    assert.match(entry.level, /^(TRACE|DEBUG|INFO|WARN|ERROR)$/);
    assert.equal(typeof entry.message, "string");
    assert.notEqual(entry.level, "ERROR", line);
    assert.doesNotMatch(line, /panic/i);
  }
});

test("logs in text format hold no secret", async () => {
  const server = await start({ set: ["log.format=text", "log.level=debug"] });
  await handshake(server, AGENT + query({ api_key: `ap_${canary}` }));
  await server.request("GET", `/api/v1/tasks?token=${canary}`, { key: `ap_${canary}` });
  await server.stop();
  assert.match(server.logs, /serving/);
  assert.throws(() => JSON.parse(server.logs.split("\n")[0]));
  assert.ok(!server.logs.includes(canary));
});

test("a node that does not start shows no operator's token", async () => {
  const token = `op_${canary}${"x".repeat(300)}`;
  const { code, stdout, stderr } = await muster(
    ["serve", "--listen", `127.0.0.1:${await freePort()}`, "--data-dir", path.join(files.folder, "long")],
    { env: { MUSTER_ADMIN_TOKEN: token } },
  );
  assert.notEqual(code, 0, "a token that no request could show");
  assert.ok(!(stdout + stderr).includes(canary));
});
