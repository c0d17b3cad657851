// What the endpoints make of a worker's reused call ids and return value, and of references to its earlier output.

import assert from "node:assert/strict";
import { test } from "node:test";
import { STEP } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { say, uiTools, uuid } from "./lib/doors.mjs";
import { scriptedWorker } from "./lib/worker.mjs";
import { doorsOf, withWorker } from "./lib/world.mjs";

const world = onQueues();
const call = (n) => ({ type: "tool_call", id: "call_0", name: "look", arguments: `{"n":${n}}`, done: true });
const round = (n) => [call(n), { type: "tool_result", call: "call_0", output: `found ${n}` }, STEP];
const SCRIPTS = {
  reuse: ({ write }) => write(...round(1), ...round(2), call(3)),
  async ask({ write, end, answer }) {
    if (answer) return write(`got ${answer.value}`);
    await write(...round(1), call(2));
    return end("release", { questions: [{ id: "run", kind: "tool", call: "call_0" }] });
  },
  private: ({ write, end }) => write("Hello.").then(() => end("complete", { output: { risk: "high" } })),
  returned: ({ end }) => end("complete", { output: "Hello." }),
  continued: ({ write }) =>
    write("One", { type: "raw", protocol: "openai", event: { finish_reason: "length" } }, " two."),
  think: ({ write }) => write({ type: "reasoning", text: "Hm." }, "Yes."),
};

async function setUp() {
  const fleet = await world.fleet();
  return { fleet, worker: await scriptedWorker(fleet, { scripts: SCRIPTS }), doors: await doorsOf(fleet) };
}

test("calls that share an id each keep their own result", async () => {
  const { doors } = await setUp();
  const expected = [
    [1, "found 1"],
    [2, "found 2"],
    [3, "the task ended before this call did"],
  ];
  const chat = doors.chat({ sendAutomaticallyWhen: undefined });
  await chat.sendMessage({ text: "reuse" });
  for (const { lastMessage } of [chat, await doors.reload(chat.id)])
    assert.deepEqual(
      uiTools(lastMessage).map(({ input, output, errorText }) => [input.n, output ?? errorText]),
      expected,
    );

  const agent = doors.agent();
  for (const text of ["reuse", "reuse"]) await say(agent, text);
  for (const { messages } of [agent, await doors.joined(agent.threadId)]) {
    const resultOf = (id) => messages.find(({ toolCallId }) => toolCallId === id).content;
    const calls = messages.flatMap(({ toolCalls }) => toolCalls ?? []);
    assert.deepEqual(
      calls.map((made) => [JSON.parse(made.function.arguments).n, resultOf(made.id)]),
      [...expected, ...expected],
    );
  }
});

test("a page's result answers the newest call with its id", async () => {
  const { doors } = await setUp();
  const agent = doors.agent();
  await say(agent, "ask");
  agent.addMessage({ id: uuid(), role: "tool", toolCallId: agent.messages.at(-1).toolCalls[0].id, content: "Oslo" });
  await agent.runAgent();
  assert.equal(agent.messages.at(-1).content, "got Oslo");
});

test("every endpoint sends the return value beside the text, except to a page whose requests are forwarded", async () => {
  const { doors } = await setUp();
  const { target } = doors;
  const result = { risk: "high" };
  assert.deepEqual((await say(doors.agent(), "private")).result, result);
  assert.equal((await say(doors.agent(), "returned")).result, "Hello.");

  const chat = doors.chat();
  await chat.sendMessage({ text: "private" });
  assert.deepEqual(chat.lastMessage.parts.find(({ type }) => type === "data-output").data, result);

  const message = () => ({ messageId: uuid(), role: "ROLE_USER", parts: [{ text: "private" }] });
  const { task } = (await doors.rpc("SendMessage", { message: message() })).result;
  for (const { artifacts } of [task, (await doors.rpc("GetTask", { id: task.id })).result])
    assert.deepEqual(
      artifacts.flatMap(({ parts }) => parts),
      [{ text: "Hello." }, { data: result }],
    );

  const { client, call } = await doors.mcp();
  const { content, structuredContent } = await call({ text: "private" }).finally(() => client.close());
  assert.deepEqual([content[0].text, structuredContent], ["Hello.", result]);

  const completion = await doors.openai().chat.completions.create(doors.completion("private"));
  assert.deepEqual([completion.choices[0].message.content, completion.task_result], ["Hello.", result]);
  const response = await doors.openai().responses.create({ model: target, input: "private" });
  assert.deepEqual([response.output_text, response.task_result], ["Hello.", result]);

  for (const [path, body] of [
    [`/ag-ui/${target}`, { threadId: uuid(), runId: "r", messages: [{ id: "m", role: "user", content: "private" }] }],
    [`/a2a/${target}`, { jsonrpc: "2.0", id: 1, method: "SendMessage", params: { message: message() } }],
  ]) {
    const { text } = await doors.fetch(`${path}?external_client=ada`, body);
    assert.match(text, /Hello/);
    assert.doesNotMatch(text, /risk/);
  }
});

const said = (content) => ({ role: "user", content });
const referencesTo = ({ output }) => output.map(({ id }) => ({ type: "item_reference", id }));
const respond = (doors, input) => doors.openai().responses.stream({ model: doors.target, input }).finalResponse();

test("an answer that continues after a token limit is complete", async () => {
  const { doors } = await setUp();
  assert.equal((await respond(doors, "continued")).status, "completed");
  const { choices } = await doors.openai().chat.completions.create(doors.completion("continued"));
  assert.equal(choices[0].finish_reason, "stop");
});

test("an item_reference stands for an item of the caller's own response", async () => {
  const { fleet, doors, worker } = await setUp();
  const input = [];
  for (const text of ["returned", "think", "returned", "think"]) {
    input.push(said(text));
    input.push(...referencesTo(await respond(doors, input)));
  }
  const texts = worker.claims.at(-1).task.input.context.flatMap(({ parts }) => parts.map(({ text }) => text));
  assert.deepEqual(texts, ["returned", "Hello.", "think", "Hm.", "Yes.", "returned", "Hello."]);

  const { id } = input[1];
  const eve = await doorsOf(fleet, { user: "eve" });
  const missing = { status: 404, param: "input[0].id", message: /store: false/ };
  for (const [caller, wrong] of [
    [eve, id],
    [doors, `${id}9`],
    [doors, "msg_1"],
  ])
    await assert.rejects(respond(caller, [{ id: wrong }, said("hi")]), missing);
  await assert.rejects(respond(doors, Array(1001).fill({ id })), { status: 400, message: /at most 1000/ });
});

test("references to a call, an approval or a question continue the waiting task", async () => {
  const { doors } = await withWorker(await world.fleet());
  const answers = {
    tool: ({ call_id }) => ({ type: "function_call_output", call_id, output: "true" }),
    approve: ({ id }) => ({ type: "mcp_approval_response", approval_request_id: id, approve: true }),
    ask: () => said("true"),
  };
  for (const [text, answerTo] of Object.entries(answers)) {
    const asked = await respond(doors, [said(text)]);
    const input = [said(text), ...referencesTo(asked), answerTo(asked.output.at(-1))];
    const answered = await respond(doors, input);
    assert.deepEqual([answered.id, answered.output_text], [`${asked.id}_1`, "got true"]);
    assert.match((await respond(doors, [...input, ...referencesTo(answered), said("more")])).output_text, /more/);
  }
});
