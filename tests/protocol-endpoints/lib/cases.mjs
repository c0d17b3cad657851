// What every door's client can do, wherever its requests arrive and whoever it is.

import assert from "node:assert/strict";
import { test } from "node:test";
import { TaskState } from "@a2a-js/sdk";
import { until } from "../../harness/server.mjs";
import {
  a2aMessage,
  approve,
  artifactText,
  contents,
  endsWith,
  readA2a,
  resume,
  say,
  uiText,
  uiTools,
  userSays,
  uuid,
} from "./doors.mjs";

const AI_SDK = {
  async "regenerating and editing replace a turn, also after a reload"({ doors }) {
    const chat = doors.chat({ messages: [{ id: "hi", role: "assistant", parts: [{ type: "text", text: "Hello." }] }] });
    await chat.sendMessage({ text: "one" });
    await chat.sendMessage({ text: "two" });
    await chat.regenerate();
    assert.deepEqual(chat.messages.map(uiText), ["Hello.", "one", "2: one", "two", "3: two"]);
    await chat.sendMessage({ text: "uno", messageId: chat.messages[1].id });
    assert.deepEqual((await doors.reload(chat.id)).messages.map(uiText), ["Hello.", "uno", "2: uno"]);
  },
  async "closing cancels nothing; stopping and a new message do"({ doors, worker }) {
    const chat = doors.chat();
    const hold = () => {
      chat.sendMessage({ text: "hold" });
      return until("the first word", () => uiText(chat.lastMessage) === "first ");
    };
    await hold().then(chat.stop);
    const other = await doors.reload(chat.id);
    await Promise.all([other.resumeStream(), worker.goOn()]);
    await chat.resumeStream();
    for (const each of [chat, other]) assert.deepEqual(each.messages.map(uiText), ["hold", "first second"]);
    await hold().then(chat.stop);
    await chat.sendMessage({ text: "next" });
    await hold().then(() => doors.stop(chat.id));
    await endsWith(chat, "first ");
    assert.deepEqual(
      (await doors.turns(chat.id)).map(({ error }) => error?.type),
      [undefined, "superseded", undefined, "cancelled"],
    );
  },
  async "the first of two devices' answers counts"({ doors }) {
    const chat = doors.chat();
    await chat.sendMessage({ text: "approve" });
    for (const [device, approved] of [
      [await doors.reload(chat.id), true],
      [chat, false],
    ]) {
      await approve(device, approved).then(() => endsWith(device, "got true"));
      assert.deepEqual(
        [device.messages.map(uiText), uiTools(device.lastMessage).map(({ output }) => output)],
        [["approve", "got true"], ["paid"]],
      );
    }
  },
  async "the page's tools run once, also for a question that each turn asks"({ doors }) {
    const calls = [];
    const chat = doors.chat({
      onToolCall: ({ toolCall }) => void chat.addToolOutput({ ...toolCall, output: calls.push(toolCall.input) }),
    });
    for (const [place, text] of ["tool", "ask", "ask"].entries()) {
      await chat.sendMessage({ text }).then(() => endsWith(chat, `got ${place + 1}`));
      await chat.resumeStream();
    }
    assert.deepEqual(
      [calls, chat.messages.length],
      [[{ eur: 10 }, { prompt: "Which city?" }, { prompt: "Which city?" }], 6],
    );
  },
  async "a restart takes text back, an end on a result is posted again once, and a failure is an error"({
    doors,
    failure,
  }) {
    let responses = 0;
    const chat = doors.chat({ onFinish: () => responses++ });
    for (const text of ["crash", "result", "fail"]) await chat.sendMessage({ text });
    assert.deepEqual([uiText(chat.messages[1]), responses, chat.error.message], ["kept again", 4, failure]);
  },
};

