// `muster connect` in front of real servers, and of broken ones.

import assert from "node:assert/strict";
import path from "node:path";
import { describe, test } from "node:test";
import { Task } from "@a2a-js/sdk";
import { ClientFactory } from "@a2a-js/sdk/client";
import { HttpAgent } from "@ag-ui/client";
import OpenAI from "openai";
import { FRAMEWORK_ENV } from "../frameworks/lib/python-env.mjs";
import { muster } from "../harness/cli.mjs";
import { answers, Chat, textOf } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { freePort, until } from "../harness/server.mjs";
import { PYTHON } from "../libraries/lib/project.mjs";
import {
  a2aMessage,
  approve,
  chatAt,
  contents,
  endsWith,
  plain,
  resume,
  say,
  uiText,
  uiTools,
  userSays,
} from "./lib/doors.mjs";
import { recording, sse } from "./lib/http.mjs";
import { connect, doorsOf, start } from "./lib/world.mjs";
import { a2aServer } from "./servers/a2a.mjs";
import { aiSdkServer } from "./servers/ai-sdk.mjs";
import { delta, openAiServer } from "./servers/openai.mjs";

const world = onQueues(["queue.grace_ms=200"]);
const NEVER = new Promise(() => {});
const PNG = "iVBORw0KGgo=";

async function behind(protocol, server, { user, args = [] } = {}) {
  const fleet = await world.fleet();
  const again = () => connect(fleet, protocol, server.url, ...args);
  return { fleet, server, again, relay: await again(), doors: await doorsOf(fleet, { user }) };
}

/** Without the ids that each run generates anew. */
const withoutIds = (value) =>
  JSON.parse(
    JSON.stringify(value, (name, field) =>
      /^(id|approvalId|messageId|taskId|contextId|tool_call_id|timestamp)$/.test(name) ? undefined : field,
    ),
  );

