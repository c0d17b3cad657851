// A caller's trace reaches the worker, and a task's spans reach an OTLP receiver.

import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { act } from "../harness/conversations.mjs";
import { eventfulTurn } from "../harness/eventful.mjs";
import { startPython } from "../harness/python.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Server, freePort, until } from "../harness/server.mjs";
import { commit, logLine, record } from "../harness/step-records.mjs";
import { ROOMY } from "../harness/streams.mjs";

const CALLER = "b7ad6b7169203331";
const newTrace = (flags = "01") => `00-${randomBytes(16).toString("hex")}-${CALLER}-${flags}`;

async function start(t, env) {
  const server = await Server.start({ set: ROOMY, env });
  const open = [];
  t.after(() => Promise.all(open.map((close) => close())).then(() => server.end()));
  return Fleet.make(server, open, "support");
}

async function startExporting(t, env) {
  const receiver = startPython("otlp_receiver.py", [], { environment: "library" });
  const spans = [];
  createInterface(receiver.stdout).on("line", (line) => spans.push(JSON.parse(line)));
  t.after(() => receiver.kill());
  const port = await until("the receiver listens", () => spans.shift());
  return { spans, fleet: await start(t, { OTEL_EXPORTER_OTLP_ENDPOINT: `http://127.0.0.1:${port}`, ...env }) };
}

const cancel = (fleet, { id }) =>
  fleet.node.ok("POST", `/api/v1/admin/tasks/${id}/cancel`, { token: fleet.owner.token, body: {} });

test("a traceparent reaches the worker and its children through every door, with nothing configured", async (t) => {
  const fleet = await start(t);
  const worker = await fleet.worker();
  const rpc = (method, params) => ({ jsonrpc: "2.0", id: 1, method, params });
  const _meta = {
    "io.modelcontextprotocol/protocolVersion": "2026-07-28",
    "io.modelcontextprotocol/clientCapabilities": {},
  };
  const mcp = { "mcp-protocol-version": "2026-07-28", "mcp-method": "tools/call", "mcp-name": "support" };
  const inMeta = newTrace();
  for (const [path, body, more, expected] of [
    ["/api/v1/tasks", { capability: "support", metadata: { own: 1 } }],
    ["/api/v1/conversations/a/turns", { capability: "support", message: "hi" }],
    ["/ai-sdk/support", { id: "b", messages: [{ id: "m", role: "user", parts: [{ type: "text", text: "hi" }] }] }],
    ["/ag-ui/support", { threadId: "c", runId: "r", messages: [{ id: "m", role: "user", content: "hi" }] }],
    ["/openai/v1/chat/completions", { model: "support", messages: [{ role: "user", content: "hi" }] }],
    [
      "/a2a/support",
      rpc("SendMessage", { message: { messageId: randomUUID(), role: "ROLE_USER", parts: [{ text: "hi" }] } }),
      { "a2a-version": "1.0" },
    ],
    ["/mcp/tools/support", rpc("tools/call", { name: "support", arguments: { text: "hi" }, _meta }), mcp],
    [
      "/mcp/tools/support",
      rpc("tools/call", { name: "support", arguments: { text: "hi" }, _meta: { ..._meta, traceparent: inMeta } }),
      mcp,
      inMeta,
    ],
  ]) {
    const headers = {
      traceparent: newTrace(),
      authorization: `Bearer ${fleet.client.key}`,
      "content-type": "application/json",
      accept: "application/json, text/event-stream",
      ...more,
    };
    const answer = fetch(fleet.node.url + path, { method: "POST", headers, body: JSON.stringify(body) }).then(
      (response) => response.text(),
    );
    const claim = await worker.next().catch(async () => assert.fail(`${path}: ${await answer}`));
    const traceparent = expected ?? headers.traceparent;
    assert.deepEqual(claim.task.metadata, { traceparent, ...body.metadata }, path);
    const child = await fleet.ok(worker.agent, "POST", { capability: "other", parent_task_id: claim.task.id });
    assert.deepEqual(child.metadata, { traceparent });
    await worker.say("complete", claim, { output: "done" });
    await answer;
  }
  assert.equal((await fleet.give({}, { headers: { traceparent: "00-nonsense" } })).metadata, undefined);
  for (const metadata of [[1], "text", { traceparent: "mine" }]) {
    assert.deepEqual((await fleet.give({ metadata }, { headers: { traceparent: newTrace() } })).metadata, metadata);
  }
});