const AG_UI = {
  async "regenerating replaces the answer, also for a device that joins"({ doors }) {
    const agent = await doors.joined(uuid());
    for (const text of ["one", "two"]) await say(agent, text);
    agent.setMessages(agent.messages.slice(0, -1));
    await agent.runAgent();
    assert.deepEqual(contents(agent), ["one", "1: one", "two", "2: two"]);
    assert.deepEqual((await doors.joined(agent.threadId)).messages, agent.messages);
  },
  async "the same run, or another device, joins without doubling text; a stop is an outcome"({ doors, worker }) {
    const [agent, runId] = [doors.agent(), uuid()];
    await say(agent, "hold", { runId }, { onTextMessageContentEvent: () => void agent.detachActiveRun() });
    const [other] = await Promise.all([
      doors.joined(agent.threadId),
      agent.runAgent({ runId }, { onMessagesSnapshotEvent: () => void worker.goOn() }),
    ]);
    for (const each of [agent, other]) assert.deepEqual(contents(each), ["hold", "first second"]);
    const outcomes = [];
    await say(
      agent,
      "hold",
      {},
      {
        onTextMessageContentEvent: () => void doors.stop(agent.threadId),
        onRunFinishedEvent: ({ outcome }) => void outcomes.push(outcome),
      },
    );
    assert.deepEqual(outcomes, ["cancelled"]);
  },
  async "an approval and the page's tool continue the turn, and a new message replaces an answer"({ doors }) {
    const agent = doors.agent();
    await say(agent, "approve");
    await resume(await doors.joined(agent.threadId), { approved: true });
    await resume(agent, false);
    await say(agent, "tool");
    agent.addMessage({ id: uuid(), role: "tool", toolCallId: agent.messages.at(-1).toolCalls[0].id, content: "Oslo" });
    await agent.runAgent();
    await say(agent, "ask");
    await say(agent, "never mind", { resume: [{ interruptId: "city", status: "cancelled" }] });
    assert.deepEqual(contents(agent), [
      "approve",
      "paid",
      "got true",
      "tool",
      "Oslo",
      "got Oslo",
      "ask",
      "never mind",
      "4: never mind",
    ]);
    assert.deepEqual((await doors.joined(agent.threadId)).messages, agent.messages);
  },
  async "a restart takes text and reasoning back, and a failure is an error"({ doors, failure }) {
    const [agent, errors] = [
      doors.agent(undefined, { initialMessages: [{ id: "hi", role: "assistant", content: "Hello." }] }),
      [],
    ];
    await say(agent, "crash");
    assert.deepEqual(
      agent.messages.map(({ content }) => content),
      ["Hello.", "crash", "kept ", "", "again"],
    );
    await say(agent, "fail", {}, { onRunErrorEvent: ({ event }) => void errors.push(event.message) });
    assert.deepEqual(errors, [failure]);
  },
};

const A2A = {
  async "a context is a conversation, and its tasks are listed"({ doors }) {
    const client = await doors.a2a();
    const { contextId } = await client.sendMessage(a2aMessage("one"));
    const again = a2aMessage("two", { contextId });
    const [second, repeated] = [await client.sendMessage(again), await client.sendMessage(again)];
    assert.deepEqual([artifactText(second.artifacts[0]), repeated.id], ["2: two", second.id]);
    await client.sendMessage(a2aMessage("elsewhere"));
    const page = await client.listTasks({ contextId, pageSize: 1 });
    const rest = await client.listTasks({ contextId, pageToken: page.nextPageToken, includeArtifacts: true });
    assert.deepEqual(
      [page.totalSize, page.tasks[0].id, rest.tasks.map(({ artifacts }) => artifactText(artifacts[0]))],
      [2, second.id, ["1: one"]],
    );
  },
  async "closing cancels nothing, and a subscriber misses nothing"({ doors, worker }) {
    const [client, closing, first, second] = [await doors.a2a(), new AbortController(), {}, {}];
    const closed = assert.rejects(
      readA2a(client.sendMessageStream(a2aMessage("hold"), { signal: closing.signal }), first),
    );
    await until("the first word", () => first.text).then(() => closing.abort());
    await Promise.all([
      closed,
      readA2a(client.resubscribeTask({ id: first.id }), second),
      until("the task", () => second.id).then(() => worker.goOn()),
    ]);
    assert.deepEqual(
      [second.text, second.states],
      ["first second", [TaskState.TASK_STATE_WORKING, TaskState.TASK_STATE_COMPLETED]],
    );
  },
  async "a message answers or steers its task, a restart takes text back, and a task is cancelled once"({ doors }) {
    const client = await doors.a2a();
    const asked = await client.sendMessage(a2aMessage("ask"));
    assert.deepEqual(
      [asked.status.state, asked.status.message.parts[0].content.value],
      [TaskState.TASK_STATE_INPUT_REQUIRED, "Which city?"],
    );
    const answered = await client.sendMessage(a2aMessage("Oslo", { taskId: asked.id }));
    assert.deepEqual([...answered.history, ...answered.artifacts].map(artifactText), ["ask", "Oslo", "got Oslo"]);
    assert.equal((await readA2a(client.sendMessageStream(a2aMessage("crash")))).text, "kept again");
    const { id } = await client.sendMessage(a2aMessage("hold", {}, { returnImmediately: true }));
    await client.sendMessage(a2aMessage("faster", { taskId: id }, { returnImmediately: true }));
    const { status, history } = await client.cancelTask({ id });
    assert.deepEqual([status.state, history.map(artifactText)], [TaskState.TASK_STATE_CANCELED, ["hold", "faster"]]);
    await assert.rejects(client.cancelTask({ id }), { name: /NotCancelable/ });
  },
};

