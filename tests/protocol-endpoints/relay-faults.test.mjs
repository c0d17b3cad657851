// `muster connect` in front of servers that fall silent or correct themselves, and behind callers that change their messages.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "../../sdk/typescript/dist/index.js";
import { Chat, textOf } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { a2aMessage, contents, say, uiText } from "./lib/doors.mjs";
import { recording, sse } from "./lib/http.mjs";
import { connect, doorsOf } from "./lib/world.mjs";
import { a2aServer } from "./servers/a2a.mjs";
import { delta, openAiServer } from "./servers/openai.mjs";

const world = onQueues();

async function behind(protocol, server, ...args) {
  const fleet = await world.fleet();
  await connect(fleet, protocol, server.url, ...args);
  return { fleet, server, doors: await doorsOf(fleet) };
}

/** The warnings of the task that made the server's newest request. */
async function warningsOf({ fleet, server }) {
  const { warnings = [] } = await fleet.show({ id: server.requests.at(-1).headers["muster-task"] });
  return warnings.map(({ code, message }) => `${code}: ${message}`);
}

/** Submits a task outside a conversation, and returns the error with which it fails. */
async function errorOf({ fleet }) {
  const task = await fleet.give({ input: "hi" });
  const { type, message } = await until("the failure", async () => (await fleet.show(task)).error);
  return `${type}: ${message}`;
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
  const site = await behind("a2a", await recording(world.open, (response) => response.end(events)));
  const { doors, fleet } = site;

  const chat = doors.chat();
  await chat.sendMessage({ text: "weather" });
  assert.equal(uiText(chat.lastMessage), "Sunny.");
  assert.equal(textOf((await new Chat(fleet, chat.id).turns())[0]), "Sunny.");

  const agent = doors.agent();
  for (const text of ["today", "tomorrow"]) await say(agent, text);
  assert.deepEqual(contents(agent), ["today", "Sunny.", "tomorrow", "Sunny."]);

  const { completions } = doors.openai().chat;
  assert.equal((await completions.create(doors.completion("weather"))).choices[0].message.content, "Sunny.");
  // The stream fails if the draft had been sent before the relay took it back.
  const streamed = completions.stream(doors.completion("weather")).finalContent();
  assert.match(await streamed.catch(({ code }) => code), /^(Sunny\.|stream_restarted)$/);
  assert.deepEqual(await warningsOf(site), []);
});

/** Waits until the only cleanup of a task has completed. */
function cleanedUp(fleet, id) {
  const read = () => fleet.ok(fleet.client, `GET /${id}/cleanups`);
  return until("the cleanup has completed", async () => (await read()).cleanups[0]?.task_status === "completed");
}

test("an A2A task that waits for an answer is cancelled with its task, or by the next turn", async () => {
  const { fleet, server } = await behind("a2a", await a2aServer(world.open));
  const doors = await doorsOf(fleet, { user: "ada" });
  const chat = doors.chat();
  await chat.sendMessage({ text: "ask" });
  await doors.stop(chat.id);
  await cleanedUp(fleet, chat.lastMessage.id);
  const cancelled = server.cancellations.map((headers) => [headers["muster-task"], headers["muster-end-user"]]);
  assert.deepEqual(cancelled, [[chat.lastMessage.id, "ada"]]);

  // The next turn does not rely on a cleanup, which an older relay has not registered.
  await chat.sendMessage({ text: "hi" });
  assert.deepEqual(server.methods.slice(2), ["CancelTask", "SendStreamingMessage"]);
});

test("a running A2A task gets a cleanup, which cancels it when the task's last try has failed", async () => {
  const working = { result: { statusUpdate: { taskId: "t", status: { state: "TASK_STATE_WORKING" } } } };
  const server = await recording(world.open, (response, { text }) =>
    text.includes("slow") ? response.write(sse(working)) : response.end(sse(working)),
  );
  const { fleet } = await behind("a2a", server);
  const slow = await fleet.give({ input: "slow" });

  await cleanedUp(fleet, (await fleet.give({ input: "cut", tries_max: 1 })).id);
  assert.equal(server.requests.at(-1).body.method, "CancelTask");
  await until("the cleanup", async () => (await fleet.ok(fleet.client, `GET /${slow.id}/cleanups`)).cleanups[0]);
});

