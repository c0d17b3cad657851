// What the doors refuse, and in which form.

import assert from "node:assert/strict";
import { test } from "node:test";
import { act, Chat } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { a2aMessage, artifactText, Doors, uuid } from "./lib/doors.mjs";
import { doorsOf, withWorker } from "./lib/world.mjs";

const world = onQueues();
const setUp = async (user) => withWorker(await world.fleet(), { user });
const uiMessage = (text) => ({ id: uuid(), role: "user", parts: [{ type: "text", text }] });

const warningsOf = async (fleet, task) => ((await fleet.show(task)).warnings ?? []).map(({ code }) => code);

const requestsTo = (target) => ({
  [`/ai-sdk/${target}`]: { id: uuid(), messages: [uiMessage("hi")] },
  [`/ag-ui/${target}`]: { threadId: uuid(), runId: "r", messages: [{ id: "m", role: "user", content: "hi" }] },
  [`/a2a/${target}`]: {
    jsonrpc: "2.0",
    id: 1,
    method: "SendMessage",
    params: { message: { message_id: "m", parts: [{ text: "hi" }] } },
  },
  "/openai/v1/chat/completions": { model: target, messages: [{ role: "user", content: "hi" }] },
  [`/mcp/tools/${target}`]: {
    jsonrpc: "2.0",
    id: 1,
    method: "initialize",
    params: { protocolVersion: "2025-11-25", capabilities: {}, clientInfo: { name: "t", version: "1" } },
  },
});
const formOf = ({ json }) => (json?.errors && "envelope") ?? (json?.error && (json.jsonrpc ?? "openai"));
const FORMS = ["envelope", "envelope", "2.0", "openai", "2.0"];

test("an MCP tool is listed without its target's dot, and is called only by that name", async () => {
  const { doors } = await withWorker(await world.fleet("code.review"), {});
  const { client } = await doors.mcp();
  assert.deepEqual(
    (await client.listTools()).tools.map(({ name }) => name),
    ["code_review"],
  );
  assert.equal((await client.callTool({ name: "code_review", arguments: { text: "hi" } })).isError, false);
  await assert.rejects(client.callTool({ name: "code.review", arguments: {} }), /unknown tool/);
});

test("a tool's lease is refused to a second device, to another user, and after the result", async () => {
  const { fleet, doors } = await setUp("ada");
  const chat = doors.chat();
  await chat.sendMessage({ text: "tool" });
  const { id: messageId, parts } = chat.lastMessage;
  const { toolCallId } = parts.find((part) => part.toolCallId);
  const lease = (deviceId, caller = doors, fields = {}) =>
    caller.fetch(`/ai-sdk/${fleet.capability}/${chat.id}/lease`, { messageId, toolCallId, deviceId, ...fields });

  const responses = await Promise.all(["phone", "laptop", "tablet"].map((device) => lease(device)));
  assert.deepEqual(responses.map(({ json }) => json.mayRun).sort(), [false, false, true]);
  assert.equal((await lease("phone", await doorsOf(fleet, { user: "eve" }))).status, 404);
  assert.equal((await lease("x".repeat(65))).json.errors[0].details.reason, "invalid_payload");

  await chat.addToolOutput({ toolCallId, output: 1 });
  await until("the turn has completed", async () => (await doors.turns(chat.id))[0].status === "completed");
  for (const device of ["phone", "laptop", "tablet"])
    assert.deepEqual((await lease(device)).json, { mayRun: false, askAgainMs: null });

  // A turn may complete without waiting for a call's result.
  await chat.sendMessage({ text: "hi" });
  const lateCall = { messageId: chat.lastMessage.id, toolCallId: "unawaited" };
  assert.equal((await lease("phone", doors, lateCall)).json.mayRun, true);
  assert.equal((await lease("laptop", doors, lateCall)).json.mayRun, false);
});