const OPENAI = {
  async "the target is a model that gets the context, asks in text, and continues after the caller's tool"({
    doors,
    worker,
  }) {
    const { models, chat } = doors.openai();
    assert.deepEqual(
      (await models.list()).data.map(({ id }) => id),
      [doors.target],
    );
    assert.equal(
      (await chat.completions.create(doors.completion("one", "1: one", "two"))).choices[0].message.content,
      "3: two",
    );
    assert.equal(await chat.completions.stream(doors.completion("ask")).finalContent(), "Which city?");
    const tools = [
      { type: "function", function: { name: "pay", description: "Pays.", parameters: {}, function: () => "Oslo" } },
    ];
    for (const stream of [true, false])
      assert.equal(
        await chat.completions.runTools({ ...doors.completion("tool"), tools, stream }).finalContent(),
        "got Oslo",
      );
    assert.equal(new Set(worker.claims.map(({ task }) => task.id)).size, 4);
  },
  async "a failure is not repeated, and only a stream fails at a restart"({ doors, worker, failure }) {
    const { completions } = doors.openai().chat;
    await assert.rejects(completions.create(doors.completion("fail")), { status: 500, message: `500 ${failure}` });
    assert.equal(worker.claims.length, 1);
    assert.equal((await completions.create(doors.completion("crash"))).choices[0].message.content, "kept again");
    await assert.rejects(completions.stream(doors.completion("crash")).finalContent(), /cannot retract streamed text/);
  },
  async "closing the connection cancels the task"({ doors, worker, fleet }) {
    const closing = new AbortController();
    for (const stream of [true, false])
      doors
        .openai()
        .chat.completions.create({ ...doors.completion("hold"), stream }, { signal: closing.signal })
        .catch(() => {});
    await worker.holds(2).then(() => closing.abort());
    for (const { task } of worker.claims) await fleet.reaches(task, "cancelled");
  },
};

