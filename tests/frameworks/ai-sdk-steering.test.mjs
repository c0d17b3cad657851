// Steering messages reach an agent of the AI SDK before its next request.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, test } from "node:test";
import { Fatal, Worker } from "muster-agents";
import { currentTask, run } from "muster-agents/ai-sdk";
import { requirePrice } from "../../sdk/typescript/dist/worker/deals/charges.js";
import { attemptOf } from "../../sdk/typescript/dist/worker/task.js";
import { sized } from "../harness/size.mjs";
import { call, finish, isStepCount, say, scriptedModel, streamText, ToolLoopAgent, z } from "./lib/ai-sdk.mjs";
import { Comparison } from "./lib/comparison.mjs";

const codesOf = (warnings) => warnings.map(({ code }) => code);
const STEERING = "user: Use tabs.\n\nBe brief.";
const CALL = ["assistant: tool-call", "tool: tool-result"];

let comparison;
before(async () => (comparison = await Comparison.start()));
after(() => comparison.server.close());

const promptsOf = ({ requests }) =>
  requests.map(({ prompt }) => prompt.map(({ role, content }) => `${role}: ${content[0].text ?? content[0].type}`));

/** Returns a function that sends these messages, but only once, however often a crash repeats it. */
function sender(...unsent) {
  return async () => {
    for (const text of unsent.splice(0)) await comparison.server.client.task(currentTask().id).send(text);
    return "done";
  };
}

/** The model calls three tools in turn. The user writes during the first, and during the last, which needs approval. */
function steered({ isOn = () => true, ...settings } = {}) {
  const inputSchema = z.object({});
  const tools = {
    look: { inputSchema, execute: sender("Use tabs.", "Be brief.") },
    think: { inputSchema, execute: sender() },
    pay: { inputSchema, execute: sender("Thanks."), needsApproval: true },
  };
  return {
    turns: ["one", "two"],
    script({ prompt }) {
      const name = Object.keys(tools)[prompt.filter(({ role }) => role === "assistant").length];
      return name ? call(name) : say("Done.");
    },
    turn: (world, _, task) =>
      world.run(new ToolLoopAgent({ model: world.model, tools, ...settings }), { steering: isOn(task) }),
  };
}

test("the model, the stream and the memory get each message once, also after a crash", async () => {
  const all = ["user: one", ...CALL, STEERING, ...CALL, ...CALL, "user: Thanks.", "assistant: Done.", "user: two"];
  async function check(crashAt) {
    const world = await comparison.onMuster(steered(), crashAt);
    assert.deepEqual(
      [...new Set(promptsOf(world).map(String))],
      [1, 4, 6, 9, 11].map((length) => String(all.slice(0, length))),
    );
    assert.deepEqual(
      world.partsOf(0, "message").map(({ text }) => text),
      ["Use tabs.", "Be brief.", "Thanks."],
    );
    return world;
  }
  const [{ commits }] = (await check()).counts;
  for (const number of sized(
    [5],
    Array.from({ length: commits }, (_, index) => index + 1),
  ))
    await check(number);
});

test("prepareStep sees a message, and may change it", async () => {
  const redact = (message) => (`${message.content}`.includes("tabs") ? { ...message, content: "Hidden." } : message);
  const world = await comparison.onMuster(
    steered({ prepareStep: ({ messages }) => ({ messages: messages.map(redact) }) }),
  );
  assert.deepEqual(promptsOf(world)[1], ["user: one", ...CALL, "user: Hidden."]);
});

test("a message that arrives during the last request becomes the next turn", async () => {
  const send = sender("Too late.");
  const world = await comparison.onMuster({ ...steered(), turns: ["one"], script: async () => say(await send()) });
  assert.deepEqual(promptsOf(world), [["user: one"], ["user: one", "assistant: done", "user: Too late."]]);
});