describe("client and server see the same through door and relay as directly", () => {
  test("streamText: messages and prompts, with signed reasoning, files, approvals and the page's tool", async () => {
    const converse = async (chat) => {
      await chat.sendMessage({
        text: "look",
        files: [{ type: "file", mediaType: "image/png", url: `data:image/png;base64,${PNG}` }],
        metadata: { from: "test" },
      });
      const locate = () =>
        chat.addToolOutput({ toolCallId: uiTools(chat.lastMessage)[0].toolCallId, output: { z: 1, a: 2 } });
      for (const [text, answer] of [
        ["pay", () => approve(chat)],
        ["pay", () => approve(chat, false, "Too much.")],
        ["locate", locate],
      ]) {
        await chat
          .sendMessage({ text })
          .then(answer)
          .then(() => endsWith(chat, "done."));
      }
      await chat.sendMessage({ text: "thanks" }).then(() => chat.regenerate());
      return withoutIds(chat.messages);
    };
    const [direct, { doors, server }] = [
      await aiSdkServer(world.open),
      await behind("ai-sdk", await aiSdkServer(world.open), { user: "idp|100%" }),
    ];
    const expected = await converse(chatAt(direct.url, { body: { mood: "calm" } }));
    assert.deepEqual(await converse(doors.chat({ id: "c", body: { mood: "calm" } })), expected);
    assert.deepEqual(withoutIds((await doors.reload("c")).messages), expected);
    assert.deepEqual(withoutIds(server.prompts), withoutIds(direct.prompts));
    assert.equal(
      JSON.stringify(withoutIds(server.prompts)),
      JSON.stringify(withoutIds(direct.prompts)),
      "fields keep their order",
    );
    const [[turn], [{ headers, body }]] = [await doors.turns("c"), server.requests];
    assert.deepEqual(
      [body.id, headers["muster-task"], headers["muster-attempt"], headers["muster-end-user"], headers.authorization],
      [turn.conversation_id, turn.id, "1", "idp|100%25", undefined],
    );

    const agent = doors.agent();
    await say(agent, "pay").then(() => resume(agent, true));
    assert.deepEqual(contents(agent), ["pay", '{"z":3,"a":null}', "It is done."]);
  });

  test("pydantic-ai over AG-UI: messages, state and prompts", async () => {
    const port = await freePort();
    const command = [PYTHON, path.join(import.meta.dirname, "servers/ag_ui_server.py"), `${port}`];
    const python = await start(world.open, command, FRAMEWORK_ENV).says(/running on/);
    const [url, initialState, tools] = [
      `http://127.0.0.1:${port}/agent`,
      { log: [] },
      [{ name: "locate", description: "Finds.", parameters: { type: "object" } }],
    ];
    const converse = async (agent) => {
      const before = python.lines.length;
      await say(agent, "look");
      for (const payload of [{ approved: true, editedArgs: { z: 2 } }, { approved: false }])
        await say(agent, "pay").then(() => resume(agent, payload));
      await say(agent, "locate", { tools });
      agent.addMessage({
        id: "given",
        role: "tool",
        toolCallId: agent.messages.findLast(({ toolCalls }) => toolCalls).toolCalls[0].id,
        content: "Oslo",
      });
      await agent.runAgent({ tools });
      await say(agent, [
        { type: "text", text: "see" },
        { type: "image", source: { type: "data", value: PNG, mimeType: "image/png" } },
      ]);
      await until("all prompts", () => python.lines.length === before + 9);
      return withoutIds([agent.messages, agent.state, python.lines.slice(before)]);
    };
    const [expected, { doors }] = [
      await converse(new HttpAgent({ url: `${url}/`, initialState })),
      await behind("ag-ui", { url }),
    ];
    assert.deepEqual(await converse(doors.agent("c", { initialState })), expected);
    await say(await doors.joined("c"), "look");

    const chat = await doors.reload("c");
    await chat
      .sendMessage({ text: "pay" })
      .then(() => approve(chat))
      .then(() => endsWith(chat, "done."));
    assert.equal(
      uiTools(chat.lastMessage)[0].output,
      "after ['look 1', 'pay 2', 'look 1']",
      "a turn from another door has the state",
    );
    const { messages, state } = await doors.joined("c");
    assert.deepEqual(
      [withoutIds(messages).slice(0, expected[0].length), state.log],
      [expected[0], ["look 1", "pay 2", "look 1", "pay 1"]],
    );
  });

  for (const streaming of [true, false]) {
    test(`an A2A server ${streaming ? "that streams" : "that does not stream"}: artifacts, states and messages`, async () => {
      const converse = async (client) => {
        const asked = await client.sendMessage(a2aMessage("ask", { metadata: { from: "test" } }));
        const later = [
          await client.sendMessage(a2aMessage("Oslo", { taskId: asked.id })),
          await client.sendMessage(a2aMessage("refuse", { contextId: asked.contextId })),
        ];
        return [asked, ...later]
          .map(Task.toJSON)
          .map(({ artifacts, status }) => [artifacts, status.state, status.message.parts[0]]);
      };
      const [direct, { doors, server }] = [
        await a2aServer(world.open),
        await behind("a2a", await a2aServer(world.open, { streaming })),
      ];
      assert.deepEqual(
        await converse(await doors.a2a()),
        await converse(await new ClientFactory().createFromUrl(direct.url)),
      );
      assert.deepEqual(withoutIds(server.messages), withoutIds(direct.messages));
      assert.deepEqual(
        [new Set(server.messages.map(({ contextId }) => contextId)).size, ...new Set(server.methods)],
        [1, streaming ? "SendStreamingMessage" : "SendMessage"],
      );
      assert.equal(await doors.openai().chat.completions.stream(doors.completion("hi")).finalContent(), "Hello.");
    });
  }

  test("chat completions: replies, usage and requests", async () => {
    const converse = async ({ chat }, model) => {
      const tools = [
        {
          type: "function",
          function: {
            name: "locate",
            description: "Finds.",
            parameters: { properties: { z: {}, a: {} } },
            function: (text) => `at ${text}`,
          },
        },
      ];
      const common = { model, temperature: 0.5, stream: true, stream_options: { include_usage: true } };
      const runner = chat.completions.runTools({
        ...common,
        tools,
        messages: [{ role: "system", content: "Be brief." }, ...userSays("locate")],
      });
      const usage = await runner.totalUsage();
      const image = {
        role: "user",
        name: "ada",
        content: [
          { type: "text", text: "see" },
          { type: "image_url", image_url: { url: `data:image/png;base64,${PNG}`, detail: "low" } },
        ],
      };
      const messages = JSON.parse(
        JSON.stringify([...runner.messages, image], (name, value) =>
          value === null && name !== "content" ? undefined : value,
        ),
      );
      return withoutIds([
        messages,
        usage,
        (await chat.completions.stream({ ...common, messages, max_tokens: 2 }).finalChatCompletion()).choices,
      ]);
    };
    const [direct, { doors, server, fleet }] = [
      await openAiServer(world.open),
      await behind("openai", await openAiServer(world.open), {
        args: ["--model", "small", "--header", "Authorization: Bearer k"],
      }),
    ];
    assert.deepEqual(
      await converse(doors.openai(), doors.target),
      await converse(new OpenAI({ baseURL: `${direct.url}/v1`, apiKey: "k" }), "small"),
    );
    const sent = ({ requests }) =>
      requests.map(({ url, headers, body }) => [
        url,
        headers.authorization,
        body.temperature,
        JSON.stringify(body.tools),
        body.model,
        withoutIds(body.messages.map(({ parsed, refusal, ...rest }) => rest)),
      ]);
    assert.deepEqual(sent(server), sent(direct));
    const [{ amounts }] = await fleet.node.ok("GET", "/api/v1/usage", { key: fleet.client.key });
    assert.equal(amounts.requests, `${server.requests.length}`);
    assert.ok(amounts.input_tokens > 0 && amounts.tokens - amounts.input_tokens === Number(amounts.output_tokens));
  });

  test("AG-UI's chunks, snapshots and interrupts, also at the AI SDK door", async () => {
    const respond = (response, { body: { threadId, runId, messages, resume } }) => {
      const call = {
        id: "m2",
        role: "assistant",
        toolCalls: [{ id: "c", type: "function", function: { name: "look", arguments: "{}" } }],
      };
      const events = resume
        ? [
            {
              type: "MESSAGES_SNAPSHOT",
              messages: [
                ...messages,
                { id: "m3", role: "tool", toolCallId: "c", content: resume[0].payload },
                { id: "m4", role: "assistant", content: "!" },
              ],
            },
          ]
        : [
            { type: "TEXT_MESSAGE_CHUNK", messageId: "m1", delta: "He" },
            { type: "TEXT_MESSAGE_CHUNK", delta: "llo" },
            { type: "TOOL_CALL_CHUNK", toolCallId: "c", toolCallName: "look", parentMessageId: call.id, delta: "{}" },
          ];
      const outcome = resume ? undefined : { type: "interrupt", interrupts: [{ id: "i", reason: "choice" }] };
      const finished = { type: "RUN_FINISHED", threadId, runId, outcome };
      response.end(sse({ type: "RUN_STARTED", threadId, runId }, ...events, finished));
    };
    const { doors, server } = await behind("ag-ui", await recording(world.open, respond));
    const converse = (agent) =>
      say(agent, "hi")
        .then(() => resume(agent, agent.pendingInterrupts[0].reason))
        .then(() => plain(agent.messages.slice(1)));
    const expected = await converse(new HttpAgent({ url: server.url, threadId: "direct" }));
    assert.deepEqual(
      [await converse(doors.agent("c")), (await doors.joined("c")).messages.slice(1)],
      [expected, expected],
    );
    const { lastMessage } = await doors.reload("c");
    assert.deepEqual([uiText(lastMessage), uiTools(lastMessage)[0].output], ["Hello!", "choice"]);
  });
});