test("spans cover queueing, attempts, waits and children across a restart, and hold no content", async (t) => {
  const { spans, fleet } = await startExporting(t, {
    OTEL_BSP_SCHEDULE_DELAY: "50",
    OTEL_EXPORTER_OTLP_HEADERS: "x-team=blue",
    OTEL_EXPORTER_OTLP_COMPRESSION: "gzip",
  });
  const traceparent = newTrace();
  const { turn, child, first, worker, act } = await eventfulTurn(fleet, {
    named: (text) => `secret ${text}`,
    headers: { traceparent },
  });
  await act(worker, "usage", { id: "1", amounts: { input_tokens: 12, cost: 0.5 } });
  await fleet.node.stop();
  await fleet.node.startAgain();
  const ended = await cancel(fleet, turn);
  const whole = await until("the task's span", () => spans.find(({ parent }) => parent === CALLER));
  assert.deepEqual(
    [whole.name, whole["service.name"], whole.team, whole["muster.task.status"]],
    ["task support", "muster", "blue", "cancelled"],
  );
  assert.deepEqual(
    [whole["gen_ai.conversation.id"], whole["gen_ai.usage.input_tokens"], whole["muster.usage.cost"]],
    [ended.conversation_id, 12, 0.5],
  );
  assert.equal(whole.ms, Date.parse(ended.completed_at) - Date.parse(ended.created_at));
  const [ofChild, ...periods] = spans.filter(({ parent }) => parent === whole.id);
  assert.equal(ofChild["muster.task.id"], child.id);
  assert.deepEqual(
    periods.map((span) => `${span.name} ${span["muster.reason"] ?? "-"} ${span.status}`),
    ["queued - 0", "attempt failed 2", "queued retry 0", "attempt parked 0", "waiting input 0"],
  );
  assert.deepEqual([periods[1]["muster.agent.id"], spans.length], [first.id, 9]);
  assert.ok(spans.every(({ trace }) => trace === traceparent.split("-")[1]));
  assert.doesNotMatch(JSON.stringify(spans), /secret/);
});

test("a step's span has its duration, tries and type of error, and a retry has none for the steps that it took over", async (t) => {
  const { spans, fleet } = await startExporting(t, { OTEL_BSP_SCHEDULE_DELAY: "50" });
  const worker = await fleet.worker({ records: {} });
  /** A task's own span is sent last. */
  async function stepsOf({ id }) {
    const own = () => spans.filter((span) => span["muster.task.id"] === id);
    await until("the task's span", () => own().some(({ name }) => name === "task support"));
    const shown = (span) => ({
      name: span.name,
      within: own().find(({ id }) => id === span.parent).name,
      ms: span.ms,
      tries: span["muster.step.tries"],
      status: span["muster.step.status"],
      isError: span.status === 2,
      errorType: span["error.type"],
    });
    return own()
      .filter((span) => span["muster.step.status"])
      .map(shown);
  }
  const task = await fleet.give();
  const claim = await worker.next();
  const error = { type: "Declined", message: "secret card" };
  const records = [
    record(1, "reserve", { ms: 300, result: "secret" }),
    record(2, "stock", { kind: "call", parent: 1, ms: 120 }),
    record(3, "charge", { status: "failed", tries: 3, ms: 2_500, error }),
  ];
  await commit(worker, claim, records, [logLine("secret")]);
  await act(worker, "fail", claim, { error, retry: false });
  const completed = { within: "task support", tries: 1, status: "completed", isError: false, errorType: undefined };
  assert.deepEqual(await stepsOf(task), [
    { ...completed, name: "step reserve", ms: 300 },
    { ...completed, name: "call stock", ms: 120, within: "step reserve" },
    { ...completed, name: "step charge", ms: 2_500, tries: 3, status: "failed", isError: true, errorType: "Declined" },
  ]);

  const retry = await fleet.ok(fleet.client, `POST /${task.id}/retry`);
  const retried = await worker.next();
  await commit(worker, retried, [record(3, "charge", { revision: 4, ms: 40 })]);
  await act(worker, "complete", retried);
  assert.deepEqual(await stepsOf(retry), [{ ...completed, name: "step charge", ms: 40 }]);
  assert.doesNotMatch(JSON.stringify(spans), /secret/);
});