test("a relay's cleanup is no capability, causes no warning after an answer, and allows a retry", async () => {
  const { fleet, server } = await behind("a2a", await a2aServer(world.open));
  const agent = await fleet.node.ok("GET", `/api/v1/agents/${fleet.relayAgent.id}`, { key: fleet.relayAgent.key });
  assert.deepEqual(agent.capabilities, [fleet.capability]);

  const task = await fleet.give({ input: "ask" });
  const question = await until("the question", async () => (await fleet.show(task)).questions?.[0]);
  let resume;
  server.pauses.push(new Promise((resolve) => (resume = resolve)));
  const post = (action, body) => fleet.ok(fleet.client, `POST /${task.id}/${action}`, body);
  await post("answers", { answers: [{ question: question.id, value: "Rome" }] });
  await until("the server works on the answer", () => server.pauses.length === 0);

  await post("cancel", {});
  await cleanedUp(fleet, task.id);
  resume();
  assert.deepEqual((await fleet.show(task)).warnings ?? [], []);
  await post("retry", {});
});

test("a task has a warning if the model does not get an attachment, a tool or an end user's earlier file", async () => {
  const usage = { choices: [], usage: { prompt_tokens: 1, completion_tokens: 1 } };
  const server = await recording(world.open, (response) =>
    response.end(sse(delta({ content: "a" }), delta({}, "stop"), usage, "[DONE]")),
  );
  const site = await behind("openai", server);
  const ada = await doorsOf(site.fleet, { user: "ada" });
  const attach = (mediaType, content) =>
    ada
      .chat()
      .sendMessage({ text: "Read.", files: [{ type: "file", mediaType, url: `data:${mediaType};base64,${content}` }] });
  const complete = (fields) => ada.openai().chat.completions.create({ ...ada.completion("a", "b", "c"), ...fields });
  const image = { type: "image_url", image_url: { url: "data:image/png;base64,AAEC" } };
  const tool = { type: "function", function: { name: "find" } };
  const answerWith = (output) => {
    const call = { type: "function_call", call_id: "c", name: "find", arguments: "{}" };
    const input = [{ role: "user", content: "a" }, call, { type: "function_call_output", call_id: "c", output }];
    return site.doors.openai().responses.create({ model: ada.target, input });
  };

  for (const [request, expected] of [
    [() => attach("image/png", "AAEC"), /^$/],
    [() => attach("text/csv", "NDI="), /^$/],
    [() => attach("application/zip", "AAEC"), /^history_shortened: The model cannot read/],
    [() => answerWith("found"), /^$/],
    [() => answerWith([{ type: "input_image", image_url: image.image_url.url }]), /^history_shortened: The model/],
    [() => complete({ tools: [tool] }), /^$/],
    [() => complete({ tools: [tool, { type: "web_search" }] }), /^option_ignored: .*: tools\.$/],
    [
      () => complete({ messages: ada.completion([image], "b", "c").messages }),
      /^history_shortened: The end user's request/,
    ],
  ]) {
    await request();
    assert.match(String(await warningsOf(site)), expected, String(request));
  }
});

test("a task has a warning if the relay uses up --steps", async () => {
  const server = await recording(world.open, (response) => {
    const call = { toolCallId: `call-${server.requests.length}` };
    const input = { type: "tool-input-available", ...call, toolName: "find", input: {} };
    const output = { type: "tool-output-available", ...call, output: 1 };
    response.end(
      sse(
        { type: "start" },
        { type: "start-step" },
        input,
        output,
        { type: "finish-step" },
        { type: "finish" },
        "[DONE]",
      ),
    );
  });
  const site = await behind("ai-sdk", server, "--steps", "2");
  await site.doors.chat({ sendAutomaticallyWhen: undefined }).sendMessage({ text: "hi" });
  assert.match(String(await warningsOf(site)), /^answer_truncated: .*--steps/);
  assert.match(await errorOf(site), /^answer_truncated: .*--steps/);
});

