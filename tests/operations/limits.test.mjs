// The limits on sizes, counts, requests and connections that an operator sets.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { exchange, Line } from "../harness/bare.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { until } from "../harness/server.mjs";
import { rate } from "../harness/streams.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { refused } from "./lib/answers.mjs";

const { start } = trackServers();

test("each limit can be set, and holds", async () => {
  const own = await start({
    set: [
      "limits.http_body_bytes_max=2000",
      "limits.json_depth_max=5",
      "limits.name_chars_max=10",
      "limits.page_items_max=3",
      "limits.page_items_default=2",
      "limits.capabilities_max=2",
      "limits.capability_chars_max=4",
      "limits.did_bytes_max=40",
      "limits.agent_metadata_bytes_max=20",
      "limits.agents_per_user_max=1",
      "limits.task_document_bytes_max=50",
      "limits.note_chars_max=5",
      "limits.notes_per_task_max=1",
      "limits.chunk_content_bytes_max=8",
      "limits.blocks_per_agent_max=1",
    ],
  });
  const user = await own.user();
  const agent = await own.agent({ owner: user });
  const provider = await own.agent();
  const task = await own.task(agent, provider);
  const registration = (more) => ({
    agent: {
      name: "A",
      did: `did:test:${randomUUID().slice(0, 8)}`,
      capabilities: [],
      pricing_model: "fixed",
      ...more,
    },
  });
  const register = (more) => own.request("POST", "/api/v1/agents/register", { body: registration(more) });
  refused(
    await own.request("POST", "/api/v1/agents/register", { raw: " ".repeat(2_001) }),
    413,
    "PAYLOAD_TOO_LARGE",
    "http_body_bytes_max",
  );
  refused(
    await own.request("POST", "/api/v1/agents/register", { raw: '{"a":[[[[[]]]]]}' }),
    400,
    "MALFORMED_REQUEST",
    "json_depth_max",
  );
  for (const [more, name] of [
    [{ name: "x".repeat(11) }, "name"],
    [{ capabilities: ["a", "b", "c"] }, "capabilities"],
    [{ capabilities: ["abcde"] }, "capabilities"],
    [{ did: `did:test:${"x".repeat(40)}` }, "did"],
    [{ metadata: { key: "x".repeat(20) } }, "metadata"],
  ]) {
    const answer = await register(more);
    refused(answer, 422, "VALIDATION_ERROR", name);
    assert.equal(answer.error.field, name);
  }
  refused(
    await own.request("POST", "/api/v1/agents", { token: user.token, body: registration() }),
    409,
    "LIMIT_REACHED",
    "agents_per_user_max",
  );
  refused(
    await own.request("GET", "/api/v1/tasks?limit=4", { key: agent.key }),
    422,
    "VALIDATION_ERROR",
    "page_items_max",
  );
  refused(
    await own.request("POST", "/api/v1/tasks", {
      key: agent.key,
      body: { provider_agent_id: provider.id, capability: "code", input: { x: "x".repeat(60) } },
    }),
    422,
    "VALIDATION_ERROR",
    "task_document_bytes_max",
  );
  const note = (content) =>
    own.request("POST", `/api/v1/tasks/${task.id}/messages`, { key: agent.key, body: { content } });
  refused(await note("123456"), 422, "VALIDATION_ERROR", "note_chars_max");
  assert.equal((await note("12345")).status, 201);
  refused(await note("x"), 409, "LIMIT_REACHED", "notes_per_task_max");
  refused(await own.emit(task, provider, "123456789"), 422, "VALIDATION_ERROR", "chunk_content_bytes_max");
  assert.equal((await own.emit(task, provider, "12345678")).status, 202);
  for (let n = 0; n < 2; n++) await own.task(agent, provider);
  assert.equal((await own.ok("GET", "/api/v1/tasks", { key: agent.key })).length, 2, "page_items_default");
  const block = async () =>
    own.request("POST", "/api/v1/blocks", { key: agent.key, body: { agent_id: (await own.agent()).id } });
  assert.equal((await block()).status, 201);
  refused(await block(), 409, "LIMIT_REACHED", "blocks_per_agent_max");
});

test("a credential has its share of requests, and is told what is left", async () => {
  const own = await start({ set: [`limits.requests_per_credential=${rate(3, 1, HOUR_MS)}`] });
  const [agent, other] = [await own.agent(), await own.agent()];
  const ask = (who) => own.request("GET", "/api/v1/tasks", { key: who.key });
  const left = [];
  for (let n = 0; n < 3; n++) {
    const answer = await ask(agent);
    assert.equal(answer.headers.get("x-ratelimit-limit"), "3");
    left.push(Number(answer.headers.get("x-ratelimit-remaining")));
  }
  assert.deepEqual(left, [2, 1, 0]);
  const late = await ask(agent);
  refused(late, 429, "RATE_LIMIT_EXCEEDED");
  assert.ok(late.error.details.retry_after_ms > 0);
  assert.equal(late.headers.get("retry-after"), `${Math.ceil(late.error.details.retry_after_ms / 1_000)}`);
  assert.equal((await ask(other)).status, 200, "another credential has its own");
});

test("a credential that was refused for its rate is served again later", async () => {
  const own = await start({ set: [`limits.requests_per_credential=${rate(1, 1, 500)}`] });
  const { key } = await own.agent();
  const status = async () => (await own.request("GET", "/api/v1/tasks", { key })).status;
  await until("a request is refused", async () => (await Promise.all([status(), status()])).includes(429));
  await until("a request is served", async () => (await status()) === 200);
});

test("an address opens as many connections as the limits say", async () => {
  const own = await start({ set: ["limits.ip_limit_exempt=[]", `limits.connects_per_ip=${rate(40, 1, 60_000)}`] });
  const lines = await Promise.all(Array.from({ length: 50 }, () => Line.open(own)));
  await until("those too many are closed", () => lines.filter((line) => line.closed).length >= 10);
  const kept = lines.find((line) => !line.closed);
  kept.write("GET /live HTTP/1.1\r\nHost: x\r\n\r\n");
  assert.equal((await kept.answer()).status, 200, "those within it are served");
  for (const line of lines) line.end();
});

test("a node holds as many connections as the limit says, and takes more when some go", async () => {
  const own = await start({ set: ["limits.connections_max=8", "limits.handshake_timeout_ms=60000"] });
  const lines = await Promise.all(Array.from({ length: 12 }, () => Line.open(own)));
  await until("those too many are closed", () => lines.filter((line) => line.closed).length >= 4);
  for (const line of lines) line.end();
  await until(
    "there is a place again",
    async () => (await exchange(own, "GET /live HTTP/1.1\r\nHost: x\r\n\r\n"))?.status === 200,
  );
});