const RESPONSES = {
  async "history comes with the items, by the previous response or by a conversation"({ doors }) {
    const { responses } = doors.openai();
    const create = (input, more) => responses.create({ model: doors.target, input, ...more });
    const one = await create("one");
    const two = await create([...userSays("one"), ...one.output, ...userSays("two")]);
    const all = [one, two];
    for (const { id } of [one, one, two]) all.push(await create("next", { previous_response_id: id }));
    for (const text of ["a", "b"]) all.push(await create(text, { conversation: "c" }));
    assert.deepEqual(
      all.map(({ output_text }) => output_text),
      ["1: one", "3: two", "2: next", "2: next", "5: next", "1: a", "2: b"],
    );
  },
  async "a tool, an approval and a question continue their task, whose responses stay as they were"({ doors, worker }) {
    const { responses } = doors.openai();
    const create = (input, more) => responses.create({ model: doors.target, input, ...more });
    for (const [text, answer, expected] of [
      ["tool", ({ call_id }) => ({ type: "function_call_output", call_id, output: "Oslo" }), "got Oslo"],
      ["approve", ({ id }) => ({ type: "mcp_approval_response", approval_request_id: id, approve: true }), "got true"],
      ["ask", () => ({ role: "user", content: "Rome" }), "got Rome"],
    ]) {
      const asked = await create(text);
      const reply = answer(asked.output.at(-1));
      const answered = await create([...userSays(text), ...asked.output, reply]);
      assert.equal(answered.output_text, expected);
      assert.deepEqual(await create([reply], { previous_response_id: asked.id }), answered);
      for (const response of [asked, answered]) assert.deepEqual(await responses.retrieve(response.id), response);
    }
    assert.equal(new Set(worker.claims.map(({ task }) => task.id)).size, 3);
  },
  async "a lost worker's text is taken back, or else the stream fails; a failure is not repeated"({ doors, failure }) {
    const { responses } = doors.openai();
    const request = { model: doors.target, input: "crash" };
    assert.equal((await responses.stream(request).finalResponse()).output_text, "kept again");
    await assert.rejects(Array.fromAsync(await responses.create({ ...request, stream: true })), {
      code: "stream_restarted",
    });
    await assert.rejects(responses.create({ ...request, input: "fail" }), { status: 500, message: `500 ${failure}` });
  },
};

const MCP = {
  async "with the extension, a call becomes a task"({ doors }) {
    const { tasks, call } = await doors.mcp({ tasks: true });
    const reaches = (id, status) => until(status, () => tasks.get(id).then((task) => task.status === status && task));
    for (const [text, id, content, expected] of [
      ["ask", "city", { answer: "Oslo" }, "got Oslo"],
      ["approve", "ok", {}, "got true"],
    ]) {
      const { taskId } = (await call({ text })).task;
      assert.deepEqual(Object.keys((await reaches(taskId, "input_required")).inputRequests), [id]);
      await tasks.update(taskId, { [id]: { action: "accept", content }, unknown: { action: "cancel" } });
      assert.equal((await reaches(taskId, "completed")).result.content[0].text, expected);
    }
    const { taskId } = (await call({ text: "hold" })).task;
    await tasks.cancel(taskId).then(() => reaches(taskId, "cancelled"));
  },
  async "without the extension, a call waits, and is made again to answer"({ doors, failure }) {
    const { client, call } = await doors.mcp();
    const said = async (args) => (await call(args)).content[0].text;
    assert.deepEqual(
      (await client.listTools()).tools.map(({ name }) => name),
      [doors.target],
    );
    assert.deepEqual(
      [await said({ text: "one", conversation: "c" }), await said({ text: "two", conversation: "c" })],
      ["1: one", "2: two"],
    );
    const [, id] = /^Pay\?.*task_id "(.*?)"/s.exec(await said({ text: "approve" }));
    assert.equal(await said({ task_id: id, text: "not now" }), "got false");
    const failed = await call({ text: "fail" });
    assert.deepEqual([failed.isError, failed.content[0].text], [true, failure]);
  },
};

const CALLERS = ["an agent", "an end user"];

/** `setUp(isEndUser)` gives { doors, worker, fleet }. Each case runs for both callers, unless `alternates` is set. */
export function testDoors(setUp, { alternates = false } = {}) {
  for (const [door, cases] of Object.entries({
    "AI SDK": AI_SDK,
    "AG-UI": AG_UI,
    A2A,
    OpenAI: OPENAI,
    Responses: RESPONSES,
    MCP,
  })) {
    for (const [place, [title, run]] of Object.entries(cases).entries()) {
      const callers = alternates ? [CALLERS[place % 2]] : CALLERS;
      const runAs = async (isEndUser) =>
        run({ ...(await setUp(isEndUser)), failure: isEndUser ? "The answer could not be completed." : "It broke." });
      test(`${door}, for ${callers.join(" and for ")}: ${title}`, { timeout: 60_000 }, () =>
        Promise.all(callers.map((caller) => runAs(caller === "an end user"))),
      );
    }
  }
}