test("a task without a caller's trace begins one, the sampler decides, and a drain sends the rest", async (t) => {
  const { spans, fleet } = await startExporting(t, {
    OTEL_TRACES_SAMPLER: "parentbased_traceidratio",
    OTEL_TRACES_SAMPLER_ARG: "0.5",
    OTEL_SERVICE_NAME: "agents",
  });
  await cancel(fleet, await fleet.give({}, { headers: { traceparent: newTrace("00") } }));
  const tasks = await Promise.all(Array.from({ length: 40 }, async () => cancel(fleet, await fleet.give())));
  const sampled = tasks
    .map(({ metadata }) => metadata.traceparent)
    .filter((traceparent) => traceparent.endsWith("-01"));
  assert.ok(sampled.length > 0 && sampled.length < tasks.length);
  await fleet.node.stop();
  await until("all spans", () => spans.length === 2 * sampled.length);
  assert.deepEqual(
    spans
      .filter(({ parent }) => !parent)
      .map(({ trace, id }) => `00-${trace}-${id}-01`)
      .sort(),
    sampled.sort(),
  );
  assert.equal(spans[0]["service.name"], "agents");
});

test("the variables are read as OpenTelemetry specifies", async (t) => {
  const { spans, fleet } = await startExporting(t, {
    OTEL_BSP_SCHEDULE_DELAY: "50",
    OTEL_BSP_MAX_QUEUE_SIZE: "0",
    OTEL_EXPORTER_OTLP_TIMEOUT: "0",
    OTEL_EXPORTER_OTLP_PROTOCOL: "HTTP/Protobuf",
    OTEL_EXPORTER_OTLP_HEADERS: "x-team=dark%20blue",
  });
  for (const [attributes, name, expected] of [
    ["k8s.service.name=front,site=K%C3%B6ln%2C a+b", "", { "service.name": "muster", site: "Köln, a+b" }],
    [" service.name = my%20agents ,a%3Db=c,", "", { "service.name": "my agents", "a=b": "c", "a%3Db": undefined }],
    ["service.name=other", "agents", { "service.name": "agents", team: "dark blue" }],
  ]) {
    await fleet.node.kill();
    Object.assign(fleet.node.launch.env, { OTEL_RESOURCE_ATTRIBUTES: attributes, OTEL_SERVICE_NAME: name });
    await fleet.node.startAgain();
    const { id } = await cancel(fleet, await fleet.give());
    const span = await until("a span", () => spans.find((one) => one["muster.task.id"] === id));
    for (const [key, value] of Object.entries(expected)) assert.equal(span[key], value, attributes);
  }
});

test("spans that the receiver rejects, or that do not fit the queue, are logged", async (t) => {
  // An ExportTraceServiceResponse with 3 rejected spans and a reason.
  const rejection = Buffer.from("\x0a\x0b\x08\x03\x12\x07too old", "latin1");
  const held = [];
  const receiver = createServer((request, response) => request.resume().on("end", () => held.push(response)));
  await once(receiver.listen(0, "127.0.0.1"), "listening");
  t.after(() => receiver.close().closeAllConnections());
  const fleet = await start(t, {
    OTEL_EXPORTER_OTLP_ENDPOINT: `http://127.0.0.1:${receiver.address().port}`,
    OTEL_EXPORTER_OTLP_TIMEOUT: "600000",
    OTEL_BSP_MAX_QUEUE_SIZE: "2",
  });
  // Each task has two spans, and no batch leaves while the first is unanswered.
  for (let n = 0; n < 3; n++) await cancel(fleet, await fleet.give());
  await until("a span is dropped", () => fleet.node.logs.includes("Raise `OTEL_BSP_MAX_QUEUE_SIZE`"));
  (await until("an export", () => held[0])).end(rejection);
  await until("the reason", () => fleet.node.logs.includes("rejected 3 spans: too old"));
});

test("an absent receiver or another protocol is logged, and holds up no task", async (t) => {
  const env = { OTEL_EXPORTER_OTLP_ENDPOINT: `http://127.0.0.1:${await freePort()}`, OTEL_BSP_SCHEDULE_DELAY: "50" };
  for (const [more, warning] of [
    [{}, "cannot send traces"],
    [{ OTEL_EXPORTER_OTLP_PROTOCOL: "grpc" }, "must be http/protobuf"],
  ]) {
    const fleet = await start(t, { ...env, ...more });
    assert.equal((await cancel(fleet, await fleet.give())).status, "cancelled");
    await until(warning, () => fleet.node.logs.includes(warning));
  }
});
