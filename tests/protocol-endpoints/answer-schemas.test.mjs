// A typed answer to a boolean question is converted or rejected, whichever protocol carries it.

import assert from "node:assert/strict";
import { test } from "node:test";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { a2aMessage, artifactText, contents, endsWith, say, uiTools, userSays } from "./lib/doors.mjs";
import { scriptedWorker } from "./lib/worker.mjs";
import { doorsOf } from "./lib/world.mjs";

const world = onQueues();

const asksFor =
  (question) =>
  async ({ write, end, answer, call }) => {
    if (answer) return write(`got ${JSON.stringify(answer.value)}`);
    const isTool = question.kind === "tool";
    if (isTool) await write(call);
    const asked = { id: "sure", schema: { type: "boolean" }, call: isTool ? call.id : undefined, ...question };
    return end("release", { questions: [asked] });
  };
const scripts = {
  approve: asksFor({ kind: "approval", prompt: "Delete?" }),
  ask: asksFor({ kind: "input", prompt: "Delete?" }),
  tool: asksFor({ kind: "tool" }),
};

async function setUp() {
  const fleet = await world.fleet();
  await scriptedWorker(fleet, { scripts });
  return doorsOf(fleet);
}

test("AI SDK", async () => {
  const chat = (await setUp()).chat();
  await chat.sendMessage({ text: "ask" });
  await chat.addToolOutput({ toolCallId: uiTools(chat.lastMessage)[0].toolCallId, output: "no" });
  await endsWith(chat, "got false");
});

test("AG-UI", async () => {
  const agent = (await setUp()).agent();
  await say(agent, "ask");
  await agent.runAgent({ resume: [{ interruptId: "sure", status: "resolved", payload: "no" }] });
  assert.equal(contents(agent).at(-1), "got false");
});

test("A2A", async () => {
  const client = await (await setUp()).a2a();
  const { id: taskId } = await client.sendMessage(a2aMessage("ask"));
  await assert.rejects(client.sendMessage(a2aMessage("maybe", { taskId })), /must be yes or no/);
  const answered = await client.sendMessage(a2aMessage("No, thanks", { taskId }));
  assert.equal(artifactText(answered.artifacts[0]), "got false");
});

test("an answer that only resembles an approval is rejected, and the question stays open", async () => {
  const doors = await setUp();
  const client = await doors.a2a();
  const { id: taskId } = await client.sendMessage(a2aMessage("approve"));
  await assert.rejects(client.sendMessage(a2aMessage("Sure!", { taskId })), /true or false for an approval/);
  const answered = await client.sendMessage(a2aMessage("yes", { taskId }));
  assert.equal(artifactText(answered.artifacts[0]), "got true");

  const agent = doors.agent();
  await say(agent, "approve");
  const resume = (payload) => agent.runAgent({ resume: [{ interruptId: "sure", status: "resolved", payload }] });
  for (const payload of ["yes", { approved: "true" }, { confirmed: true }]) {
    await assert.rejects(resume(payload), /true or false for an approval/);
  }
  await resume(true);
  assert.equal(contents(agent).at(-1), "got true");
});

test("OpenAI Responses, also if the request is repeated", async () => {
  const doors = await setUp();
  const create = (input) => doors.openai().responses.create({ model: doors.target, input });
  for (const [text, replyTo] of [
    ["ask", () => ({ role: "user", content: "0" })],
    ["tool", ({ call_id }) => ({ type: "function_call_output", call_id, output: "no" })],
  ]) {
    const { output } = await create(text);
    const history = [...userSays(text), ...output, replyTo(output.at(-1))];
    assert.equal((await create(history)).output_text, "got false");
    assert.equal((await create(history)).output_text, "got false");
  }
});

test("MCP", async () => {
  const { tasks, call } = await (await setUp()).mcp({ tasks: true });
  const { taskId } = (await call({ text: "ask" })).task;
  const reaches = (status) => until(status, () => tasks.get(taskId).then((task) => task.status === status && task));
  await reaches("input_required");
  await tasks.update(taskId, { sure: { action: "accept", content: { answer: "no" } } });
  assert.equal((await reaches("completed")).result.content[0].text, "got false");
});
