// The probes of health and readiness, and `/metrics`.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { isDeepStrictEqual } from "node:util";
import { exchange } from "../harness/bare.mjs";
import { trackServers, trackSockets } from "../harness/cleanup.mjs";
import { AGENT } from "../harness/mounts.mjs";
import { Fleet } from "../harness/queues.mjs";
import { cast, freePort, until } from "../harness/server.mjs";
import { assertEnvelope, refused } from "./lib/answers.mjs";

const { start } = trackServers();
const { open } = trackSockets();

let server;
before(async () => (server = await start()));

test("health and readiness, under both names, need no credential", async () => {
  for (const target of ["/live", "/healthz", "/ready", "/readyz"]) {
    const answer = await server.request("GET", target);
    assert.equal(answer.status, 200, target);
    assertEnvelope(answer, target);
    assert.equal((await server.request("GET", target, { key: "ap_wrong" })).status, 200, `${target} with a wrong key`);
    assert.equal((await server.request("HEAD", target)).text, "");
  }
});

test("metrics are Prometheus text, all named muster_", async () => {
  await cast(server);
  const { status, headers, text } = await server.request("GET", "/metrics");
  assert.equal(status, 200);
  assert.match(headers.get("content-type"), /^(application\/openmetrics-text|text\/plain)/);
  const lines = text.trimEnd().split("\n");
  assert.equal(lines.pop(), "# EOF");
  const described = new Set();
  for (const line of lines) {
    const comment = line.match(/^# (HELP|TYPE|UNIT) (\S+) \S/);
    if (comment) described.add(comment[2]);
    else
      assert.match(
        line,
        /^muster_[a-z_]+(\{[a-z_]+="[^"]*"(,[a-z_]+="[^"]*")*\})? -?(\d+(\.\d+)?(e[+-]?\d+)?|NaN)$/i,
        line,
      );
  }
  for (const name of described) assert.match(name, /^muster_/);
  assert.match(text, /^muster_http_requests_total\{.*route="\/api\/v1\/tasks".*status="201"\} \d+$/m);
});

test("no label holds an id, a name, an address or what a client made up", async () => {
  const { user, client, provider, task } = await cast(server);
  const socket = await open(server, AGENT, { api_key: provider.key });
  await socket.join(`agent:${provider.id}`);
  await socket.join(`made-up-topic:${task.id}`);
  await socket.ask(`agent:${provider.id}`, "made-up-event", {}, "1");
  for (const target of [
    `/api/v1/tasks/${task.id}`,
    `/api/v1/agents/${provider.did}`,
    "/made-up-path",
    "/api/v1/tasks/made-up-path",
    `/mcp/messages/made-up-path`,
  ]) {
    await server.request("GET", target, { key: client.key });
  }
  await exchange(server, "MADEUP /live HTTP/1.1\r\nHost: x\r\n\r\n");
  const { text } = await server.request("GET", "/metrics");
  for (const value of [user.id, client.id, provider.id, task.id, provider.did, client.key, user.token, "127.0.0.1"])
    assert.ok(!text.includes(value), value);
  assert.doesNotMatch(text, /made-up|MADEUP|did:test|ap_|[0-9a-f]{8}-[0-9a-f]{4}-/);
});

test("each capability has gauges, also at zero, for a bounded number of capabilities", async (t) => {
  const [own, closers] = [await start({ set: ["limits.metric_capabilities_max=3"] }), []];
  t.after(() => closers.forEach((close) => close()));
  const shows = (expected) =>
    until(JSON.stringify(expected), async () => {
      const { text } = await own.request("GET", "/metrics");
      const shown = {};
      for (const [, capability, value] of text.matchAll(/^muster_queue_\w+\{capability="(.*)"\} (\d+)$/gm))
        (shown[capability] ??= []).push(Number(value));
      return isDeepStrictEqual(shown, { code: [0, 0, 0], ...expected });
    });
  // Each list has the workers, the waiting tasks and the running ones. The client has the capability `code`.
  const fleet = await Fleet.make(own, closers, "Chat");
  const agent = await fleet.agent();
  await shows({ chat: [0, 0, 0] });
  for (const more of [{}, { capability: "chat" }, { delay_ms: 3_600_000 }]) await fleet.give(more);
  await fleet.worker({ agent });
  const unserved = await fleet.give({ capability: 'a"b' });
  await shows({ chat: [1, 1, 1], 'a\\"b': [0, 1, 0] });
  await fleet.ok(fleet.client, `POST /${unserved.id}/cancel`);
  await shows({ chat: [1, 1, 1], 'a\\"b': [0, 0, 0] });
  await fleet.give({ capability: "new" });
  await shows({ chat: [1, 1, 1], new: [0, 1, 0] });

  assert.doesNotMatch(own.logs, /have no gauges/);
  await fleet.give({ capability: "third" });
  await until("the log reports the limit", async () => {
    await own.request("GET", "/metrics");
    return own.logs.includes("have no gauges");
  });
});

test("metrics need the operator's or a staff token, except on loopback without a proxy", async () => {
  const headers = { "x-forwarded-for": "198.51.100.7" };
  const status = async (token) => (await server.request("GET", "/metrics", { headers, token })).status;
  const user = await server.user();
  const viewer = await server.ok("POST", "/api/v1/admin/staff-tokens", {
    token: server.adminToken,
    body: { name: "prometheus", role: "viewer" },
  });
  assert.deepEqual([await status(), await status("op_wrong"), await status(user.token)], [401, 401, 403]);
  assert.deepEqual([await status(server.adminToken), await status(viewer.token)], [200, 200]);
});

test("metrics can have an address of their own", async () => {
  const port = await freePort();
  const own = await start({ set: [`http.metrics_listen=127.0.0.1:${port}`] });
  refused(await own.request("GET", "/metrics"), 404, "ROUTE_NOT_FOUND");
  const answer = await fetch(`http://127.0.0.1:${port}/metrics`);
  assert.equal(answer.status, 200);
  assert.match(await answer.text(), /^muster_/m);
  assert.equal((await fetch(`http://127.0.0.1:${port}/api/v1/tasks`)).status, 404, "and nothing else is there");
});