test("outside a conversation, a late message causes a warning, as does a missing amount", async () => {
  async function handler(task) {
    const send = sender("Too late.");
    const model = scriptedModel(async () => say(await send()));
    await run(task, { model }, { steering: true });
    if (task.text === "read") for await (const _ of task.messages({ wait: false })) await task.use({ cost: undefined });
  }
  comparison.server.serve(new Worker().task("late", handler));

  for (const [text, expected] of [
    ["ignore", /^message_unread [^;]*$/],
    ["read", /^usage_missing [^;]*'cost'[^;]*$/],
  ]) {
    const { warnings } = await comparison.server.run("late", text);
    assert.match(warnings.map(({ code, message }) => `${code} ${message}`).join(";"), expected);
  }
});

test("a check refuses a message before the model gets it", async () => {
  function check(text) {
    if (text !== "one") throw new Fatal("refused");
    return check;
  }
  const world = await comparison.onMuster({ ...steered({ isOn: (task) => check(task.text) }), turns: ["one"] });
  assert.deepEqual([world.results, world.failure.message], [[{ failed: "Fatal" }], "refused"]);
  assert.deepEqual(promptsOf(world), [["user: one"]]);
});

test("a message that a stopped turn did not read reaches the next turn, unless it would skip a check", async () => {
  for (const [steering, expected, warnings] of [
    [true, "user: Use tabs.\n\ntwo", []],
    [() => {}, "user: two", ["history_shortened"]],
    [false, "user: two", ["history_shortened"]],
  ]) {
    async function execute() {
      const { id, signal } = currentTask();
      await sender("Use tabs.")();
      await comparison.server.client.task(id).cancel();
      if (!signal.aborted) await once(signal, "abort");
    }
    const tools = { look: { inputSchema: z.object({}), execute } };
    const world = await comparison.onMuster({
      turns: ["one", "two"],
      script: ({ prompt }) => (prompt.length === 1 ? call("look") : say("Done.")),
      turn: (world) => world.run(new ToolLoopAgent({ model: world.model, tools }), { steering }),
    });
    assert.equal(promptsOf(world).at(-1).at(-1), expected);
    assert.deepEqual(codesOf(world.outcomes.at(-1).warnings), warnings);
  }
});

test("the message of a turn that was stopped early stays, unless it would skip a check or may have been refused", async () => {
  for (const [steering, turns, expected, warnings] of [
    [false, ["stop", "two"], ["user: stop\n\ntwo"], []],
    [() => {}, ["stop", "two"], ["user: two"], ["history_shortened"]],
    [false, ["stop", "refuse", "two"], ["user: two"], ["history_shortened"]],
    [
      false,
      ["stop", "fail", "refuse", "two"],
      ["user: fail", "assistant: [No answer]", "user: two"],
      ["history_shortened"],
    ],
  ]) {
    async function turn(world, text, { id, signal }) {
      if (text === "two") return world.run({ model: world.model }, { steering });
      if (text === "refuse") throw new Fatal("refused", { clientFault: true });
      if (text === "fail") throw new Fatal("broken");
      await comparison.server.client.task(id).cancel();
      if (!signal.aborted) await once(signal, "abort");
    }
    const world = await comparison.onMuster({ turns, script: () => say("Done."), turn });
    assert.deepEqual(promptsOf(world), [expected]);
    assert.deepEqual(codesOf(world.outcomes.at(-1).warnings), warnings);
  }
});

test("imported messages stay when their turn is stopped early, because a check never sees them", async () => {
  async function turn(world, text, { id, signal }) {
    if (text === "two") return world.run({ model: world.model }, { steering: () => {} });
    await comparison.server.client.task(id).cancel();
    if (!signal.aborted) await once(signal, "abort");
  }
  const world = comparison.open({ script: () => say("Done."), turn });
  const conversation = world.name;
  const context = ["user", "assistant"].map((role) => ({ role, parts: [{ type: "text", text: "Hi." }] }));
  await assert.rejects(comparison.server.run("agent", "stop", { conversation, context }), /cancel/);
  await comparison.server.run("agent", "two", { conversation });
  assert.deepEqual(promptsOf(world), [["user: Hi.", "assistant: Hi.", "user: two"]]);
});

