// A backend forwards a page's requests with its own key and `external_client`. The page gets only what an end user would.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Chat } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { Doors, uuid } from "./lib/doors.mjs";
import { doorsOf, withWorker } from "./lib/world.mjs";

const world = onQueues();
const said = (text) => ({ id: "m", role: "user", parts: [{ type: "text", text }] });

class Page extends Doors {
  fetch(path, ...more) {
    return super.fetch(`${path}?external_client=ada`, ...more);
  }
}

async function setUp() {
  const { fleet, worker } = await withWorker(await world.fleet());
  return { fleet, worker, page: new Page(fleet.node.url, fleet.capability, fleet.client), target: fleet.capability };
}

const call = (page, args) =>
  page.fetch(
    `/mcp/tools/${page.target}`,
    { jsonrpc: "2.0", id: 1, method: "tools/call", params: { name: page.target, arguments: args } },
    { accept: "application/json, text/event-stream", "mcp-protocol-version": "2025-11-25" },
  );

test("a page is not offered a question for staff, and cannot answer it at any endpoint", async () => {
  const { fleet, worker, page, target } = await setUp();
  const { text } = await page.fetch(`/ai-sdk/${target}`, { id: "help", messages: [said("staff")] });
  assert.match(text, /data-waiting/);
  assert.doesNotMatch(text, /tool-approval-request/);
  const { task } = worker.claims[0];
  const approval = { id: "ok", approved: true };
  const click = { type: "tool-pay", toolCallId: "ok", input: {}, state: "approval-responded", approval };
  const messages = [said("staff"), { id: task.id, role: "assistant", parts: [click] }];
  const resume = [{ interruptId: "ok", status: "resolved", payload: true }];
  const message = { messageId: "n", taskId: task.id, parts: [{ text: "yes" }] };
  for (const answer of [
    () => page.fetch(`/ai-sdk/${target}`, { id: "help", messages }),
    () => page.fetch(`/ag-ui/${target}`, { threadId: "help", runId: "r", resume }),
    () => page.rpc("SendMessage", { message }),
    () => call(page, { task_id: task.id, text: "yes" }),
  ]) {
    assert.match(JSON.stringify(await answer()), /this credential cannot answer/);
  }
  assert.equal((await fleet.show(task)).questions.length, 1);
  await fleet.ask(fleet.client, `POST /${task.id}/answers`, { answers: [{ question: "ok", value: true }] });
  await until("the staff's answer has completed the task", async () => (await fleet.show(task)).status === "completed");
});

test("a new message does not cancel a turn that has asked the provider's owner", async () => {
  const { fleet, worker, page, target } = await setUp();
  const send = (text) => page.fetch(`/ai-sdk/${target}`, { id: "help", messages: [{ ...said(text), id: text }] });
  const listTasks = () => fleet.node.ok("GET", "/api/v1/tasks", { key: fleet.client.key });

  const first = send("seller");
  const { task } = await until("the claim", () => worker.claims[0]);
  await until("the question", async () => (await fleet.show(task)).waiting_for?.includes("provider"));
  const second = send("result");
  await until("the second turn", async () => (await listTasks()).length === 2);
  assert.equal((await fleet.show(task)).status, "pending");

  await fleet.ask(fleet.client, `POST /${task.id}/cancel`);
  await Promise.all([first, second]);
});

test("a page gets a general error at every endpoint, and the backend still gets the worker's by REST", async () => {
  const { fleet, worker, page, target } = await setUp();
  const messages = [{ id: "m", role: "user", content: "fail" }];
  const responses = await Promise.all([
    page.fetch(`/ai-sdk/${target}`, { id: uuid(), messages: [said("fail")] }),
    page.fetch(`/ag-ui/${target}`, { threadId: uuid(), runId: "r", messages }),
    page.rpc("SendMessage", { message: { messageId: "m", parts: [{ text: "fail" }] } }),
    page.fetch("/openai/v1/chat/completions", { model: target, messages }),
    page.fetch("/openai/v1/responses", { model: target, input: "fail" }),
    call(page, { text: "fail" }),
  ]);
  for (const response of responses.map((response) => JSON.stringify(response))) {
    assert.match(response, /could not be completed/);
    assert.doesNotMatch(response, /It broke/);
  }
  assert.equal((await fleet.show(worker.claims[0].task)).error.message, "It broke.");
});

test("a page does not see the backend's system messages and options, and regenerating keeps them", async () => {
  const { fleet, worker, page, target } = await setUp();
  const chat = new Chat(fleet);
  const context = [{ role: "system", parts: [{ type: "text", text: "SECRET" }] }];
  const turn = await chat.send(said("hi"), {
    external_client: "ada",
    context,
    options: { "ag-ui": { state: { limit: "SECRET" } } },
  });
  await until("the turn has ended", async () => (await fleet.show(turn)).status === "completed");
  const history = await page.fetch(`/ai-sdk/${target}/${chat.name}/messages`);
  const snapshot = await page.fetch(`/ag-ui/${target}`, { threadId: chat.name, runId: "r", messages: [] });
  for (const { text } of [history, snapshot]) {
    assert.match(text, /2: hi/);
    assert.doesNotMatch(text, /SECRET/);
  }
  await page.fetch(`/ai-sdk/${target}`, { id: chat.name, messages: [said("hi")], trigger: "regenerate-message" });
  assert.match(JSON.stringify(worker.claims[1].task.input.context), /SECRET/);
  assert.match(JSON.stringify(worker.claims[1].task.input.options), /SECRET/);
});

