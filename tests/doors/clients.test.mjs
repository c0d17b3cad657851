// The doors of one node, with their unmodified clients.

import assert from "node:assert/strict";
import path from "node:path";
import { describe, test } from "node:test";
import { answers, act, write } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { sleep } from "../harness/server.mjs";
import { DAY_MS } from "../harness/time.mjs";
import { PYTHON } from "../libraries/lib/project.mjs";
import { testDoors } from "./lib/cases.mjs";
import {
  a2aMessage,
  approve,
  contents,
  Doors,
  endsWith,
  eventsIn,
  readA2a,
  resume,
  say,
  uiText,
  uiTools,
  uuid,
} from "./lib/doors.mjs";
import { roundRobin } from "./lib/http.mjs";
import { scriptedWorker } from "./lib/worker.mjs";
import { doorsOf, start, withWorker } from "./lib/world.mjs";

const world = onQueues();
const setUp = async (user) => withWorker(await world.fleet(), { user });
const uiMessage = (text) => ({ id: uuid(), role: "user", parts: [{ type: "text", text }] });

describe("clients", () => {
  testDoors((isEndUser) => setUp(isEndUser && "ada"));

  test("a question that was asked at one door is answered at any other, or by REST", async () => {
    const { doors, fleet } = await setUp("ada");
    const [a2a, mcp, withTasks] = [await doors.a2a(), await doors.mcp(), await doors.mcp({ tasks: true })];
    const askers = [
      (id) => doors.chat({ id }).sendMessage({ text: "approve" }),
      (id) => say(doors.agent(id), "approve"),
      (contextId) => a2a.sendMessage(a2aMessage("approve", { contextId })),
      (conversation) => mcp.call({ text: "approve", conversation }),
    ];
    const answerers = [
      (_, name) => doors.reload(name).then((chat) => approve(chat).then(() => endsWith(chat, "got true"))),
      (_, name) => doors.joined(name).then((agent) => resume(agent, true)),
      (taskId) => a2a.sendMessage(a2aMessage("Yes", { taskId })),
      (taskId) => a2a.sendMessage(a2aMessage("", { taskId, parts: [{ data: answers("ok", true) }] })),
      (id) => mcp.call({ task_id: id, text: "yes" }),
      (id) => withTasks.tasks.update(id, { ok: { action: "accept" } }),
      (id) => doors.fetch(`/api/v1/tasks/${id}/answers`, answers("ok", true)),
    ];
    const cross = async (ask, answer, name = uuid()) => {
      const [turn] = await ask(name).then(() => doors.turns(name));
      await answer(turn.id, name).then(() => fleet.reaches(turn, "completed"));
      assert.equal((await doors.turns(name))[0].parts.at(-1).text, "got true");
    };
    for (const ask of askers) await Promise.all(answerers.map((answer) => cross(ask, answer)));
    const { id } = await doors.openai().chat.completions.create(doors.completion("approve"));
    assert.equal((await mcp.call({ task_id: id.replace("chatcmpl-", ""), text: "yes" })).content[0].text, "got true");
  });

  test("useChat posts the answer to a question that a running tool asks, also after a reload", async () => {
    const { doors } = await setUp("ada");
    for (const reloads of [false, true]) {
      let chat = doors.chat();
      await chat.sendMessage({ text: "inside" });
      if (reloads) chat = await doors.reload(chat.id);
      await chat.addToolOutput({
        tool: "question",
        toolCallId: uiTools(chat.lastMessage)[1].toolCallId,
        output: "Oslo",
      });
      await endsWith(chat, "got Oslo");
      assert.deepEqual(
        uiTools(chat.lastMessage).map(({ output }) => output),
        ["paid", "Oslo"],
      );
    }
  });

  test("MCP names the call of an approval without a prompt, and embeds a document", async () => {
    const { doors } = await setUp();
    const chat = doors.chat();
    await chat.sendMessage({ text: "terse" });
    const { inputRequests } = await (await doors.mcp({ tasks: true })).tasks.get(chat.lastMessage.id);
    assert.equal(inputRequests.ok.params.message, 'Do you approve? pay({"eur":10})');
    assert.equal((await (await doors.mcp()).call({ text: "pdf" })).content[1].resource.blob, "AA==");
  });

  test("a tool's result that comes with other instructions starts a new task", async () => {
    const { doors, worker } = await setUp();
    const [{ completions }, asked] = [doors.openai().chat, doors.completion("tool")];
    const { message } = (await completions.create(asked)).choices[0];
    const result = { role: "tool", tool_call_id: message.tool_calls[0].id, content: "handed over" };
    await completions.create({
      ...asked,
      messages: [{ role: "system", content: "You sell." }, ...asked.messages, message, result],
    });
    assert.equal(new Set(worker.claims.map(({ task }) => task.id)).size, 2);
  });

  test("a silent worker does not time out Python's A2A client, and streams have comments", async () => {
    const { doors } = await setUp();
    const python = start(world.open, [
      PYTHON,
      path.join(import.meta.dirname, "a2a_client.py"),
      `${doors.url}/a2a/${doors.target}/`,
      doors.token,
    ]);
    assert.match(
      (await doors.fetch(`/ai-sdk/${doors.target}`, { id: "c", messages: [uiMessage("quiet")] })).text,
      /\n\n: keep-alive\n\n/,
    );
    assert.deepEqual((await python.succeeds()).lines, [["late", "late", "Which city?"]]);
  });

  test("MCP's conformance suite passes for tasks", async () => {
    const asking =
      (...ids) =>
      ({ write, end, answer }) =>
        answer ? write("Done.") : end("release", { questions: ids.map((id) => ({ id, kind: "input" })) });
    const argumentsOf = ({ input }) => input.message.parts.at(-1).data;
    const scripts = {
      greet: ({ write, task }) => write(`Hello, ${argumentsOf(task).name}!`),
      slow_compute: ({ write, task }) => sleep(argumentsOf(task).seconds * 1_000).then(() => write("Done.")),
      failing_job: ({ end }) => sleep(1_000).then(() => end("fail", { error: "No.", retry: false })),
      protocol_error_job: ({ end }) => end("fail", { error: "No.", retry: true, retry_in_ms: 0 }),
      confirm_delete: asking("a"),
      multi_input: asking("a", "b"),
    };
    const fleet = await world.fleet();
    await scriptedWorker(fleet, {
      scripts,
      choose: ({ capability }) => capability,
      agent: await fleet.agent({ capabilities: Object.keys(scripts) }),
    });
    const url = `${await roundRobin(world.open, [world.server], (await doorsOf(fleet)).headers)}/mcp/tools/${Object.keys(scripts)}`;
    const suite = path.join(import.meta.dirname, "node_modules/.bin/conformance");
    for (const name of [
      "lifecycle",
      "capability-negotiation",
      "wire-fields",
      "request-state-removal",
      "mrtr-input",
      "request-headers",
      "dispatch-and-envelope",
    ]) {
      const run = () =>
        start(world.open, [process.execPath, suite, "server", "--scenario", `tasks-${name}`, "--url", url]).says(
          /Passed: ([1-9]\d*)\/\1, 0 failed/,
        );
      // It expects `greet` to end within the door's 500 ms, which a busy machine may miss.
      await run().catch(run).catch(run);
    }
  });

  test("an A2A answer beyond 4 MiB comes in smaller events", async () => {
    const fleet = await world.fleet();
    const [line, a2a, text] = [await fleet.worker(), await (await doorsOf(fleet)).a2a(), "x".repeat(4_300_000)];
    const request = a2aMessage("long", { contextId: "c" });
    const live = readA2a(a2a.sendMessageStream(request));
    await act(line, "complete", await line.next(), { output: text });
    for (const seen of [await live, await readA2a(a2a.sendMessageStream(request))]) assert.ok(seen.text === text);
  });

  test("files, data, sub-agents and steering reach the doors that can carry them", async () => {
    const fleet = await world.fleet();
    const [line, doors] = [await fleet.worker(), await doorsOf(fleet)];
    const run = doors.fetch(`/ag-ui/${doors.target}`, {
      threadId: "c",
      runId: "r",
      messages: [{ id: "m", role: "user", content: "go" }],
      state: { n: 1 },
    });
    const claim = await line.next();
    assert.deepEqual(claim.task.input.options, { "ag-ui": { state: { n: 1 } } });
    await write(
      line,
      claim,
      { type: "file", url: "data:image/png;base64,AA==", media_type: "image/png" },
      { type: "data", name: "plan", data: [1] },
    );
    await write(
      line,
      claim,
      { type: "task", id: "s", name: "research" },
      { type: "text", parent: "s", text: "inner" },
      { type: "task", id: "s", status: "completed" },
    );
    await write(line, claim, { type: "message", id: "n", text: "faster" }, "outer");
    await act(line, "complete", claim);
    const starts = eventsIn((await run).text)
      .filter(({ type }) => !/^RUN|CONTENT|END/.test(type))
      .map(({ type, name, role, subagentRunId }) => `${name ?? role ?? type}/${subagentRunId ?? ""}`);
    assert.deepEqual(starts, [
      "file/",
      "plan/",
      "research/s",
      "assistant/s",
      "SUBAGENT_FINISHED/s",
      "user/",
      "assistant/",
    ]);
    assert.deepEqual(
      (await doors.reload("c")).lastMessage.parts.map(({ type }) => type),
      ["file", "data-plan", "data-task", "data-steering", "step-start", "text"],
    );
    const { artifacts } = (await doors.rpc("GetTask", { id: claim.task.id })).result;
    assert.deepEqual(
      artifacts.flatMap(({ parts }) => parts),
      [{ raw: "AA==", mediaType: "image/png" }, { data: [1] }, { text: "outer" }],
    );
  });
});

