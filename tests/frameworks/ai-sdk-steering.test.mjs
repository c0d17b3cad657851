// Steering messages reach an agent of the AI SDK before its next request.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { Fatal, Worker } from "muster-agents";
import { currentTask, run } from "muster-agents/ai-sdk";
import { requirePrice } from "../../sdk/typescript/dist/worker/deals/charges.js";
import { attemptOf } from "../../sdk/typescript/dist/worker/task.js";
import { sized } from "../harness/size.mjs";
import { call, isStepCount, say, scriptedModel, streamText, ToolLoopAgent, z } from "./lib/ai-sdk.mjs";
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

test("a deploy that switches steering on gives no message to a recorded request", async () => {
  const world = await comparison.onMuster({ ...steered({ isOn: (task) => task.attempt > 1 }), turns: ["one"] });
  assert.deepEqual(promptsOf(world).at(-1), ["user: one", ...CALL, ...CALL, ...CALL, `${STEERING}\n\nThanks.`]);
});

test("a message that arrives during the last request becomes the next turn", async () => {
  const send = sender("Too late.");
  const world = await comparison.onMuster({ ...steered(), turns: ["one"], script: async () => say(await send()) });
  assert.deepEqual(promptsOf(world), [["user: one"], ["user: one", "assistant: done", "user: Too late."]]);
});

test("outside a conversation, a late message causes a warning, as do a missing amount and a broken response", async () => {
  async function handler(task) {
    const send = sender("Too late.");
    const broken = ReadableStream.from(say("So"));
    const model = scriptedModel(async () => (task.text === "break" ? broken : say(await send())));
    await run(task, { model, maxRetries: 0 }, { steering: true }).catch(() => {});
    if (task.text === "read") for await (const _ of task.messages({ wait: false })) await task.use({ cost: undefined });
  }
  comparison.server.serve(new Worker().task("late", handler));

  for (const [text, expected] of [
    ["ignore", /^message_unread [^;]*$/],
    ["read", /^usage_missing [^;]*'cost'[^;]*$/],
    ["break", /^usage_missing [^;]*was interrupted/],
  ]) {
    const { warnings } = await comparison.server.run("late", text);
    assert.match(warnings.map(({ code, message }) => `${code} ${message}`).join(";"), expected);
  }
});

test("an agent that passes its stopWhen because of approvals causes a warning", async () => {
  const pay = { inputSchema: z.object({}), needsApproval: true, execute: () => "paid" };
  const model = scriptedModel(({ results }) => (results.length < 2 ? call("pay") : say("Done.")));
  const handler = (task) => run(task, { model, tools: { pay }, stopWhen: isStepCount(Number(task.text)) });
  comparison.server.serve(new Worker().task("limited", handler));

  for (const [limit, expected] of [
    ["2", ["limit_restarted"]],
    ["3", []],
  ]) {
    const { warnings } = await comparison.server.run("limited", limit, { answers: [true, true] });
    assert.deepEqual(codesOf(warnings), expected);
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

test("an unknown cost causes a warning only under a budget", async () => {
  const handler = (task) => run(task, { model: scriptedModel(() => say("Hi.")) }, { cost: () => undefined });
  comparison.server.serve(new Worker().task("unpriced", handler));

  const warningsWith = async (options) => (await comparison.server.run("unpriced", "go", options)).warnings;
  // The server adds a warning of its own, because the task reports no cost at all.
  assert.match(JSON.stringify(await warningsWith({ budget: { cost: 1 } })), /`cost` function returned nothing/);
  assert.deepEqual(await warningsWith({}), []);
});

test("an agent that passes its timeout because of an approval causes a warning", async () => {
  // The recorded times are changed, so that no real timeout can expire on a busy machine.
  const pay = { inputSchema: z.object({}), needsApproval: true, execute: () => "paid" };
  const model = scriptedModel(({ results }) => (results.length === 0 ? call("pay") : say("Done.")));
  function handler(task) {
    function onStepEnd() {
      const { records } = attemptOf(task).replay;
      const requests = records.inside("").filter(({ name }) => name === "model");
      for (const [index, request] of requests.entries()) {
        Object.assign(request, { started_ms: 1 + index * 1e6, ended_ms: index * 1e6 + 400_000 });
      }
    }
    return run(task, { model, tools: { pay }, timeout: Number(task.text), onStepEnd });
  }
  comparison.server.serve(new Worker().task("timed", handler));

  for (const [timeout, expected] of [
    ["600000", ["limit_restarted"]],
    ["1000000", []],
  ]) {
    const { warnings } = await comparison.server.run("timed", timeout, { answers: [true] });
    assert.deepEqual(codesOf(warnings), expected);
  }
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
