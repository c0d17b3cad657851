// What `muster-agents/ai-sdk` does beyond a native run: with failures, other turns, a real page, types and the examples.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { cp, mkdir, mkdtemp, rm, symlink } from "node:fs/promises";
import { tmpdir } from "node:os";
import path from "node:path";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Client, Fatal } from "muster-agents";
import { currentTask, run } from "muster-agents/ai-sdk";
import { MockLanguageModelV4 } from "../../sdk/typescript/node_modules/ai/dist/test/index.js";
import { outline } from "../../sdk/typescript/dist/ai-sdk/context/changes.js";
import { CONTENT } from "../../sdk/typescript/dist/ai-sdk/context/members.js";
import { Reach } from "../../sdk/typescript/dist/ai-sdk/context/reach.js";
import { Tracker } from "../../sdk/typescript/dist/ai-sdk/context/tracker.js";
import { attemptOf } from "../../sdk/typescript/dist/worker/task.js";
import { approve, chatAt, endsWith, uiText, uiTools } from "../protocol-endpoints/lib/doors.mjs";
import { inRepository } from "../harness/manual.mjs";
import { until } from "../harness/server.mjs";
import { providerError } from "./lib/agent-patterns.mjs";
import { call, finish, NoObjectGeneratedError, Output, say, smoothStream, ToolLoopAgent, z } from "./lib/ai-sdk.mjs";
import { Comparison } from "./lib/comparison.mjs";
import { acting, agentWith, calling, TOOL_PATTERNS } from "./lib/tool-patterns.mjs";

let comparison;
before(async () => (comparison = await Comparison.start()));
after(() => comparison.server.close());

const echo = ({ text }) => say(text);
const plainly = ({ model }) => ({ model });
const oneTurn = (pattern) => comparison.onMuster({ turns: ["one"], script: echo, agent: plainly, ...pattern });
const rolesAndTexts = ({ prompt }) =>
  prompt.map(({ role, content }) => `${role}: ${content[0].text ?? content[0].type}`);

async function chatIn(world, options) {
  const { url, client } = comparison.server;
  const headers = { authorization: `Bearer ${await client.userToken("u1", { targets: ["agent"] })}` };
  return chatAt(`${url}/ai-sdk/agent`, { id: world.name, headers, ...options });
}

/** Calls the tools at once with one context, and then parks the task, so that the result comes from a replay. */
function withContext(executes, resultOf) {
  async function turn(world, _, task) {
    const context = { cart: { items: [], total: 0 }, seen: new Map() };
    const names = Object.keys(executes);
    const toolFor = (name) => acting(world, name, { execute: (_, options) => executes[name](options.context, task) });
    const tools = Object.fromEntries(names.map((name) => [name, toolFor(name)]));
    const toolsContext = Object.fromEntries(names.map((name) => [name, context]));
    const runtimeContext = { steps: 0 };
    const onStepEnd = (step) => void (step.runtimeContext.steps += 1);
    await world.run(agentWith(world, tools, { toolsContext, runtimeContext, onStepEnd }));
    await task.approve("Pay?");
    return resultOf(context, runtimeContext);
  }
  return { turns: ["one"], script: calling(...Object.keys(executes)), turn };
}

test("a replay restores what tools and callbacks have changed in their contexts", async () => {
  function add({ cart, seen }) {
    cart.items.push({ name: "tea" });
    cart.total += 3;
    seen.set("tea", new Date(5));
    throw new Error("sold out");
  }
  const resultOf = ({ cart, seen }, { steps }) => [cart.items, cart.total, seen.get("tea").getTime(), steps];
  const world = await comparison.onMuster(withContext({ add }, resultOf));
  assert.deepEqual(world.results, [[[{ name: "tea" }], 3, 5, 2]]);
});

const codesOf = (world) => world.outcomes.map(({ warnings }) => warnings.map(({ code }) => code));
const runTool = (world, execute, context = {}) => {
  const tools = { add: { inputSchema: z.object({}).loose(), execute } };
  return world.run(agentWith(world, tools, { toolsContext: { add: context } }), { memory: null, prompt: "go" });
};

