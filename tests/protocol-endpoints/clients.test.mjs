// The doors of one node, with their unmodified clients.

import assert from "node:assert/strict";
import path from "node:path";
import { describe, test } from "node:test";
import { act, answers } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { commit, record } from "../harness/step-records.mjs";
import { DAY_MS } from "../harness/time.mjs";
import { PYTHON } from "../libraries/lib/project.mjs";
import { testDoors } from "./lib/cases.mjs";
import { a2aMessage, approve, contents, endsWith, readA2a, resume, say, uiText, uiTools, uuid } from "./lib/doors.mjs";
import { inspecting } from "./lib/http.mjs";
import { doorsOf, start, withWorker } from "./lib/world.mjs";

const world = onQueues();
const setUp = async (user) => withWorker(await world.fleet(), { user });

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

  test("a turn gets all new messages of its request", async () => {
    const { doors, worker } = await setUp("ada");
    const text = () => worker.claims.at(-1).task.input.text;
    const agent = doors.agent();
    for (const expected of ["two", "one\n\ntwo"]) {
      // The first turn takes the earlier messages as its history.
      agent.addMessage({ id: crypto.randomUUID(), role: "user", content: "one" });
      await say(agent, "two");
      assert.equal(text(), expected);
    }

    // A message that has no answer is not a new message.
    const chat = doors.chat();
    await chat.sendMessage({ text: "one" });
    chat.messages = chat.messages.slice(0, 1);
    await chat.sendMessage({ text: "two" });
    assert.equal(text(), "two");
  });

  test("a new message after a repeated history cancels the task whose tool call or approval it ignores", async () => {
    const { doors, fleet, worker } = await setUp("ada");
    const { chat, responses } = doors.openai();
    const model = doors.target;
    const user = (content) => ({ role: "user", content });
    const statusOfPrevious = async () => (await fleet.show(worker.claims.at(-2).task)).status;

    for (const text of ["tool", "approve"]) {
      const { output } = await responses.create({ model, input: [user(text)], store: false });
      await responses.create({ model, input: [user(text), ...output, user("no")], store: false });
      assert.equal(await statusOfPrevious(), "cancelled", text);
    }

    const { message } = (await chat.completions.create(doors.completion("tool"))).choices[0];
    await chat.completions.create({ model, messages: [user("tool"), message, user("no")] });
    assert.equal(await statusOfPrevious(), "cancelled");
  });

  test("a changed history is rejected if a new task would repeat a step", async () => {
    const fleet = await world.fleet();
    const doors = await doorsOf(fleet);
    const worker = await fleet.worker({ records: {} });
    const { chat, responses } = doors.openai();
    const model = doors.target;
    const user = (content) => ({ role: "user", content });

    // Each client returns a function that sends the tool's result after a history of our choice.
    async function completionsClient() {
      const { message } = (await chat.completions.create({ model, messages: [user("pay")] })).choices[0];
      const result = { role: "tool", tool_call_id: message.tool_calls[0].id, content: "ok" };
      return (text) => chat.completions.create({ model, messages: [user(text), message, result] });
    }
    async function responsesClient() {
      const { output } = await responses.create({ model, input: [user("pay")] });
      const result = { type: "function_call_output", call_id: output.at(-1).call_id, output: "ok" };
      return (text) => responses.create({ model, input: [user(text), ...output, result] });
    }

    for (const client of [completionsClient, responsesClient]) {
      for (const [hasStep, text, expected] of [
        [true, "a summary", "rejected"],
        [true, "pay", "continued"],
        [false, "a summary", "restarted"],
      ]) {
        const calling = client();
        const first = await worker.next();
        if (hasStep) await commit(worker, first, [record(1, "charge")]);
        const part = { type: "tool_call", id: "c", name: "pay", arguments: "{}", done: true };
        await act(worker, "stream_chunk", first, { part });
        await act(worker, "release", first, { questions: [{ id: "run", kind: "tool", call: "c" }] });

        const answer = await calling;
        if (expected === "rejected") await assert.rejects(answer(text), { status: 400, message: /could repeat/ });
        const answering = answer(expected === "rejected" ? "pay" : text);
        const second = await worker.next();
        await act(worker, "complete", second, { output: "done" });
        await answering;
        assert.equal(second.task.id !== first.task.id, expected === "restarted", `${client.name}, ${expected}`);
      }
    }
  });

  test("a reply that cannot answer its task is rejected if a new task would repeat a step", async () => {
    const fleet = await world.fleet();
    const doors = await doorsOf(fleet);
    const worker = await fleet.worker({ records: {} });
    const { chat, responses } = doors.openai();
    const asking = responses.create({ model: doors.target, input: "pay" });
    const claim = await worker.next();
    await commit(worker, claim, [record(1, "charge")]);
    await act(worker, "release", claim, { questions: [{ id: "city", kind: "input", prompt: "Which city?" }] });
    const { id } = await asking;

    const rejection = { status: 400, message: new RegExp(`task ${claim.task.id}`) };
    const { model, messages } = doors.completion("pay", "Which city?", "Oslo");
    await assert.rejects(chat.completions.create({ model, messages }), rejection);
    await assert.rejects(responses.create({ model, input: messages }), rejection);
    await fleet.ok(fleet.client, `POST /${claim.task.id}/cancel`, {});
    await assert.rejects(responses.create({ model, input: "Oslo", previous_response_id: id }), rejection);
  });

  test("an OpenAI client's automatic retry joins the task whose connection has closed", async () => {
    const fleet = await world.fleet();
    const doors = await doorsOf(fleet);
    const worker = await fleet.worker({ slots: 9 });
    const { chat, responses } = doors.openai();
    const clients = [
      (options) =>
        chat.completions.create(doors.completion("pay"), options).then(({ choices }) => choices[0].message.content),
      (options) =>
        responses.create({ model: doors.target, input: "pay" }, options).then(({ output_text }) => output_text),
    ];

    // Each client loses the connection of its first request, and retries it.
    const answers = clients.map((create) => create({ timeout: 1_000, maxRetries: 3 }));
    const claims = [await worker.next(), await worker.next()];
    const abandoned = responses.create({ model: doors.target, input: "other" }, { timeout: 1_000, maxRetries: 0 });
    const [unwanted] = await Promise.all([worker.next(), assert.rejects(abandoned)]);
    await fleet.reaches(unwanted.task, "cancelled");

    for (const claim of claims) await act(worker, "complete", claim, { output: "paid" });
    assert.deepEqual(await Promise.all(answers), ["paid", "paid"]);
    assert.deepEqual(worker.all("task.assigned"), []);
  });

  // A client of 2025-11-25 gives up with a notification, and one of 2026-07-28 closes its connection.
  for (const options of [{}, { versionNegotiation: { mode: "auto" } }]) {
    test(`an MCP client that gives up and calls again joins its task, with ${JSON.stringify(options)}`, async () => {
      const fleet = await world.fleet();
      const doors = await doorsOf(fleet);
      const worker = await fleet.worker({ slots: 9 });
      const { client } = await doors.mcp({ options });
      const pay = (signal) => client.callTool({ name: doors.target, arguments: { text: "pay" } }, { signal });
      const complete = (claim, output) => act(worker, "complete", claim, { output });

      const impatience = new AbortController();
      const abandoned = assert.rejects(pay(impatience.signal));
      const claim = await worker.next();
      impatience.abort();
      await abandoned;

      // Of two more calls, one joins the first task, and the other is new work.
      const calls = [pay(), pay()];
      await complete(await worker.next(), "second");
      await complete(claim, "first");
      const results = (await Promise.all(calls)).map(({ content }) => content.map(({ text }) => text).join(" "));
      assert.match(results.sort().join("|"), /^first Note: an identical call was interrupted.*\|second$/);

      const again = pay();
      await complete(await worker.next(), "third");
      assert.equal((await again).content[0].text, "third");
      assert.deepEqual(worker.all("task.assigned"), []);
    });
  }

  test("an MCP call that was given up is not joined after its conversation has gone on", async () => {
    const fleet = await world.fleet();
    const doors = await doorsOf(fleet);
    const worker = await fleet.worker();
    const { client } = await doors.mcp({});
    const say = (text, signal) =>
      client.callTool({ name: doors.target, arguments: { text, conversation: "chat" } }, { signal });
    const turns = async () => (await fleet.ok(fleet.client, "GET ?limit=10")).length;

    const impatience = new AbortController();
    const abandoned = assert.rejects(say("yes", impatience.signal));
    const first = await worker.next();
    impatience.abort();
    await abandoned;

    const calls = [];
    for (const text of ["no", "yes"]) {
      calls.push(say(text));
      await until("a new turn", async () => (await turns()) === calls.length + 1);
    }
    await act(worker, "complete", first);
    for (const output of ["second", "third"]) await act(worker, "complete", await worker.next(), { output });
    assert.equal((await Promise.all(calls)).at(-1).content[0].text, "third");
  });

  test("an AI SDK client is told if its decision came after a different one, or after the task's end", async () => {
    const { doors, fleet, worker } = await setUp("ada");
    async function ignoredAfter(closeQuestion, isApproved) {
      const chat = doors.chat();
      await chat.sendMessage({ text: "approve" });
      await closeQuestion(worker.claims.at(-1).task);

      const asked = chat.lastMessage.parts.find(({ approval }) => approval);
      const decided = { ...asked, state: "approval-responded", approval: { ...asked.approval, approved: isApproved } };
      const parts = chat.lastMessage.parts.map((part) => (part === asked ? decided : part));
      const body = { id: chat.id, messages: [{ ...chat.lastMessage, parts }] };
      const { text } = await doors.fetch(`/ai-sdk/${doors.target}`, body);
      return /"approvalIds":\["ok"\]/.test(text);
    }
    const approveElsewhere = (task) => doors.fetch(`/api/v1/tasks/${task.id}/answers`, answers("ok", true));
    const cancel = (task) => fleet.ok(fleet.client, `POST /${task.id}/cancel`, {});

    assert.equal(await ignoredAfter(() => {}, false), false);
    assert.equal(await ignoredAfter(approveElsewhere, true), false);
    assert.equal(await ignoredAfter(approveElsewhere, false), true);
    assert.equal(await ignoredAfter(cancel, true), true);
  });

  test("an AI SDK client reads a long chat in pages", async () => {
    const { doors } = await setUp("ada");
    const chat = doors.chat();
    for (let number = 1; number <= 51; number += 1) await chat.sendMessage({ text: `m${number}` });

    const path = `/ai-sdk/${doors.target}/${chat.id}/messages?paged=true`;
    const { json: newest } = await doors.fetch(path);
    const { json: oldest } = await doors.fetch(`${path}&cursor=${newest.cursor}`);
    assert.deepEqual([newest.messages.length, oldest.cursor], [100, undefined]);
    assert.deepEqual([...oldest.messages, ...newest.messages].map(uiText), chat.messages.map(uiText));
  });

  test("an AG-UI client is told if its answer came after a different one, or after the task's end", async () => {
    const { doors, fleet, worker } = await setUp("ada");
    async function ignoredAfter(closeQuestion, payload, followUp) {
      const agent = doors.agent();
      await say(agent, "approve");
      await closeQuestion(worker.claims.at(-1).task);

      const ignored = [];
      const onCustomEvent = ({ event }) => void (event.name === "answer_ignored" && ignored.push(event.value));
      agent.subscribe({ onCustomEvent });
      if (followUp) agent.addMessage({ id: uuid(), role: "user", content: followUp });
      await resume(agent, payload);
      return ignored;
    }
    async function approveElsewhere(task) {
      await doors.fetch(`/api/v1/tasks/${task.id}/answers`, answers("ok", true));
      await fleet.reaches(task, "completed");
    }
    const cancel = (task) => fleet.ok(fleet.client, `POST /${task.id}/cancel`, {});

    const ignored = [{ interruptIds: ["ok"] }];
    assert.deepEqual(await ignoredAfter(() => {}, false), []);
    assert.deepEqual(await ignoredAfter(approveElsewhere, true), []);
    assert.deepEqual(await ignoredAfter(approveElsewhere, false), ignored);
    assert.deepEqual(await ignoredAfter(approveElsewhere, false, "and then"), ignored);
    assert.deepEqual(await ignoredAfter(cancel, true), ignored);
  });

  test("AG-UI lists an unused answer once, and recognises an answer that the previous turn accepted", async () => {
    const { doors, fleet, worker } = await setUp("ada");
    const threadId = uuid();
    const agent = doors.agent(threadId);
    const entry = (interruptId, payload) => ({ interruptId, status: "resolved", payload });
    async function ignoredOf(entries) {
      const { text } = await doors.fetch(`/ag-ui/${doors.target}`, { threadId, runId: uuid(), resume: entries });
      assert.match(text, /RUN_FINISHED/);
      const line = text.split("\n").find((line) => line.includes("answer_ignored"));
      return line ? JSON.parse(line.slice("data:".length)).value.interruptIds : [];
    }

    await say(agent, "approve");
    await resume(agent, true);
    assert.deepEqual(await ignoredOf(Array(5_000).fill(entry("ok", false))), ["ok"]);
    const unknownIds = Array.from({ length: 5_000 }, (_, number) => `q${number}`);
    assert.deepEqual(await ignoredOf(unknownIds.map((id) => entry(id, true))), unknownIds);

    await say(agent, "and then");
    assert.deepEqual(await ignoredOf([entry("ok", true)]), []);
    assert.deepEqual(await ignoredOf([entry("ok", false)]), ["ok"]);

    // The previous turn's answer does not count for a newer question with the same id.
    await say(agent, "approve");
    await resume(agent, true);
    await say(agent, "approve");
    await fleet.ok(fleet.client, `POST /${worker.claims.at(-1).task.id}/cancel`, {});
    assert.deepEqual(await ignoredOf([entry("ok", true)]), ["ok"]);
  });

  test("MCP reads a task's output to name the call of an approval without a prompt", async () => {
    const { doors } = await setUp();
    const chat = doors.chat();
    await chat.sendMessage({ text: "terse" });
    const { inputRequests } = await (await doors.mcp({ tasks: true })).tasks.get(chat.lastMessage.id);
    assert.equal(inputRequests.ok.params.message, 'Do you approve? pay({"eur":10})');
  });

  test("an MCP client with the extension gets a result that is ready without a task", async () => {
    const { doors, fleet } = await setUp();
    const { call } = await doors.mcp({ tasks: true });
    const { id } = await fleet.reaches(await fleet.give({ input: { text: "one" } }), "completed");
    // A node that needs over 500 ms to read the result rightly replies with a task.
    const { content } = await until("a result", async () => (await call({ task_id: id })).result);
    assert.equal(content[0].text, "1: one");
  });

  test("Python's A2A client takes the keep-alives of a silent worker, streamed or not", async () => {
    const { doors, worker } = await setUp();
    const replies = [];
    const url = await inspecting(world.open, doors.url, { replies });
    const client = path.join(import.meta.dirname, "a2a_client.py");
    const python = start(world.open, [PYTHON, client, `${url}/a2a/${doors.target}/`, doors.token]);
    const hasReply = (pattern) => {
      assert.equal(python.code, undefined, python.err);
      return replies.some(({ text }) => pattern.test(text));
    };
    await until("a comment in the stream", () => hasReply(/\n\n: keep-alive\n\n/));
    await until("a space before the whole reply", () => hasReply(/^ /));
    await worker.goOn(2);
    assert.deepEqual((await python.succeeds()).lines, [["first second", "first second", "Which city?"]]);
  });

  test("the A2A client, which takes events below 4 MiB, gets a longer answer live and later", async () => {
    const fleet = await world.fleet();
    const [line, a2a, text] = [await fleet.worker(), await (await doorsOf(fleet)).a2a(), "x".repeat(4_300_000)];
    const request = a2aMessage("long", { contextId: "c" });
    const live = readA2a(a2a.sendMessageStream(request));
    await act(line, "complete", await line.next(), { output: text });
    for (const seen of [await live, await readA2a(a2a.sendMessageStream(request))]) assert.ok(seen.text === text);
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