test("a task fails if an AI SDK server stops after a tool, and has a warning if a tool may run twice", async () => {
  const call = { type: "tool-input-available", toolCallId: "c", toolName: "pay", input: {} };
  const output = { type: "tool-output-available", toolCallId: "c", output: 1 };
  const text = [
    { type: "text-start", id: "0" },
    { type: "text-delta", id: "0", delta: "Paid." },
  ];
  const end = [{ type: "finish-step" }, { type: "finish" }, "[DONE]"];
  let firstReply;
  const server = await recording(world.open, (response, { headers }) =>
    response.end(sse({ type: "start-step" }, ...(headers["muster-attempt"] === "1" ? firstReply : [...text, ...end]))),
  );
  const site = await behind("ai-sdk", server);

  const unfinished = [{ type: "finish-step" }, { type: "finish", finishReason: "tool-calls" }, "[DONE]"];
  for (const reply of [
    [call, output, ...end],
    [...text, call, output, ...unfinished],
  ]) {
    firstReply = reply;
    assert.match(await errorOf(site), /^answer_truncated: .*--steps 1/);
  }

  for (const [reply, expected] of [
    [[...text, call, output, ...end], /^$/],
    [[call, { type: "error", errorText: "Overloaded" }], /^tool_repeated: /],
    // The next try discards a result unless the step has finished.
    [[call, output], /^tool_repeated: /],
    [[call, output, { type: "finish-step" }], /^$/],
  ]) {
    firstReply = reply;
    await site.fleet.reaches(await site.fleet.give({ input: "hi" }), "completed");
    assert.match(String(await warningsOf(site)), expected);
  }
  assert.equal(server.requests[0].headers["muster-client"], site.fleet.client.id);
});

test("the task has a warning for dropped request fields, a truncated answer and missing usage", async () => {
  const usage = { choices: [], usage: { prompt_tokens: 1, completion_tokens: 1 } };
  const endings = { whole: [delta({}, "stop"), usage], cut: [delta({}, "length"), usage], free: [delta({}, "stop")] };
  const server = await recording(world.open, (response, { body }) =>
    response.end(sse(delta({ content: "a" }), ...endings[body.messages.at(-1).content], "[DONE]")),
  );
  const site = await behind("openai", server);
  const { doors, fleet } = site;
  const ada = await doorsOf(fleet, { user: "ada" });
  const complete = (caller, text, fields) =>
    caller.openai().chat.completions.create({ ...caller.completion(text), ...fields });
  const respond = (fields) => doors.openai().responses.create({ model: doors.target, input: "whole", ...fields });

  for (const [request, expected] of [
    [() => complete(doors, "whole", { max_tokens: 9 }), /^$/],
    [() => doors.chat().sendMessage({ text: "whole" }), /^$/],
    [() => say(doors.agent(), "whole"), /^$/],
    [async () => (await doors.a2a()).sendMessage(a2aMessage("whole")), /^$/],
    [() => respond({ store: false, instructions: "Be brief.", max_output_tokens: 9 }), /^$/],
    [() => respond({ temperature: 0, truncation: "auto" }), /^option_ignored: .*server: truncation\.$/],
    [() => complete(ada, "whole", { max_tokens: 9, seed: 1, user: "bob" }), /^option_ignored: .*: max_tokens, user\.$/],
    [() => doors.chat().sendMessage({ text: "cut" }), /^answer_truncated: /],
    [() => complete(doors, "free"), /^usage_missing: /],
  ]) {
    await request();
    assert.match(String(await warningsOf(site)), expected, String(request));
  }
});