test("a later turn hides a steering message that the handler read and refused after an answer", async () => {
  async function turn(world, text, task) {
    if (text === "two") return world.run({ model: world.model });
    await task.write("Looking.");
    await comparison.server.client.task(task.id).send("Use tabs.");
    for await (const _ of task.messages()) throw new Fatal("refused", { clientFault: true });
  }
  const world = await comparison.onMuster({ turns: ["one", "two"], script: () => say("Done."), turn });
  assert.deepEqual(promptsOf(world), [["user: one", "assistant: Looking.", "user: two"]]);
});

test("stopWhen counts the steps before an approval too, and an approved tool still runs", async () => {
  for (const [limit, needsApproval] of [
    [2, () => true],
    [3, (count) => count === 0],
  ]) {
    let count = 0;
    const pay = {
      inputSchema: z.object({}).loose(),
      needsApproval: () => needsApproval(count),
      execute: () => (count += 1),
    };
    const turn = (world) => world.run({ model: world.model, tools: { pay }, stopWhen: isStepCount(limit) });
    const script = ({ text }) => (text === "one" ? call("pay") : say("Done."));
    const world = await comparison.onMuster({ turns: ["one", "two"], script, turn });
    assert.deepEqual([count, codesOf(world.outcomes[0].warnings)], [limit, []]);
    assert.deepEqual(promptsOf(world).slice(limit), [["user: one", ...Array(limit).fill(CALL).flat(), "user: two"]]);
  }
});

test("a message list that omits content causes a warning", async () => {
  async function handler(task) {
    if (task.text.startsWith("fail")) throw new Fatal("rejected");
    const history = await task.history();
    if (task.text === "convert") history.openai();
    if (task.text.startsWith("call ")) {
      await task.part({ type: "tool_call", id: "a", name: "look", arguments: task.text.slice(5), done: true });
      await task.part({ type: "tool_result", call: "a", output: "seen" });
    }
  }
  comparison.server.serve(new Worker().task("lists", handler));

  for (const [index, [first, second, expected]] of [
    ["fail".repeat(10_000), "convert", ["history_shortened"]],
    ["fail".repeat(10_000), "read", []],
    ["fail", "convert", []],
    ["call [1]", "convert", ["history_shortened"]],
    ["call {}", "convert", []],
  ].entries()) {
    const options = { conversation: `lists-${index}` };
    await comparison.server.run("lists", first, options).catch(() => {});
    const { warnings } = await comparison.server.run("lists", second, options);
    assert.deepEqual(codesOf(warnings), expected, options.conversation);
  }
});

test("a tool's direct model call causes a warning, unless the tool reports usage or calls run()", async () => {
  const prompt = "go";
  const pay = { inputSchema: z.object({}), needsApproval: true, execute: () => "paid" };
  const callingOnce = (name) => scriptedModel(({ results }) => (results.length > 0 ? say("Done.") : call(name)));
  const direct = () => streamText({ model: scriptedModel(() => say("Hi.")), prompt }).text;
  const tools = {
    direct,
    reported: () => direct().then(() => currentTask().use({ tokens: 15, cached_tokens: undefined })),
    nested: () => run(currentTask(), { model: callingOnce("pay"), tools: { pay }, prompt }),
  };
  function handler(task) {
    const work = { inputSchema: z.object({}), execute: tools[task.text] };
    return run(task, { model: callingOnce("work"), tools: { work }, stopWhen: isStepCount(5) });
  }
  comparison.server.serve(new Worker().task("delegating", handler));

  for (const [text, expected, answers] of [
    ["direct", ["usage_missing"], []],
    ["reported", [], []],
    ["nested", [], [true]],
  ]) {
    const { warnings } = await comparison.server.run("delegating", text, { answers });
    assert.deepEqual(codesOf(warnings), expected, text);
  }
});