test("a second run of a tool call is reported, and a renewal or another call is not", async () => {
  const { fleet, doors } = await setUp("ada");
  const chat = doors.chat();
  await chat.sendMessage({ text: "tool" });
  const messageId = chat.lastMessage.id;
  const path = `/ai-sdk/${fleet.capability}/${chat.id}/lease`;
  const isAgain = async (deviceId, toolCallId, runId) =>
    (await doors.fetch(path, { messageId, toolCallId, deviceId, runId })).json.again ?? false;
  const warnings = async () => ((await fleet.show({ id: messageId })).warnings ?? []).map(({ code }) => code);

  for (const request of ["phone a 1", "phone a 1", "phone b 2", "laptop a 3"])
    assert.equal(await isAgain(...request.split(" ")), false, request);
  assert.deepEqual(await warnings(), []);

  assert.equal(await isAgain("phone", "a", "4"), true);
  assert.deepEqual(await warnings(), ["tool_repeated"]);
});

test("an AI SDK page's second, different result is reported for a tool and for a question", async () => {
  const { fleet, doors } = await setUp("ada");
  async function poster(text) {
    const chat = doors.chat();
    await chat.sendMessage({ text });
    const { id, parts } = chat.lastMessage;
    return async (output) => {
      const answered = parts.map((part) => (part.toolCallId ? { ...part, state: "output-available", output } : part));
      const body = { id: chat.id, messages: [{ id, role: "assistant", parts: answered }] };
      const response = await doors.fetch(`/ai-sdk/${doors.target}`, body);
      return [/"questionIds":\["city"\]/.test(response.text), ...(await warningsOf(fleet, { id }))];
    };
  }

  for (const [text, expected] of [
    ["tool", [false, "tool_repeated"]],
    ["ask", [true]],
  ]) {
    const post = await poster(text);
    assert.deepEqual([await post("Oslo"), await post("Oslo"), await post("Rome")], [[false], [false], expected]);
  }
});

test("an AG-UI run with an earlier run's id is refused if it has a new message or answer", async () => {
  const { doors, worker } = await setUp("ada");
  const run = async (fields) =>
    (await doors.fetch(`/ag-ui/${doors.target}`, { threadId: "chat", runId: "r", ...fields })).status;
  const messages = [{ id: "m", role: "user", content: "approve" }];
  assert.deepEqual([await run({ messages }), await run({ messages })], [200, 200]);
  assert.equal(await run({ messages: [...messages, { ...messages[0], id: "n" }] }), 422);
  assert.equal(await run({ messages: [{ ...messages[0], content: "edited" }] }), 422);
  for (const status of ["resolved", "cancelled"]) {
    assert.equal(await run({ messages, resume: [{ interruptId: "ok", status, payload: true }] }), 422);
  }
  assert.equal(worker.claims.length, 1);
});

test("a resent A2A message makes no second task, steers once, and answers no later question", async () => {
  const fleet = await world.fleet();
  const [doors, worker] = [await doorsOf(fleet), await fleet.worker()];
  const send = async (message) =>
    (await doors.rpc("SendMessage", { message, configuration: { returnImmediately: true } })).result.task;
  const first = { messageId: uuid(), parts: [{ text: "pay" }] };
  const { id } = await send(first);
  assert.equal((await send(first)).id, id);

  const claim = await worker.next();
  const steering = { messageId: uuid(), taskId: id, parts: [{ text: "hurry" }] };
  await send(steering);
  assert.equal((await send(steering)).history.length, 2);
  await act(worker, "release", claim, { questions: [{ id: "ok", kind: "approval" }] });
  await send(steering);
  assert.equal((await fleet.show({ id })).questions.length, 1);
});

test("a repeated A2A message whose id is no UUID is refused, unless it names its context or has other content", async () => {
  const { doors, worker } = await setUp();
  const a2a = await doors.a2a();
  const send = (text, fields) => a2a.sendMessage(a2aMessage(text, { messageId: "1", ...fields }));

  const first = await send("pay");
  await assert.rejects(send("pay"), new RegExp(`already created the task ${first.id}`));
  assert.equal((await send("pay", { contextId: first.contextId })).id, first.id);
  assert.equal(artifactText((await send("other")).artifacts[0]), "1: other");
  assert.equal(worker.claims.length, 2);
});