describe("refusals", () => {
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
    await assert.rejects(agent.openai().responses.create({ model: agent.target, input: "hi" }), /use chat completions/);
    assert.equal(worker.claims.length, 0);
    for (const request of Object.entries(requestsTo(worker.agent.id)))
      assert.match((await agent.fetch(...request)).text, /1: hi|serverInfo/);
  });

  test("malformed requests get each protocol's error, and make no task", async () => {
    const { doors, worker } = await setUp();
    for (const [place, [route, valid]] of Object.entries(requestsTo(doors.target)).entries()) {
      const misfits = [7, [7], [{}], [{ role: "user", parts: [{ type: "text" }], content: [{ type: "text" }] }]];
      const bodies = misfits.map((messages) =>
        valid.params
          ? { ...valid, method: valid.method.replace("initialize", "tools/call"), params: { message: messages } }
          : { ...valid, messages },
      );
      for (const body of ["", "{", "[]", "{}", `${"[".repeat(200)}${"]".repeat(200)}`, ...bodies]) {
        const response = await doors.fetch(route, body);
        assert.ok(
          response.status < 500 && formOf(response) === FORMS[place],
          `${route} ${JSON.stringify(body)}: ${response.status} ${response.text}`,
        );
      }
    }
    const a2a = async (headers) =>
      (await doors.fetch(`/a2a/${doors.target}`, { jsonrpc: "2.0", id: 1, method: "GetExtendedAgentCard" }, headers))
        .json.error.code;
    assert.deepEqual(
      [await a2a(), await a2a({ "content-type": "text/xml" }), await a2a({ "a2a-version": "0.3" })],
      [-32004, -32005, -32009],
    );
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
    const { doors, fleet } = await setUp("ada");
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
    assert.match(
      (await (await doorsOf(fleet)).fetch(`/ag-ui/${doors.target}?external_client=ada`, forged)).text,
      /granted/,
    );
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
});

test("a turn is replayed after its chunks have expired", async () => {
  const { doors } = await setUp();
  await doors.chat({ id: "c" }).sendMessage({ text: "crash" });
  await world.server.advanceClock(2 * DAY_MS, { purge: true });
  const chat = doors.chat({ id: "c" });
  await chat.resumeStream();
  assert.deepEqual(
    [uiText(chat.lastMessage), contents(await doors.joined("c"))],
    ["kept again", ["crash", "kept ", "again"]],
  );
});