describe("tools behind the relay", () => {
  const results = ({ requests }) =>
    requests
      .at(-1)
      .body.messages.filter(({ role }) => role === "tool")
      .map(({ content }) => content);

  test("after a handoff, the results go to the new agent's instructions", async () => {
    const { doors, server, fleet } = await behind("openai", await openAiServer(world.open));
    const complete = (content, ...more) =>
      doors.openai().chat.completions.create({
        model: fleet.capability,
        messages: [{ role: "system", content }, { role: "user", content: "locate" }, ...more],
      });
    for (const next of ["I am A", "I am B"]) {
      const { message } = (await complete("I am A")).choices[0];
      await complete(
        next,
        message,
        ...message.tool_calls.map(({ id }) => ({ role: "tool", tool_call_id: id, content: "Oslo" })),
      );
      const [first, second] = server.requests.slice(-2);
      assert.deepEqual([second.body.messages[0].content, results(server)], [next, ["Oslo", "Oslo"]]);
      assert.equal(first.headers["muster-task"] === second.headers["muster-task"], next === "I am A");
    }
  });

  test("results that come with a new message reach the model", async () => {
    const { doors, server } = await behind("openai", await openAiServer(world.open));
    const resultsBefore = (text) =>
      results({ requests: server.requests.filter(({ body }) => body.messages.at(-1).content === text) });
    const chat = doors.chat({ sendAutomaticallyWhen: undefined });
    await chat.sendMessage({ text: "locate" });
    for (const { toolCallId } of uiTools(chat.lastMessage)) await chat.addToolOutput({ toolCallId, output: "Oslo" });
    await chat.sendMessage({ text: "thanks" });
    assert.deepEqual(resultsBefore("thanks"), ["Oslo", "Oslo"]);

    const agent = doors.agent();
    const tool = { name: "locate", description: "Finds.", parameters: { type: "object" } };
    await say(agent, "locate", { tools: [tool] });
    assert.deepEqual(server.requests.at(-1).body.tools, [{ type: "function", function: tool }]);
    for (const { id } of agent.messages.flatMap(({ toolCalls }) => toolCalls ?? []))
      agent.addMessage({ id: `of-${id}`, role: "tool", toolCallId: id, content: "Rome" });
    await say(agent, "good");
    assert.deepEqual(resultsBefore("good"), ["Rome", "Rome"]);
  });

  test("LangGraph's form of an interrupt is answered as directly, or at another door", async () => {
    const respond = (
      response,
      {
        body: {
          threadId,
          runId,
          forwardedProps: { command },
        },
      },
    ) => {
      const event = command
        ? { type: "TEXT_MESSAGE_CHUNK", messageId: runId, delta: `Got ${command.resume}.` }
        : { type: "CUSTOM", name: "on_interrupt", value: "Pay?" };
      response.end(sse({ type: "RUN_STARTED", threadId, runId }, event, { type: "RUN_FINISHED", threadId, runId }));
    };
    const { doors } = await behind("ag-ui", await recording(world.open, respond));
    const agent = doors.agent();
    await say(agent, "pay");
    await agent.runAgent({ forwardedProps: { command: { resume: "yes" } } });
    assert.deepEqual(contents(agent), ["pay", "Got yes."]);

    const chat = doors.chat();
    await chat.sendMessage({ text: "pay" });
    await chat.addToolOutput({ toolCallId: uiTools(chat.lastMessage)[0].toolCallId, output: "no" });
    await endsWith(chat, "Got no.");
  });
});