class Basket {
  items = [];
  #notes = [];

  note(text) {
    this.#notes.push(text);
  }
}

test("a replay stops at a change outside the context's data, whose value is not stored", async () => {
  const noteIn = (names) => () => names.push("hunter2");
  async function turn(world, text, task) {
    const secrets = {};
    const rows = { table: Array.from({ length: text === "rows" ? 60_000 : 0 }, () => [0, 0, 0]), seen: [[]] };
    const scores = new Float64Array(1);
    const context = { basket: new Basket(), items: [], url: new URL("https://example.com/") };
    let total = 0;
    const changes = {
      secrets: () => (secrets.hunter2 = "hunter2"),
      total: () => (total += 1),
      rows: () => rows.seen[0].push("hunter2"),
      scores: () => (scores[0] = 1),
      "basket.items": () => context.basket.items.push("hunter2"),
      "basket.#notes": () => context.basket.note("hunter2"),
      items: () => context.items.push(new Basket()),
      url: () => context.url.searchParams.set("key", "hunter2"),
    };
    const change = changes[text] ?? noteIn([]);
    await runTool(world, () => void change(), context);
    assert.doesNotMatch(JSON.stringify(attemptOf(task).replay.records.inside("")), /hunter2/);
    if (text !== "unreplayed") await task.approve("Pay?");
    return total;
  }

  for (const label of [
    "secrets",
    "total",
    "rows",
    "scores",
    "basket.items",
    "basket.#notes",
    "items",
    "url",
    "names",
  ]) {
    const world = await oneTurn({ turns: [label], script: calling("add"), turn });
    assert.deepEqual(world.results, [{ failed: "replay_diverged" }], label);
    assert.ok(world.failure.message.includes(`${label}\``), world.failure.message);
  }
  const world = await oneTurn({ turns: ["unreplayed"], script: calling("add"), turn });
  assert.deepEqual([world.results, codesOf(world)], [[0], [[]]]);
});

const statistics = { calls: 0 };
const sharedBasket = new Basket();

test("a replay needs no change to a module's object, to a library's client, or by the handler itself", async () => {
  async function turn(world, _, task) {
    const counts = statistics;
    const model = new MockLanguageModelV4({ doGenerate: async () => ({}) });
    const results = [];
    const context = { items: [], basket: sharedBasket };
    const started = Promise.withResolvers();
    const edited = Promise.withResolvers();
    async function execute() {
      started.resolve();
      await edited.promise;
      counts.calls += 1;
      context.basket.note("tea");
      await model.doGenerate({});
      return context.items.push(results.length);
    }

    const running = runTool(world, execute, context);
    await Promise.race([started.promise, running]);
    results.push("jam");
    edited.resolve();
    await running;
    await task.approve("Pay?");
    return [task.attempt, results, context.items];
  }
  const world = await oneTurn({ script: calling("add"), turn });
  assert.deepEqual(world.results, [[2, ["jam"], [1]]], world.failure?.message);
});

test("the changes that 0.2.0 has recorded are restored", () => {
  const names = [];
  const scores = new Uint8Array(2);
  const roots = { toolsContext: { basket: new Basket() }, code: () => [names, scores] };
  const change = (update) => ({ isData: false, isOptional: false, update: { result: update } });
  const before = outline([], CONTENT);
  const changes = [
    change({ path: ["variable names"], start: 0, value: ["jam"], before }),
    change({ path: ["variable scores"], key: "<opaque state>", value: "base64:AQI=" }),
    change({ path: ["toolsContext", "basket", "items"], start: 0, value: ["tea"], before }),
    { isData: false, isOptional: true, loss: "it is a credential", ownerPath: ["toolsContext", "basket"] },
  ];
  new Tracker(new Reach()).restore({ key: "", roots, slots: new Set() }, { rank: [0, 0], changes });
  assert.deepEqual([names, [...scores], roots.toolsContext.basket.items], [["jam"], [1, 2], ["tea"]]);
});