test("a direct model call in prepareStep causes a warning, and a nested run() does not", async () => {
  const settings = { model: scriptedModel(() => say("Hi.")), prompt: "go" };
  function handler(task) {
    const summarise = () => (task.text === "direct" ? streamText(settings).text : run(task, settings));
    return run(task, new ToolLoopAgent({ model: settings.model, prepareStep: async () => void (await summarise()) }));
  }
  comparison.server.serve(new Worker().task("compacting", handler));

  assert.deepEqual(codesOf((await comparison.server.run("compacting", "direct")).warnings), ["usage_missing"]);
  assert.deepEqual(codesOf((await comparison.server.run("compacting", "nested")).warnings), []);
});

test("a direct model call fails a task whose budget limits tokens or cost, before its next request", async () => {
  let requestCount;
  const direct = () => streamText({ model: scriptedModel(() => say("Hi.")), prompt: "go" }).text;
  async function handler(task) {
    const model = scriptedModel(({ results }) => {
      requestCount += 1;
      if (results.length > 0) return say("Done.");
      return task.text === "parked" ? [...call("work"), ...call("pay")] : call("work");
    });
    async function execute() {
      await direct();
      if (task.text === "reported") await task.use({ tokens: 15 });
    }
    const work = { inputSchema: z.object({}), execute };
    const pay = { inputSchema: z.object({}), needsApproval: true, execute: () => "paid" };
    const prepareStep = async () => void (task.text === "hook" && (await direct()));
    await run(task, { model, tools: { work, pay }, prepareStep, stopWhen: isStepCount(5) });
  }
  comparison.server.serve(new Worker().task("uncounted", handler));

  for (const [text, budget, expected] of [
    ["tool", { tokens: 99 }, ["usage_missing", 1]],
    ["tool", { cost: 1 }, ["usage_missing", 1]],
    ["parked", { tokens: 99 }, ["usage_missing", 1]],
    ["hook", { tokens: 99 }, ["usage_missing", 0]],
    ["tool", { requests: 9 }, ["completed", 2]],
    ["reported", { tokens: 99 }, ["completed", 2]],
    ["reported", { cost: 1 }, ["usage_missing", 1]],
  ]) {
    requestCount = 0;
    const ending = await comparison.server.run("uncounted", text, { budget, answers: () => true }).then(
      () => "completed",
      ({ code }) => code,
    );
    assert.deepEqual([ending, requestCount], expected, text);
  }
});

test("usage that a callback has reported for a direct model call still exempts the task in a replay", async () => {
  const model = scriptedModel(({ results }) => [call("work"), call("pay"), say("Done.")][results.length]);
  const direct = () => streamText({ model: scriptedModel(() => say("Hi.")), prompt: "go" }).text;
  const tools = {
    work: { inputSchema: z.object({}), execute: direct },
    pay: { inputSchema: z.object({}), needsApproval: true, execute: () => "paid" },
  };
  async function handler(task) {
    async function onToolExecutionEnd({ toolCall }) {
      if (toolCall.toolName === "work") await task.use({ tokens: 15 });
    }
    await run(task, { model, tools, onToolExecutionEnd, stopWhen: isStepCount(5) });
    return task.attempt;
  }
  comparison.server.serve(new Worker().task("reporting", handler));

  const { result } = await comparison.server.run("reporting", "go", { budget: { tokens: 999 }, answers: [true] });
  assert.equal(result, 2);
});

test("usage that a step has reported before the first run still exempts the task in a replay", async () => {
  const model = scriptedModel(({ results }) => [call("work"), say("Done.")][results.length]);
  const tools = { work: { inputSchema: z.object({}), execute: () => "done" } };
  async function handler(task) {
    await task.step("report", () => task.use({ [task.text]: 1 }));
    await task.approve("Go on?");
    await run(task, { model, tools, stopWhen: isStepCount(5) });
    return task.attempt;
  }
  comparison.server.serve(new Worker().task("reporting-first", handler));

  const send = (meter) => comparison.server.run("reporting-first", meter, { budget: { cost: 9 }, answers: [true] });
  assert.equal((await send("cost")).result, 2);
  await assert.rejects(send("tokens"), { code: "usage_missing" });
});

