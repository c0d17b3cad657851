// `muster connect` in front of servers that fall silent or correct themselves, and behind callers that change their messages.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Chat, textOf } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { contents, say, uiText } from "./lib/doors.mjs";
import { recording, sse } from "./lib/http.mjs";
import { connect, doorsOf } from "./lib/world.mjs";
import { delta, openAiServer } from "./servers/openai.mjs";

const world = onQueues();

async function behind(protocol, server, ...args) {
  const fleet = await world.fleet();
  await connect(fleet, protocol, server.url, ...args);
  return { fleet, server, doors: await doorsOf(fleet) };
}

test("a server that falls silent or breaks off fails the attempt, and the error names the cause", async () => {
  const replies = {
    "no head": () => {},
    "no end": (response) => response.write(sse(delta({ content: "a" }))),
    broken: (response) => response.write(sse(delta({ content: "a" })), () => response.destroy()),
  };
  const server = await recording(world.open, (response, { body }) => replies[body.messages[0].content](response));
  const { fleet } = await behind("openai", server, "--idle-timeout", "1");
  const failure = async (input) => {
    const task = await fleet.give({ input, tries_max: 1 });
    return JSON.stringify(await until("the failure", async () => (await fleet.show(task)).error));
  };
  const [noHead, noEnd, broken] = await Promise.all(Object.keys(replies).map(failure));
  assert.match(noHead, /sent nothing for 1 s/);
  assert.match(noEnd, /sent nothing for 1 s/);
  assert.match(broken, /broke off: \w|sent nothing/);
});

test("an A2A server's last version of an artifact is the answer at every door", async () => {
  const update = (text, append) => ({
    result: { artifactUpdate: { taskId: "t", artifact: { artifactId: "a", parts: [{ text }] }, append } },
  });
  const completed = { result: { statusUpdate: { taskId: "t", status: { state: "TASK_STATE_COMPLETED" } } } };
  const events = sse(update("Let me look. ", false), update("Sunny.", true), update("Sunny.", false), completed);
  const { doors, fleet } = await behind("a2a", await recording(world.open, (response) => response.end(events)));

  const chat = doors.chat();
  await chat.sendMessage({ text: "weather" });
  assert.equal(uiText(chat.lastMessage), "Sunny.");
  assert.equal(textOf((await new Chat(fleet, chat.id).turns())[0]), "Sunny.");

  const agent = doors.agent();
  for (const text of ["today", "tomorrow"]) await say(agent, text);
  assert.deepEqual(contents(agent), ["today", "Sunny.", "tomorrow", "Sunny."]);

  const { completions } = doors.openai().chat;
  assert.equal((await completions.create(doors.completion("weather"))).choices[0].message.content, "Sunny.");
  assert.match(await completions.stream(doors.completion("weather")).finalContent(), /^(Let me look\. )?Sunny\.$/);
});

test("a model gets the messages that a backend changes in a tool round, and only an end user's allowed fields", async () => {
  const server = await openAiServer(world.open);
  const { doors, fleet } = await behind("openai", server, "--end-user-fields", "tools, max_tokens");
  const round = async (caller, content) => {
    const complete = (messages) =>
      caller.openai().chat.completions.create({ model: caller.target, messages, max_tokens: 9, user: "other" });
    const { message } = (await complete([{ role: "user", content: "locate" }])).choices[0];
    const results = message.tool_calls.map(({ id }) => ({ role: "tool", tool_call_id: id, content: "Oslo" }));
    await complete([{ role: "user", content }, message, ...results]);
    return server.requests.at(-1).body;
  };
  const ofBackend = await round(doors, "a summary");
  assert.equal(ofBackend.messages[0].content, "a summary");
  assert.equal(ofBackend.user, "other");

  const ada = await doorsOf(fleet, { user: "ada" });
  const ofEndUser = await round(ada, "locate");
  assert.equal(ofEndUser.max_tokens, 9);
  assert.equal(ofEndUser.user, undefined);
  await assert.rejects(round(ada, "a summary"), { status: 400, param: "messages" });
});

test("with --history, a model gets the system message and the last turns", async () => {
  const server = await openAiServer(world.open);
  const chat = new Chat((await behind("openai", server, "--history", "1")).fleet);
  await chat.exchange("one", { context: [{ role: "system", parts: [{ type: "text", text: "Be brief." }] }] });
  for (const text of ["two", "three"]) await chat.exchange(text);
  const asked = server.requests.at(-1).body.messages.filter(({ role }) => role !== "assistant");
  assert.deepEqual(
    asked.map(({ content }) => content),
    ["Be brief.", "two", "three"],
  );
});