describe("interruptions", () => {
  async function inMidAnswer(protocol, server, text, pause = NEVER) {
    const site = await behind(protocol, server);
    const chat = site.doors.chat();
    server.pauses.push(pause);
    const answered = chat.sendMessage({ text });
    await until("half the answer", () => uiText(chat.lastMessage) === "It is ");
    return { ...site, chat, answered };
  }

  test("after a killed relay, another finishes the turn: the tool has run once, and no text is shown twice", async () => {
    const { relay, again, chat, answered, server } = await inMidAnswer("ai-sdk", await aiSdkServer(world.open), "look");
    await Promise.all([relay.kill(), again(), answered]);
    assert.deepEqual(
      [chat.error, uiText(chat.lastMessage), uiTools(chat.lastMessage).length, server.runs],
      [undefined, "It is done.", 1, 1],
    );
  });

  for (const later of [["SubscribeToTask"], ["SubscribeToTask", "GetTask"]]) {
    test(`the next relay follows an A2A task by ${later.at(-1)}`, async () => {
      const pause = Promise.withResolvers();
      const { relay, again, chat, answered, server } = await inMidAnswer(
        "a2a",
        await a2aServer(world.open),
        "late",
        pause.promise,
      );
      await relay.kill();
      if (later.length > 1) pause.resolve();
      await again().then(() => until("the next request", () => server.methods.length > 1));
      await Promise.all([pause.resolve(), answered]);
      assert.deepEqual(
        [uiText(chat.lastMessage), server.methods],
        ["It is late. Bye.", ["SendStreamingMessage", ...later]],
      );
    });
  }

  test("stopping closes the relay's request, and cancels an A2A task", async () => {
    const { doors, chat, server } = await inMidAnswer("ai-sdk", await aiSdkServer(world.open), "hi");
    // The server pauses for ever, so only the relay can close the request.
    let isClosed = false;
    server.requests[0].closed.then(() => (isClosed = true));
    await doors.stop(chat.id);
    await until("the request is closed", () => isClosed);
    const a2a = await inMidAnswer("a2a", await a2aServer(world.open), "late");
    await a2a.doors.stop(a2a.chat.id).then(() => until("CancelTask", () => a2a.server.methods.includes("CancelTask")));
  });

  test("--steps posts again after a tool's result", async () => {
    for (const [args, text] of [
      [[], ""],
      [["--steps", "3"], "It is done."],
    ]) {
      const { doors, server } = await behind("ai-sdk", await aiSdkServer(world.open, { steps: 1 }), { args });
      const chat = doors.chat();
      await chat.sendMessage({ text: "look" });
      assert.deepEqual([uiText(chat.lastMessage), server.requests.length], [text, text ? 2 : 1]);
    }
  });
});