test("a renamed agent reports its unused memory in the task's log, once", async () => {
  const { server } = comparison;
  const model = scriptedModel(() => say("Hi."));
  const worker = new Worker()
    .task("renamed", (task) => run(task, new ToolLoopAgent({ id: task.text, model })))
    .task("prompted", (task) => run(task, { model, prompt: "go" }, { memory: `ai-sdk:${task.text}` }));
  server.serve(worker);

  async function logOfTurn(name, id) {
    const { task } = await server.run(name, id, { conversation: name });
    const headers = { authorization: `Bearer ${server.env.MUSTER_KEY}` };
    const { data } = await (await fetch(`${server.url}/api/v1/tasks/${task.id}/logs`, { headers })).json();
    return data.map(({ message }) => message).join("\n");
  }

  for (const name of ["renamed", "prompted"]) {
    assert.equal(await logOfTurn(name, "old"), "");
    assert.match(await logOfTurn(name, "new"), /^No earlier turn has saved the memory 'ai-sdk:new'.* is unused\..*$/);
    assert.equal(await logOfTurn(name, "new"), "");
  }
});

test("usage that a budget limits must be reported, or the task fails before its next request", async () => {
  let requestCount;
  const silence = { ...finish("tool-calls")[0], usage: { inputTokens: {}, outputTokens: {} } };
  async function handler(task) {
    const model = scriptedModel(({ results }) => {
      requestCount += 1;
      if (results.length > 0) return say("Done.");
      return task.text === "unpriced" ? call("look") : ReadableStream.from([...call("look"), silence]);
    });
    const look = { inputSchema: z.object({}), needsApproval: task.text === "parked", execute: () => "looked" };
    if (task.text === "reported") await task.use({ tokens: 1 });
    await run(task, { model, tools: { look }, stopWhen: isStepCount(5) }, { cost: () => undefined });
  }
  comparison.server.serve(new Worker().task("metered", handler));

  for (const [text, budget, expected] of [
    ["silent", { tokens: 99 }, ["usage_missing", 1]],
    ["parked", { tokens: 99 }, ["usage_missing", 1]],
    ["unpriced", { cost: 1 }, ["usage_missing", 1]],
    ["unpriced", { tokens: 99 }, ["completed", 2]],
    ["silent", { requests: 9 }, ["completed", 2]],
    ["reported", { tokens: 99 }, ["completed", 2]],
    ["silent", undefined, ["completed", 2]],
  ]) {
    requestCount = 0;
    const ending = await comparison.server.run("metered", text, { budget, answers: () => true }).then(
      () => "completed",
      ({ code }) => code,
    );
    assert.deepEqual([ending, requestCount], expected, text);
  }
});

test("a budget for the cost fails a task that has no cost function, and other budgets do not", async (t) => {
  const { server } = comparison;
  const model = scriptedModel(({ results }) => (results.length > 0 ? say("Done.") : call("look")));
  const tools = { look: { inputSchema: z.object({}), execute: () => "looked" } };
  server.serve(new Worker().task("free", (task) => run(task, { model, tools, stopWhen: isStepCount(5) })));
  const failure = { code: "usage_missing", message: /`cost` option/ };
  await assert.rejects(server.run("free", "go", { budget: { cost: 1 } }), failure);

  const match = { capability: "free", org: "a" };
  await server.client.rule("capped", { match, use: { cost: 1 }, every: "day", then: "fail" });
  t.after(() => server.client.deleteRule("capped"));
  await assert.rejects(server.run("free", "go", { tags: { org: "a" } }), failure);
  const { warnings } = await server.run("free", "go", { tags: { org: "b" }, budget: { tokens: 99 } });
  assert.deepEqual(warnings, []);
});