test("a replay restores a tool's edits in a callback of an older connection, and before a bound function", async () => {
  async function turn(world, _, task) {
    const context = { replies: [], items: [] };
    const connection = new AsyncResource("connection");
    const tools = { add: acting(world, "add", { execute: addThrough(connection) }) };
    await world.run(agentWith(world, tools, { toolsContext: { add: context } }));
    await task.approve("Pay?");
    return context;
  }
  const addThrough =
    (connection) =>
    async (_input, { context }) => {
      context.items.push("tea");
      AsyncResource.bind(() => {})();
      return connection.runInAsyncScope(() => context.replies.push("ok"));
    };
  const world = await comparison.onMuster({ turns: ["one"], script: calling("add"), turn });
  assert.deepEqual(world.results, [{ replies: ["ok"], items: ["tea"] }]);
});

test("a tool may use or create a Muster client, in a variable or in its context", async () => {
  const options = { url: comparison.server.url, key: comparison.server.env.MUSTER_CLIENT_KEY };
  async function turn(world, _, task) {
    const client = new Client(options);
    const conversation = new Client(options).conversation(world.name);
    const toolsContext = { add: { client: new Client(options) } };
    async function execute(_, { context }) {
      context.lazyClient ??= new Client(options);
      await Promise.all([client.conversations(), context.client.conversations(), conversation.history()]);
      return "listed";
    }
    const tools = { add: { inputSchema: z.object({}).loose(), execute } };
    await world.run(agentWith(world, tools, { toolsContext }));
    await task.approve("Pay?");
  }
  const world = await oneTurn({ script: calling("add"), turn });
  assert.equal(world.requests.at(-1).prompt.at(-1).content[0].output.value, "listed");
  assert.deepEqual(codesOf(world), [[]], world.failure);
});

test("a crash between parallel tools neither loses nor repeats a change to their context", async () => {
  const changing = (name, amount, ms) => async (context) => {
    await sleep(1);
    context.cart.items.push(name);
    context.cart.total += amount;
    await sleep(ms);
    return name;
  };
  const executes = { slow: changing("slow", 5, 150), fast: changing("fast", 3, 0) };
  const pattern = withContext(executes, ({ cart }) => [cart.items.toSorted(), cart.total]);
  for (const commit of [3, 4, 5]) {
    const world = await comparison.onMuster(pattern, commit);
    assert.deepEqual(world.results, [[["fast", "slow"], 8]], world.crashedAt);
  }
});