test("an answer that replaces options does not reveal the backend's, whoever gives it", async () => {
  const { fleet, worker, page, target } = await setUp();
  const options = { "ag-ui": { state: { limit: "SECRET" } } };
  const chat = new Chat(fleet);
  const byBackend = await chat.send("ask", { external_client: "ada", options });
  await until("the question", async () => (await fleet.show(byBackend)).questions.length);
  const message = { messageId: "n", taskId: byBackend.id, parts: [{ text: "Oslo" }] };
  await page.rpc("SendMessage", { message, metadata: { theme: "dark" } });
  assert.deepEqual(Object.keys(worker.claims[1].task.input.options).sort(), ["a2a", "ag-ui"]);

  await page.fetch(`/ai-sdk/${target}`, { id: "other", messages: [said("ask")] });
  const answers = [{ question: "city", value: "Oslo" }];
  await fleet.ask(fleet.client, `POST /${worker.claims[2].task.id}/answers`, { answers, options });

  for (const threadId of [chat.name, "other"]) {
    const { text } = await page.fetch(`/ag-ui/${target}`, { threadId, runId: "r", messages: [] });
    assert.match(text, /got Oslo/);
    assert.doesNotMatch(text, /SECRET/);
  }
});

test("a response repeats the forwarded options, but its instructions reach only the worker", async () => {
  const { worker, page, target } = await setUp();
  const request = { model: target, input: "hi", instructions: "SECRET", temperature: 0.5 };
  const { json } = await page.fetch("/openai/v1/responses", request);
  assert.deepEqual([json.status, json.instructions, json.temperature], ["completed", null, 0.5]);
  assert.equal(worker.claims[0].task.input.options.responses.instructions, "SECRET");
});

test("a page cannot list, read or cancel the backend's own task about its user", async () => {
  const { fleet, page } = await setUp();
  const { id } = await fleet.give({ external_client: "ada", capability: "fraud-check" });
  assert.deepEqual((await page.rpc("ListTasks")).result.tasks, []);
  for (const method of ["GetTask", "CancelTask"]) assert.equal((await page.rpc(method, { id })).error.code, -32001);
});

test("a page is not shown the prompt of a question for staff, and the backend is", async () => {
  const { fleet, page, target } = await setUp();
  const backend = new Doors(page.url, target, fleet.client);
  for (const [caller, isShown] of [
    [page, false],
    [backend, true],
  ]) {
    const responses = await Promise.all([
      caller.rpc("SendMessage", { message: { messageId: "m", parts: [{ text: "staff" }] } }),
      caller.fetch("/openai/v1/chat/completions", caller.completion("staff")),
      call(caller, { text: "staff" }),
    ]);
    for (const response of responses.map((response) => JSON.stringify(response))) {
      assert.equal(/Do you approve|approval/.test(response), isShown, response);
      assert.equal(/waits for the app's owner/.test(response), !isShown, response);
    }
  }
});

test("a turn has a warning if its system message is ignored, unless the first turn has the same one", async () => {
  const { fleet, worker, page, target } = await setUp();
  const warningsAfter = async (prompt) => {
    const messages = [
      { ...said(prompt), id: "s", role: "system" },
      { ...said("hi"), id: uuid() },
    ];
    await page.fetch(`/ai-sdk/${target}`, { id: "chat", messages });
    return ((await fleet.show(worker.claims.at(-1).task)).warnings ?? []).map(({ code }) => code);
  };
  assert.deepEqual(await warningsAfter("It is Monday."), []);
  assert.deepEqual(await warningsAfter("It is Monday."), []);
  assert.deepEqual(await warningsAfter("It is Tuesday."), ["option_ignored"]);
});

test("regenerating a first turn keeps the imported history, although the page sends only its end", async () => {
  const { fleet, worker, page, target } = await setUp();
  const imported = [
    { ...said("old"), id: "a" },
    { ...said("answer"), id: "b", role: "assistant" },
  ];
  for (const caller of [page, new Doors(page.url, target, fleet.client), await doorsOf(fleet, { user: "eve" })]) {
    await caller.fetch(`/ai-sdk/${target}`, { id: "chat", messages: [...imported, said("hi")] });
    const messages = [imported[1], said("hi")];
    await caller.fetch(`/ai-sdk/${target}`, { id: "chat", messages, trigger: "regenerate-message" });
    const [first, second] = worker.claims.splice(0).map(({ task }) => task.input.context);
    assert.deepEqual([second, second.length], [first, 2]);
  }
});