test("only a report of the missing kind exempts a task, also in a replay", async () => {
  const silence = { ...finish("tool-calls")[0], usage: { inputTokens: {}, outputTokens: {} } };
  async function handler(task) {
    const [usage, meter, way] = task.text.split(" ");
    const model = scriptedModel(({ results }) => {
      if (results.length > 0) return say("Done.");
      const calls = way === "replayed" ? [...call("look"), ...call("pay")] : call("look");
      return usage === "silent" ? ReadableStream.from([...calls, silence]) : calls;
    });
    const look = { inputSchema: z.object({}), execute: () => task.use({ [meter]: 1 }) };
    const pay = { inputSchema: z.object({}), needsApproval: true, execute: () => "paid" };
    await run(task, { model, tools: { look, pay }, stopWhen: isStepCount(5) });
    return task.attempt;
  }
  comparison.server.serve(new Worker().task("kinds", handler));

  for (const [text, budget, isExempt] of [
    ["silent searches", { tokens: 99 }, false],
    ["silent cost", { tokens: 99 }, false],
    ["silent tokens", { tokens: 99 }, true],
    ["unpriced tokens", { cost: 9 }, false],
    ["unpriced cost", { cost: 9 }, true],
  ]) {
    for (const [way, attempt] of Object.entries({ directly: 1, replayed: 2 })) {
      const ending = await comparison.server.run("kinds", `${text} ${way}`, { budget, answers: () => true }).then(
        ({ result }) => result,
        ({ code }) => code,
      );
      assert.equal(ending, isExempt ? attempt : "usage_missing", `${text} ${way}`);
    }
  }
});

test("a model is asked for its usage, which is estimated if the response breaks off", async () => {
  const model = scriptedModel(() => ReadableStream.from(say("word ".repeat(8))));
  model.config = { includeUsage: undefined };
  comparison.server.serve(new Worker().task("broken", (task) => run(task, { model, maxRetries: 0 })));

  const task = await comparison.server.client.submit("broken", "word ".repeat(80));
  await assert.rejects(task.result());
  const { input_tokens, output_tokens } = (await task.usage()).own;
  assert.deepEqual([Math.round(input_tokens / 10), output_tokens, model.config.includeUsage], [10, "10", true]);
});

test("the timeout continues after an approval", async () => {
  const pay = { inputSchema: z.object({}), needsApproval: true, execute: () => "paid" };
  const model = scriptedModel(({ results }) => (results.length === 0 ? call("pay") : say("Done.")));
  function handler(task) {
    // The recorded time is changed, so that no real timeout can expire on a busy machine.
    const request = attemptOf(task)
      .replay.records.inside("")
      .find(({ name }) => name === "model");
    if (request) request.ended_ms = request.started_ms + 700_000;
    return run(task, { model, tools: { pay }, timeout: Number(task.text) });
  }
  comparison.server.serve(new Worker().task("timed", handler));

  await assert.rejects(comparison.server.run("timed", "600000", { answers: [true] }), /timeout/);
  assert.equal((await comparison.server.run("timed", "1000000", { answers: [true] })).result, "Done.");
});

test("a later turn hides only the message that the application refused with clientFault", async () => {
  const lateSleep = "a sleep of 1 ms would end after the deadline that the task's caller has set";
  const errors = {
    explained: new Fatal("no", { userMessage: "No." }),
    overslept: new Fatal(lateSleep, { clientFault: true }),
    blamed: new Fatal("no", { clientFault: true }),
  };
  function turn(world, text, task) {
    if (errors[text]) throw errors[text];
    if (text === "unpaid") requirePrice(attemptOf(task), 1n);
    return world.run({ model: world.model });
  }

  const turns = ["explained", "overslept", "unpaid", "blamed", "hello"];
  const world = await comparison.onMuster({ turns, script: () => say("Hi."), turn });
  assert.deepEqual(world.results.slice(0, -1), Array(4).fill({ failed: "Fatal" }));

  const sent = promptsOf(world).at(-1).join();
  const hidden = turns.filter((text) => !sent.includes(text));
  assert.deepEqual(hidden, ["blamed"]);
  assert.deepEqual(codesOf(world.outcomes[0].warnings), []);
});