test("two runs with their own prompts share a named memory, and the second that reads the conversation fails", async () => {
  async function turn(world, text) {
    const options = text === "own" ? { prompt: "go", memory: "notes" } : {};
    await world.run(plainly(world), options);
    return world.run(plainly(world), options);
  }
  const world = await comparison.onMuster({ turns: ["own", "own", "shared"], script: echo, turn });
  assert.equal(world.requests[3].prompt.length, 7);
  assert.deepEqual([world.requests.length, world.results[2]], [5, { failed: "Fatal" }]);
  assert.match(world.failure.message, /overwrite each other's memory/);
});

test("useChat shows text, calls and approvals, and the model gets its answers", async () => {
  const world = comparison.open({
    script: (request) => [...say("Well. "), ...calling("pay", "mail", "locate", "look")(request)],
    agent: (world) =>
      agentWith(world, {
        pay: acting(world, "pay", { needsApproval: true }),
        mail: acting(world, "mail", { needsApproval: true }),
        locate: acting(world, "locate", { execute: undefined }),
        look: acting(world, "look"),
      }),
  });
  const located = [];
  function onToolCall({ toolCall: { toolName, toolCallId, input } }) {
    if (toolName !== "locate") return;
    located.push(input);
    void chat.addToolOutput({ tool: toolName, toolCallId, state: "output-error", errorText: "no signal" });
  }
  const chat = await chatIn(world, { onToolCall });
  await chat.sendMessage({ text: "go" });
  assert.equal(uiText(chat.lastMessage), "Well. ");

  for (const [name, response] of [
    ["pay", { approved: true }],
    ["mail", { approved: false, reason: "no spam" }],
  ]) {
    const asked = uiTools(chat.lastMessage).find(
      ({ type, state }) => type === `tool-${name}` && state === "approval-requested",
    );
    assert.deepEqual(asked?.input, { what: "go" });
    await chat.addToolApprovalResponse({ id: asked.approval.id, ...response });
  }
  await endsWith(chat, '"execution-denied"]');
  const shown = uiTools(chat.lastMessage).map(({ type, state, output }) => `${type} ${output ?? state}`);
  assert.deepEqual(shown, [
    "tool-pay pay go",
    "tool-mail output-denied",
    "tool-locate output-error",
    "tool-look look go",
  ]);
  assert.deepEqual(located, [{ what: "go" }]);
  assert.deepEqual(world.effects, [
    ["look", "go"],
    ["pay", "go"],
  ]);
  assert.deepEqual(
    world.requests[1].prompt[2].content.map(({ output }) => output),
    [
      { type: "text", value: "look go" },
      { type: "error-text", value: "no signal" },
      { type: "text", value: "pay go" },
      { type: "execution-denied", reason: "no spam" },
    ],
  );
});

test("useChat answers a sub-agent's approval, with the manual's condition for posting", async () => {
  const world = comparison.open(TOOL_PATTERNS["a sub-agent in a tool, with an approval"]);
  function sendAutomaticallyWhen({ messages }) {
    const states = messages.at(-1).parts.map(({ state }) => state);
    return states.includes("approval-responded") && !states.includes("approval-requested");
  }
  const chat = await chatIn(world, { sendAutomaticallyWhen });
  await chat.sendMessage({ text: "go" });
  await approve(chat);
  await endsWith(chat, '"]');
  assert.deepEqual(
    uiTools(chat.lastMessage).map(({ output }) => output),
    ['["pay go"]', "approved"],
  );
  assert.deepEqual(world.effects, [["pay", "go"]]);
});

test("the approver is asked, also by a sub-agent", async () => {
  const world = await oneTurn({
    script: (request) => calling(request.system ? "pay" : "delegate")(request),
    turn(world) {
      const clerk = agentWith(world, { pay: acting(world, "pay", { needsApproval: true }) }, { instructions: "Pay." });
      const delegate = acting(world, "delegate", { needsApproval: true, execute: () => run(currentTask(), clerk) });
      return world.run(agentWith(world, { delegate }), { approver: "owner" });
    },
  });
  assert.deepEqual(
    world.questions.map(({ to }) => to),
    ["owner", "owner"],
  );
  assert.deepEqual(world.effects, [["pay", "one"]]);
});

test("each request counts once, also a sub-agent's and one that broke off, and a budget asks", async () => {
  const world = comparison.open({
    script(request) {
      if (world.requests.length > 1) return calling(request.system ? "pay" : "delegate")(request);
      const error = providerError(503);
      return ReadableStream.from([...finish("error"), { type: "error", error }]);
    },
    turn() {
      const clerk = agentWith(world, { pay: acting(world, "pay", { needsApproval: true }) }, { instructions: "Pay." });
      const delegate = acting(world, "delegate", { execute: () => run(currentTask(), clerk) });
      const cost = (model, { outputTokens }) => outputTokens * { scripted: 0.002 }[model];
      return world.run(agentWith(world, { delegate }), { cost });
    },
  });
  const asked = [];
  const answers = ({ prompt }) => asked.push([prompt.includes("budget"), world.events.length]) > 0;
  const options = { conversation: world.name, budget: { cost: "0.03" }, if_spent: "ask", answers };
  const { task } = await comparison.server.run("agent", "go", options);
  assert.deepEqual(asked, [
    [false, 3],
    [true, 3],
  ]);
  assert.deepEqual([world.requests.length, world.effects], [5, [["pay", "go"]]]);
  const own = { requests: "5", input_tokens: "50", output_tokens: "25", tokens: "75", cost: "0.05" };
  assert.deepEqual((await task.usage()).own, own);
});

test("text is shown while it comes, and cancelling aborts the request", async () => {
  const aborted = Promise.withResolvers();
  const world = comparison.open({
    agent: plainly,
    script({ abortSignal }) {
      void once(abortSignal, "abort").then(aborted.resolve);
      return new ReadableStream({
        start: (stream) =>
          say("So far")
            .slice(0, 2)
            .forEach((chunk) => stream.enqueue(chunk)),
      });
    },
  });
  const task = await comparison.server.client.submit("agent", "go", { conversation: world.name });
  for await (const text of task.textStream()) {
    assert.equal(text, "So ");
    break;
  }
  await task.cancel();
  await aborted.promise;
});

test("the stated tokens of an answer that is stopped or fails count", async () => {
  const raw = (rawValue) => ({ type: "raw", rawValue });
  const error = { type: "error", error: providerError(401) };
  const openAi = (completion_tokens) => raw({ usage: { prompt_tokens: 10, completion_tokens } });
  const anthropic = raw({ message: { usage: { input_tokens: 4, cache_read_input_tokens: 6, output_tokens: 1 } } });
  const cases = [
    [openAi(1), openAi(5)],
    [anthropic, raw({ usage: { output_tokens: 5 } })],
    [raw({ usageMetadata: { promptTokenCount: 10, candidatesTokenCount: 2, thoughtsTokenCount: 3 } })],
    [raw({ response: { usage: { input_tokens: 10, output_tokens: 5 } } }), error],
    [error, ...finish("error")],
  ];
  for (const chunks of cases) {
    function script({ includeRawChunks }) {
      const sent = [...chunks.filter(({ type }) => includeRawChunks || type !== "raw"), ...say("So far")];
      return new ReadableStream({ start: (stream) => sent.forEach((chunk) => stream.enqueue(chunk)) });
    }
    const world = comparison.open({ agent: plainly, script });
    const task = await comparison.server.client.submit("agent", "go", { conversation: world.name });
    if (!chunks.includes(error)) {
      for await (const text of task.textStream()) if (text) break;
      await task.cancel();
    }
    await until("the tokens count", async () => (await task.usage()).own.tokens);
    const { cached_tokens, reasoning_tokens, ...used } = (await task.usage()).own;
    assert.deepEqual(used, { requests: "1", input_tokens: "10", output_tokens: "5", tokens: "15" });
    assert.equal(cached_tokens, chunks.includes(anthropic) ? "6" : undefined);
    assert.equal(reasoning_tokens, chunks[0].rawValue?.usageMetadata ? "3" : undefined);
  }
});

test("half an answer before a provider's error is taken back", async () => {
  const broken = [...say("Half"), { type: "error", error: { type: "overloaded_error", message: "Overloaded" } }];
  const world = await oneTurn({ script: (_, { requests }) => (requests.length === 1 ? broken : say("Whole")) });
  assert.equal(world.outcomes[0].text, "Whole");
});

test("a provider's errors fail the step, and no other try asks again", async () => {
  const cases = [
    [() => Promise.reject(providerError(503)), 3, /status 503/],
    [() => Promise.reject(providerError(401)), 1, /status 401/],
    [() => finish("error"), 1, /response was interrupted/],
    [() => ReadableStream.from(say("Half")), 3, /response was interrupted/],
    [() => new ReadableStream(), 1, /timeout/i, { timeout: 500 }],
  ];
  for (const [script, requests, message, settings] of cases) {
    const world = comparison.open({ script, agent: ({ model }) => ({ model, ...settings }) });
    const failure = await comparison.server.run("agent", "go", { conversation: world.name }).catch((error) => error);
    assert.match(failure.message, message);
    assert.equal(failure.details.step, "model");
    assert.equal(world.requests.length, requests);
  }
});

test("a handler recognises the SDK's errors, and a tool's Fatal ends the task", async () => {
  const output = Output.object({ schema: z.object({}) });
  const caught = await oneTurn({
    turn: (world) => world.run({ model: world.model, output }).catch(NoObjectGeneratedError.isInstance),
  });
  assert.deepEqual(caught.results, [true]);
  const execute = () => Promise.reject(new Fatal("no such account"));
  const ended = await oneTurn({
    script: calling("pay"),
    agent: (world) => agentWith(world, { pay: acting(world, "pay", { execute }) }),
  });
  assert.equal(ended.failure.message, "no such account");
  assert.equal(ended.requests.length, 1);
});

test("the next turn gets what has failed, or other code has answered, after the kept messages", async () => {
  const world = await comparison.onMuster({
    turns: ["kept", "failed", "other", "last"],
    script: (request) => (request.text === "failed" ? Promise.reject(providerError(400)) : echo(request)),
    turn: (world, text, task) => (text === "other" ? task.write("By hand.") : world.run(plainly(world))),
  });
  const expected = ["user: kept", "assistant: kept", "user: failed\n\nother", "assistant: By hand.", "user: last"];
  assert.deepEqual(rolesAndTexts(world.requests.at(-1)), expected);
});

test("the state has references to files, and the model gets those within the budget", async () => {
  const contents = ["%PDF-a", "%PDF-b".padEnd(20 * 1024 * 1024 - 10), "%PDF-c".padEnd(11)];
  const { client } = comparison.server;
  const files = await Promise.all(contents.map((content, n) => client.upload(content, { name: `${n}.pdf` })));
  const [seen, states] = [[], []];
  const beginning = ({ text, data }) => text ?? atob(String(data.data ?? data).slice(0, 8));
  const { outcomes } = await comparison.onMuster({
    turns: files.map((file) => ({ parts: [file] })),
    script({ prompt }) {
      seen.push(prompt.filter(({ role }) => role === "user").map(({ content }) => beginning(content[0])));
      return say("Done.");
    },
    async turn(world, _, task) {
      states.push(JSON.stringify(await task.state("ai-sdk")));
      await world.run(plainly(world));
    },
  });
  const note = `[File 1.pdf (application/pdf) at ${files[1].url}, no longer shown]`;
  assert.deepEqual(seen, [["%PDF-a"], ["%PDF-a", "%PDF-b"], ["%PDF-a", note, "%PDF-c"]]);
  assert.ok(states[2].includes(note) && states[2].length < 2_000);
  const codes = outcomes.map(({ warnings }) => warnings.map(({ code }) => code));
  assert.deepEqual(codes, [[], [], ["history_shortened"]]);
});

test("a summary rolls on unseen, is counted, keeps system messages, and is written once through a replay", async () => {
  const textsOf = ({ prompt }) =>
    prompt.map(({ content }) => content.map?.(({ text, type }) => text ?? type).join("") ?? content);
  const summaries = ["first", "", "second"];
  const world = comparison.open({
    script(request) {
      if (request.text === "Sum up.") return say(summaries.shift());
      return request.text.endsWith("\nc") ? calling("pay")(request) : say("ok");
    },
    turn: () =>
      world.run(agentWith(world, { pay: acting(world, "pay", { needsApproval: true }) }), {
        summary: { afterTurns: 2, keepTurns: 1, prompt: "Sum up." },
      }),
  });
  const context = [{ role: "system", parts: [{ type: "text", text: "Given." }] }];
  const outcomes = [];
  for (const text of "abcdef") {
    const options = { conversation: world.name, answers: () => true, ...(text === "a" && { context }) };
    outcomes.push(await comparison.server.run("agent", text, options));
  }
  const noted = (summary, text) => `[A summary of the conversation before this message: ${summary}]\n\n${text}`;
  const asked = world.requests.map(textsOf);
  const older = ["Given.", noted("first", "c"), "tool-call", "tool-result", outcomes[2].text, "d", "ok"];
  assert.deepEqual(asked.slice(2), [
    ["Given.", "a", "ok", "b", "ok", "Sum up."],
    older.slice(0, 2),
    older.slice(0, 4),
    older.slice(0, 6),
    // An empty summary replaces nothing.
    [...older, "Sum up."],
    [...older, "e"],
    [...older, "e", "ok", "Sum up."],
    ["Given.", noted("second", "f")],
  ]);
  assert.deepEqual([outcomes[5].text, (await outcomes[5].task.usage()).own.requests], ["ok", "2"]);
});

test("a summary can have a model of its own, and is refused without a memory, with wrong numbers, or past a hook", async () => {
  const own = await oneTurn({
    turns: ["one", "two"],
    turn: (world) => world.run(plainly(world), { summary: { afterTurns: 1, model: world.modelNamed("small") } }),
  });
  assert.deepEqual(
    own.requests.map(({ modelId }) => modelId),
    ["scripted", "small", "scripted"],
  );
  for (const [options, message] of [
    [{ summary: true, memory: null }, /requires the `memory` option/],
    [{ aprover: "owner" }, /Did you mean "approver"/],
    [{ summary: { keepTurns: 13 } }, /keepTurns <= afterTurns/],
    [{ summary: true, prepareStep: () => ({}) }, /which model should write summaries/],
  ])
    assert.match((await oneTurn({ turn: (world) => world.run(plainly(world), options) })).failure.message, message);
});

test("a message that was refused is not joined with the next", async () => {
  const world = await comparison.onMuster({
    turns: ["secret", "two", "three"],
    script: (request) => (request.text.includes("secret") ? Promise.reject(new RangeError("no")) : echo(request)),
    agent: plainly,
  });
  assert.deepEqual(world.results, [{ failed: "RangeError" }, "two", "three"]);
  assert.deepEqual(rolesAndTexts(world.requests[1]), ["user: secret", "assistant: [No answer]", "user: two"]);
});

test("a conversation's system message reaches the model in each turn, after the agent's own", async () => {
  const context = [{ role: "system", parts: [{ type: "text", text: "Given." }] }];
  const settings = ({ model }) => ({ model, instructions: "Own." });
  for (const agent of [settings, (world) => new ToolLoopAgent(settings(world))]) {
    const world = comparison.open({ script: echo, agent });
    await comparison.server.run("agent", "one", { conversation: world.name, context });
    await comparison.server.run("agent", "two", { conversation: world.name });
    const systems = world.requests.map(({ prompt }) => prompt.filter(({ role }) => role === "system"));
    assert.deepEqual(
      systems.map((messages) => messages.map(({ content }) => content).join(" ")),
      ["Own. Given.", "Own. Given."],
    );
  }
});

test("a replay skips a tool's callbacks, and tells the model of its error in the same words", async () => {
  const error = Object.assign(new Error("no"), { toString: () => "in its own words" });
  const world = await oneTurn({
    script: (request) => (request.results.length === 1 ? call("pay", { what: "it" }) : calling("look")(request)),
    agent: (world) =>
      agentWith(world, {
        look: acting(world, "look", {
          onInputStart: () => world.effect("start"),
          onInputAvailable: () => world.effect("available"),
          execute: () => Promise.reject(error),
        }),
        pay: acting(world, "pay", { needsApproval: true }),
      }),
  });
  assert.deepEqual(world.effects, [["start"], ["available"], ["pay", "it"]]);
  assert.deepEqual(world.results, ['["in its own words","pay it"]']);
});

test("a call of another turn does not repeat a kept call's id", async () => {
  const world = await comparison.onMuster({
    turns: ["other", "kept", "other", "last"],
    script: echo,
    turn: (world, text, task) =>
      text === "other"
        ? task.part({ type: "tool_call", id: "c1", name: "look", arguments: "{}" })
        : world.run(plainly(world)),
  });
  const ids = world.requests
    .at(-1)
    .prompt.flatMap(({ content }) => content.flatMap(({ toolCallId }) => toolCallId ?? []));
  assert.deepEqual(ids, ["c1", "c1", "call00000", "call00000"]);
});

test("a call that the token limit has cut short does not run, and the conversation goes on", async () => {
  const world = await comparison.onMuster({
    turns: ["cut", "next"],
    script: (request) =>
      request.text === "cut" ? [...call("pay", { what: "it" }), ...finish("length")] : echo(request),
    agent: (world) => agentWith(world, { pay: acting(world, "pay") }),
  });
  assert.deepEqual(world.results, ["", "next"]);
  assert.deepEqual(world.effects, []);
  assert.deepEqual(world.partsOf(0, "raw")[0].event, { type: "finish", finishReason: "length" });
});

test("without a memory, or within a step, the agent reads the conversation as it was shown", async () => {
  const ways = [
    (world) => world.run(plainly(world), { memory: null }),
    (world, task) => task.step("outer", () => world.run(plainly(world))),
  ];
  for (const way of ways) {
    const turn = (world, _, task) => way(world, task).then(() => task.write("!"));
    const world = await comparison.onMuster({ turns: ["one", "two"], script: echo, turn });
    assert.deepEqual(rolesAndTexts(world.requests[1]), ["user: one", "assistant: one!", "user: two"]);
  }
});

test("what cannot be honoured is refused by name, before any request", async () => {
  class OwnAgent extends ToolLoopAgent {
    stream() {}
  }
  const cases = {
    experimental_transform: ({ model }) => ({ model, experimental_transform: smoothStream() }),
    experimental_steering: ({ model }) => ({ model, experimental_steering: {} }),
    experimental_toolCallers: (world) => agentWith(world, {}, { experimental_toolCallers: {} }),
    streamRetries: ({ model }) => ({ model, streamRetries: 1 }),
    "timeout.chunkMs": (world) => agentWith(world, {}, { timeout: { chunkMs: 1 } }),
    "timeout.firstChunkMs": ({ model }) => ({ model, timeout: { firstChunkMs: 1 } }),
    "include.requestBody": ({ model }) => ({ model, include: { requestBody: true } }),
    "stream()": ({ model }) => new OwnAgent({ model }),
  };
  for (const [name, agent] of Object.entries(cases)) {
    const { failure, requests } = await oneTurn({ agent });
    assert.equal(failure.code, "Fatal");
    assert.ok(failure.message.includes(name), failure.message);
    assert.deepEqual(requests, []);
  }
});

test("a tool with toModelOutput may return a bigint", async () => {
  const toModelOutput = ({ output }) => ({ type: "text", value: `${output.count} rows` });
  const agent = (world) =>
    agentWith(world, { count: acting(world, "count", { execute: () => ({ count: 2n ** 64n }), toModelOutput }) });
  const world = await oneTurn({ script: calling("count"), agent });
  assert.equal(world.failure, undefined);
  assert.equal(world.requests.at(-1).prompt.at(-1).content[0].output.value, "18446744073709551616 rows");
});

/** Runs Node in a folder with the files of `source`, where the library is installed beside the AI SDK in `ai`. */
async function nodeIn(t, source, args, ai = "sdk/typescript/node_modules/ai") {
  const folder = await mkdtemp(path.join(tmpdir(), "muster-ai-sdk-"));
  t.after(() => rm(folder, { recursive: true }));
  await cp(inRepository(source), folder, { recursive: true, filter: (file) => !file.endsWith("node_modules") });
  await mkdir(path.join(folder, "node_modules"));
  const packages = { "muster-agents": "sdk/typescript", ai, zod: "sdk/typescript/node_modules/zod" };
  for (const [name, target] of Object.entries(packages))
    await symlink(inRepository(target), path.join(folder, "node_modules", name));
  const { NODE_TEST_CONTEXT, ...env } = process.env;
  const ended = promisify(execFile)(process.execPath, args, { cwd: folder, env });
  return (await ended.catch((error) => assert.fail(error.stdout + error.stderr))).stdout;
}

test("version 6 is refused by name", async (t) => {
  const code = `
    import { registerHooks } from "node:module";
    registerHooks({ resolve: (name, context, next) => next(name, name === "ai" ? { parentURL: import.meta.url } : context) });
    await (await import("muster-agents/ai-sdk")).run({}, {}).catch((error) => console.log(error.message));`;
  const printed = await nodeIn(
    t,
    "tests/frameworks/lib/types",
    ["--input-type=module", "-e", code],
    "tests/protocol-endpoints/node_modules/ai-6",
  );
  assert.match(printed, /needs version 7 of the package 'ai'/);
});

test("the result, the options and the callbacks have their types", (t) =>
  nodeIn(t, "tests/frameworks/lib/types", [inRepository("sdk/typescript/node_modules/typescript/bin/tsc")]));

for (const [example, file] of Object.entries({ planner: "planner.test.mjs", "use-chat": "worker.test.ts" }))
  test(`the test of examples/${example} passes`, async (t) =>
    assert.match(await nodeIn(t, `examples/${example}`, ["--test-reporter=tap", file]), /^# pass [1-9]/m));