test("an MCP client is told of a late answer, and a repeated answer does not reach the next question", async () => {
  const fleet = await world.fleet();
  const [doors, worker] = [await doorsOf(fleet), await fleet.worker()];
  const { call } = await doors.mcp();
  async function untilQuestion(args, id) {
    const calling = call(args);
    await act(worker, "release", await worker.next(), { questions: [{ id, kind: "approval" }] });
    return (await calling).content;
  }

  const [{ text }] = await untilQuestion({ text: "pay" }, "small");
  const [, id, question] = /task_id "(.*?)".*task_question_id "(.*?)"/s.exec(text);
  const answer = { task_id: id, task_question_id: question, text: "yes" };
  assert.equal((await untilQuestion(answer, "large")).length, 1);
  assert.match((await call(answer)).content[1].text, /had no effect/);
  assert.equal((await fleet.show({ id })).questions[0].id, "large");

  const { tasks } = await doors.mcp({ tasks: true });
  await tasks.update(id, { small: { action: "accept" } });
  await assert.rejects(tasks.update(id, { small: { action: "decline" } }), /already has a different answer/);
});

test("a turn gets the previous turn's budget, unless it has its own", async () => {
  const { fleet } = await setUp();
  const chat = new Chat(fleet);
  async function budgetOf(fields) {
    const { id } = await chat.exchange("hi", fields);
    return (await fleet.ok(fleet.client, `GET /${id}/usage`)).budget;
  }

  assert.equal(await budgetOf({}), null);
  for (const fields of [{ budget: { tokens: 100 } }, {}, { capability: null }])
    assert.deepEqual(await budgetOf(fields), { tokens: "100" });
  for (const fields of [{ budget: { cost: 1 } }, {}]) assert.deepEqual(await budgetOf(fields), { cost: "1" });
});

test("an end user's later system message is ignored with a warning", async () => {
  const { fleet, doors, worker } = await setUp("ada");
  const { responses } = doors.openai();
  const { id } = await responses.create({ model: doors.target, input: "hi" });
  const input = ["system", "user"].map((role) => ({ role, content: "hi" }));
  await responses.create({ model: doors.target, input, previous_response_id: id });
  assert.deepEqual(await warningsOf(fleet, worker.claims[1].task), ["option_ignored"]);
});

test("credentials and targets are refused in each protocol's form", async () => {
  const [{ doors: user, fleet, worker }, { doors: stranger }] = [await setUp("ada"), await setUp()];
  const agent = await doorsOf(fleet);
  const nobody = new Doors(user.url, user.target, { key: "ap_unknown" });
  for (const [doors, target, status] of [
    [nobody, user.target, 401],
    [user, "other", 403],
    [agent, "other", 404],
    [agent, uuid(), 404],
    [stranger, user.target, 404],
  ]) {
    const responses = await Promise.all(Object.entries(requestsTo(target)).map((request) => doors.fetch(...request)));
    assert.deepEqual(
      responses.map((response) => [response.status, formOf(response)]),
      FORMS.map((form) => [status, form]),
    );
  }
  await assert.rejects(agent.openai().embeddings.create({ model: agent.target, input: "hi" }), /chat\/completions/);
  assert.equal(worker.claims.length, 0);
  for (const request of Object.entries(requestsTo(worker.agent.id)))
    assert.match((await agent.fetch(...request)).text, /1: hi|serverInfo/);
});