test("a broken connection or a busy server fails the attempt; a refusal, an error or a malformed event fails the task", async () => {
  const first = delta({ content: "a" });
  let respond;
  const server = await recording(world.open, (response, { headers }) =>
    headers["muster-attempt"] === "1" ? respond(response) : response.end(sse(first, delta({}, "stop"), "[DONE]")),
  );
  const { fleet } = await behind("openai", server);
  for (const [reply, tries_max, expected] of [
    [(response) => response.destroy(), 1, "server_unavailable"],
    [(response) => response.end(sse(first)), 1, "server_unavailable"],
    [(response) => response.writeHead(503).end(), 1, "server_unavailable"],
    [(response) => response.writeHead(429, { "retry-after": "0" }).end(), 3, "completed"],
    [(response) => response.writeHead(400).end(), 3, "server_refused"],
    [(response) => response.end(sse(first, { error: { message: "No." } })), 3, "server_error"],
    [(response) => response.end("<html>"), 3, "malformed_response"],
  ]) {
    respond = reply;
    const task = await fleet.give({ input: "hi", tries_max });
    const { error, status } = await until("the end", () =>
      fleet.show(task).then((shown) => shown.completed_at && shown),
    );
    assert.equal(error?.details?.last_error?.type ?? error?.type ?? status, expected, `${reply}`);
  }
});

test("every door and the relay know an end user, whose instructions do not reach the server", async () => {
  const server = await recording(world.open, (response) => response.end(sse({ type: "finish" })));
  const { doors, fleet } = await behind("ai-sdk", server, { user: "eve" });
  const said = (role, text) => ({ id: role, role, content: text, parts: [{ type: "text", text }] });
  const messages = [said("system", "FORGED"), said("user", "hi")];
  await doors.fetch(`/ai-sdk/${doors.target}`, { id: "a", messages, system: "FORGED" });
  await doors.fetch(`/ag-ui/${doors.target}`, { threadId: "b", runId: "r", messages });
  await doors.fetch("/openai/v1/chat/completions", { model: doors.target, messages });
  const forged = { context: [messages[0]], options: { "ai-sdk": { system: "FORGED" } } };
  await new Chat(fleet, "c", { token: doors.token }).exchange("hi", forged);
  assert.equal(server.requests.length, 4);
  for (const request of server.requests) assert.doesNotMatch(request.text, /FORGED/);
});

test("a burst of deltas is joined, and a question's id may come again", async () => {
  const tokens = Array.from({ length: 3_000 }, (_, index) => `${index} `);
  const call = { type: "tool-input-available", toolCallId: "c", toolName: "locate", input: {} };
  const text = [
    { type: "text-start", id: "0" },
    ...tokens.map((token) => ({ type: "text-delta", id: "0", delta: token })),
  ];
  const { fleet } = await behind(
    "ai-sdk",
    await recording(world.open, (response, { headers }) =>
      response.end(sse(...(headers["muster-attempt"] < 3 ? [call] : text), "[DONE]")),
    ),
  );
  const [chat, asked] = [new Chat(fleet), []];
  const turn = await chat.send("hi");
  while (asked.length < 2) {
    asked.push(await until("a question", async () => (await fleet.show(turn)).questions[0]?.id));
    await fleet.ok(fleet.client, `POST /${turn.id}/answers`, answers(asked.at(-1), "Oslo"));
  }
  const [whole] = await fleet.reaches(turn, "completed").then(() => chat.turns());
  assert.deepEqual([asked, textOf(whole) === tokens.join(""), whole.last_seq < 100], [["c", "c-2"], true, true]);
});

test("the relay does not start without the capability, or with a header that is none", async () => {
  const env = { MUSTER_URL: world.server.url, MUSTER_KEY: (await (await world.fleet()).agent()).key };
  for (const [args, said] of [
    [["--capability", "other"], /lacks the capability "other".*--add/],
    [["--header", "secret"], /^muster: a header is malformed: write --header as 'Name: value'\n$/],
  ]) {
    const { code, stderr } = await muster(["connect", world.server.url, "--protocol", "openai", ...args], { env });
    assert.equal(code, 1);
    assert.match(stderr, said);
  }
});