test("the work id that the server receives stays the same in every retry", async () => {
  const server = await recording(world.open, (response) => response.writeHead(400).end("{}"));
  const { fleet } = await behind("openai", server);
  const ids = [(await fleet.give({ input: "pay" })).id];
  while (ids.length < 3) {
    await fleet.reaches({ id: ids.at(-1) }, "failed");
    ids.push((await fleet.ok(fleet.client, `POST /${ids.at(-1)}/retry`)).id);
  }
  await fleet.reaches({ id: ids.at(-1) }, "failed");

  assert.deepEqual(
    server.requests.map(({ headers }) => [headers["muster-task"], headers["muster-work-id"]]),
    ids.map((id) => [id, ids[0]]),
  );
});

test("a task with a budget has a warning if an agent server reports no usage, in its response or to Muster", async () => {
  const completed = { result: { statusUpdate: { taskId: "t", status: { state: "TASK_STATE_COMPLETED" } } } };
  const server = await recording(world.open, async (response, { body, headers }) => {
    if (JSON.stringify(body).includes("metered")) {
      await fleet.ok(fleet.relayAgent, `POST /${headers["muster-task"]}/usage`, { id: "1", amounts: { tokens: 1 } });
    }
    response.end(sse(completed));
  });
  const { fleet } = await behind("a2a", server);

  const budget = { tokens: 100 };
  for (const [request, expected] of [
    [{ input: "hi" }, /^$/],
    [{ input: "hi", budget }, /^usage_missing: A budget applies/],
    [{ input: "metered", budget }, /^$/],
    [{ input: "hi", budget: { images: 1 } }, /^$/],
  ]) {
    await fleet.reaches(await fleet.give(request), "completed");
    assert.match(String(await warningsOf({ fleet, server })), expected);
  }
});

test("a task with a budget for tokens fails if a model server reports no usage", async () => {
  const server = await recording(world.open, (response) =>
    response.end(sse(delta({ content: "a" }), delta({}, "stop"), "[DONE]")),
  );
  const { fleet } = await behind("openai", server);
  await fleet.reaches(await fleet.give({ input: "hi" }), "completed");
  await fleet.reaches(await fleet.give({ input: "hi", budget: { "@paid": 1 } }), "completed");
  const { error } = await fleet.reaches(await fleet.give({ input: "hi", budget: { tokens: 100 } }), "failed");
  assert.equal(error.type, "usage_missing");
});

test("the turn after a failed one has a warning if the relay shortens the history", async () => {
  const usage = { choices: [], usage: { prompt_tokens: 1, completion_tokens: 1 } };
  const server = await recording(world.open, (response, { body }) => {
    if (body.messages.at(-1).content !== "again") return response.writeHead(400).end("{}");
    return response.end(sse(delta({ content: "a" }), delta({}, "stop"), usage, "[DONE]"));
  });
  const site = await behind("openai", server);
  const chat = site.doors.chat();
  for (const text of ["long".repeat(10_000), "again"]) await chat.sendMessage({ text });
  assert.match(String(await warningsOf(site)), /^history_shortened: /);
});

test("a task has a warning if an attachment is too large for the relay to load", async () => {
  const usage = { choices: [], usage: { prompt_tokens: 1, completion_tokens: 1 } };
  const server = await recording(world.open, (response) =>
    response.end(sse(delta({ content: "a" }), delta({}, "stop"), usage, "[DONE]")),
  );
  const site = await behind("openai", server);
  const client = new Client({ url: world.server.url, key: site.fleet.client.key });
  const file = await client.upload(Buffer.alloc(20 * 1024 * 1024 + 1), { name: "contract.pdf" });
  await (await client.submit(site.fleet.capability, "Read it.", { files: [file] })).result();
  assert.match(String(await warningsOf(site)), /^history_shortened: /);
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