test("malformed requests get each protocol's error, and make no task", async () => {
  const { doors, worker } = await setUp();
  for (const [place, [route, valid]] of Object.entries(requestsTo(doors.target)).entries()) {
    const misfit = valid.params
      ? { ...valid, method: valid.method.replace("initialize", "tools/call"), params: { message: 7 } }
      : { ...valid, messages: 7 };
    for (const body of ["", "{", "[]", "{}", `${"[".repeat(200)}${"]".repeat(200)}`, misfit]) {
      const response = await doors.fetch(route, body);
      assert.ok(
        response.status < 500 && formOf(response) === FORMS[place],
        `${route} ${JSON.stringify(body)}: ${response.status} ${response.text}`,
      );
    }
  }
  const a2a = async (headers) =>
    (await doors.fetch(`/a2a/${doors.target}`, { jsonrpc: "2.0", id: 1, method: "GetExtendedAgentCard" }, headers)).json
      .error.code;
  assert.equal(await a2a({ "content-type": "text/xml" }), -32005);
  assert.equal(await a2a({ "a2a-version": "0.3" }), -32009);
  assert.equal(worker.claims.length, 0);
});

test("no door shows or changes another user's task", async () => {
  const { doors: ada, fleet } = await setUp("ada");
  const [eve, chat] = [await doorsOf(fleet, { user: "eve" }), ada.chat({ id: "same" })];
  await chat.sendMessage({ text: "tool" });
  const { id } = chat.lastMessage;
  assert.deepEqual(
    [
      (await eve.reload("same")).messages,
      (await eve.joined("same")).messages,
      (await eve.rpc("ListTasks")).result.tasks,
    ],
    [[], [], []],
  );
  assert.deepEqual((await eve.rpc("ListTasks", { contextId: "same" })).result.tasks, []);
  assert.equal((await eve.fetch(`/ai-sdk/${eve.target}/same/stream`)).status, 204);
  assert.equal((await eve.fetch(`/ai-sdk/${eve.target}`, { id: "same", messages: chat.messages })).status, 422);
  for (const method of ["GetTask", "SubscribeToTask", "CancelTask", "SendMessage"]) {
    assert.equal(
      (await eve.rpc(method, { id, message: { messageId: "m", taskId: id, parts: [{ text: "x" }] } })).error.code,
      -32001,
    );
  }
  const result = { role: "tool", tool_call_id: `call_${id}_0`, content: "x" };
  await assert.rejects(eve.openai().chat.completions.create({ model: eve.target, messages: [result] }), {
    status: 404,
  });
  const { tasks } = await eve.mcp({ tasks: true });
  for (const method of ["get", "update", "cancel"]) await assert.rejects(tasks[method](id, {}), { code: -32602 });
  assert.match((await (await eve.mcp()).call({ task_id: id, text: "x" })).content[0].text, /^not_found/);
  await eve.stop("same");
  assert.equal((await fleet.show({ id })).questions.length, 1);
});

test("an end user is told that a task waits for the owner, and cannot answer", async () => {
  const { doors } = await setUp("ada");
  const told = [];
  const chat = doors.chat({ onData: ({ type }) => told.push(type) });
  await chat.sendMessage({ text: "staff" });
  assert.deepEqual(
    [told, chat.lastMessage.parts, (await doors.joined(chat.id)).pendingInterrupts],
    [["data-waiting"], [], []],
  );
  const forged = {
    threadId: chat.id,
    runId: "r",
    resume: [{ interruptId: "ok", status: "resolved", payload: true }],
  };
  assert.equal((await doors.fetch(`/ag-ui/${doors.target}`, forged)).status, 403);
});

test("a card reveals only what everybody may see, and believes no stranger's headers", async () => {
  const fleet = await world.fleet();
  const card = (target, headers) =>
    world.server.request("GET", `/a2a/${target}/.well-known/agent-card.json`, { headers });
  const [open, hidden] = [
    await fleet.agent({ name: "Open" }),
    await fleet.agent({ name: "Hidden", more: { visible_to: "owner" } }),
  ];
  const shown = await card(open.id, { "x-forwarded-host": "other.example" });
  assert.deepEqual(
    [shown.body.name, shown.body.supportedInterfaces[0].url],
    ["Open", `${world.server.url}/a2a/${open.id}/`],
  );
  assert.equal((await card(open.id, { "if-none-match": shown.headers.get("etag") })).status, 304);
  assert.equal((await card(hidden.id)).text.replaceAll(hidden.id, "none"), (await card("none")).text);
  assert.match((await card("")).text, /trailing slash/);
});
