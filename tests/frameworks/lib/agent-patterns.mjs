// The AI SDK's documented ways to steer an agent and to combine several, as patterns for comparison.mjs.

import assert from "node:assert/strict";
import { APICallError, call, hasToolCall, isStepCount, Output, say, wrapLanguageModel, z } from "./ai-sdk.mjs";
import { acting, agentWith, calling } from "./tool-patterns.mjs";

const echo = ({ system, text }) => say(`${system}${text}`);
const textsOf = (world) => world.outcomes.map(({ text }) => text);

export const providerError = (statusCode) =>
  new APICallError({
    message: `status ${statusCode}`,
    url: "",
    statusCode,
    responseHeaders: { "retry-after-ms": "1" },
  });

export const AGENT_PATTERNS = {
  "streamText with signed reasoning and a file": {
    script: (request) => [
      { type: "reasoning-start", id: "r" },
      { type: "reasoning-delta", id: "r", delta: "Hm." },
      { type: "reasoning-delta", id: "r", delta: "", providerMetadata: { anthropic: { signature: "signed" } } },
      { type: "reasoning-end", id: "r" },
      { type: "file", mediaType: "image/png", data: { type: "data", data: new Uint8Array([1, 2, 3]) } },
      ...echo(request),
    ],
    agent: ({ model }) => ({ model, instructions: "Said: ", temperature: 0.3 }),
    check(world) {
      const signed = { anthropic: { signature: "signed" } };
      assert.deepEqual(textsOf(world), ["Said: one", "Said: two", "Said: three"]);
      assert.deepEqual(world.requests[2].prompt[2].content[0], {
        type: "reasoning",
        text: "Hm.",
        providerOptions: signed,
      });
      assert.partialDeepStrictEqual(world.partsOf(0, "reasoning"), [
        { text: "Hm.", extra: { "ai-sdk": { providerMetadata: signed } } },
      ]);
      assert.equal(world.partsOf(0, "file")[0].url, "data:image/png;base64,AQID");
    },
  },

  "structured output after a tool, and one that does not fit": {
    script: ({ text, results }) =>
      results.length > 0 ? say({ count: text === "three" ? "many" : 1 }) : call("look", { what: text }),
    agent: (world) =>
      agentWith(
        world,
        { look: acting(world, "look") },
        { output: Output.object({ schema: z.object({ count: z.number() }) }) },
      ),
    check: (world) =>
      assert.deepEqual(world.results, [{ count: 1 }, { count: 1 }, { failed: "AI_NoObjectGeneratedError" }]),
  },

  "stopWhen, by a count and by a call": {
    script: ({ text, results }) => call(text === "two" && results.length === 1 ? "done" : "look", { what: text }),
    agent: (world) => ({
      model: world.model,
      tools: { look: acting(world, "look"), done: acting(world, "done") },
      stopWhen: [isStepCount(3), hasToolCall("done")],
    }),
    check: (world) =>
      assert.deepEqual(world.effects.map(([name]) => name).join(), "look,look,look,look,done,look,look,look"),
  },

  "prepareStep with another model, activeTools and fewer messages": {
    script: calling("look"),
    agent(world) {
      globalThis.AI_SDK_DEFAULT_PROVIDER = { languageModel: (id) => world.modelNamed(id) };
      const prepareStep = ({ stepNumber, messages }) =>
        stepNumber === 0
          ? { activeTools: ["look"], toolChoice: "required" }
          : { model: "maker/large", messages: messages.slice(-3) };
      return agentWith(
        world,
        { look: acting(world, "look"), pay: acting(world, "pay") },
        { model: "maker/small", prepareStep },
      );
    },
    check(world) {
      const seen = world.requests
        .slice(-2)
        .map(({ modelId, tools, prompt }) => ({ modelId, tools: tools.length, messages: prompt.length }));
      assert.deepEqual(seen, [
        { modelId: "maker/small", tools: 1, messages: 9 },
        { modelId: "maker/large", tools: 2, messages: 3 },
      ]);
    },
  },

  "call options, prepareCall and contexts": {
    script: calling("look"),
    turn(world, text) {
      const look = acting(world, "look", {
        contextSchema: z.object({ user: z.string() }),
        execute: (_, { context }) => context.user,
      });
      const prepareCall = ({ options, ...settings }) => ({
        ...settings,
        tools: { look },
        toolsContext: { look: options },
      });
      const agent = agentWith(world, {}, { callOptionsSchema: z.object({ user: z.string() }), prepareCall });
      return world.run(agent, { options: { user: `user ${text}` } });
    },
    async check(world) {
      assert.equal(world.results[1], '["user two"]');
      assert.ok((await world.outcomes[1].task.steps()).some(({ name }) => name === "look"));
    },
  },

  "middleware that redacts and one that refuses": {
    script: ({ text }) => say(`secret${text.padEnd(6, ".")}`),
    agent(world) {
      const redact = (chunk, stream) => stream.enqueue(chunk.delta === "secret" ? { ...chunk, delta: "***" } : chunk);
      async function wrapStream({ doStream, params }) {
        if (JSON.stringify(params.prompt).includes("three"))
          throw (world.effect("refuse"), new RangeError("not allowed"));
        return { stream: (await doStream()).stream.pipeThrough(new TransformStream({ transform: redact })) };
      }
      return { model: wrapLanguageModel({ model: world.model, middleware: { wrapStream } }) };
    },
    check(world) {
      assert.deepEqual(textsOf(world), ["***one...", "***two..."]);
      assert.deepEqual(world.results[2], { failed: "RangeError" });
    },
  },

  "callbacks across an approval": {
    script: calling("pay"),
    turn(world) {
      const callbacks = {
        onStepFinish: ({ usage, response }) => world.effect("step", usage.totalTokens, response.timestamp.getTime()),
        onToolExecutionEnd: ({ toolOutput }) => world.effect("tool", toolOutput.output),
      };
      const agent = agentWith(world, { pay: acting(world, "pay", { needsApproval: true }) }, callbacks);
      return world.run(agent, { onEnd: ({ text }) => world.effect("end", text) });
    },
    check: (world) =>
      assert.equal(
        world.effects
          .slice(0, 6)
          .map(([name]) => name)
          .join(),
        "step,end,pay,tool,step,end",
      ),
  },

  "a provider that is busy, and then refuses": {
    script(request, world) {
      if (request.text === "three") throw providerError(400);
      if (world.requests.length === 1) throw providerError(429);
      return echo(request);
    },
    agent: ({ model }) => ({ model }),
    check(world) {
      assert.deepEqual(world.results, ["one", "two", { failed: "AI_APICallError" }]);
      assert.equal(world.requests.length, 4);
    },
  },

  "a router's private call": {
    script: (request) =>
      request.responseFormat ? say({ result: request.text === "two" ? "sales" : "support" }) : echo(request),
    async turn(world, text) {
      const output = Output.choice({ options: ["sales", "support"] });
      const desk = await world.run({ model: world.model, output }, { prompt: text, quiet: true });
      return world.run({ model: world.model, instructions: `${desk}: ` });
    },
    check(world) {
      assert.deepEqual(textsOf(world), ["support: one", "sales: two", "support: three"]);
      assert.doesNotMatch(JSON.stringify(world.requests.at(-1)), /result/);
    },
  },

  "agents in parallel, each with its own memory": {
    script: (request) =>
      request.results.length > 0 ? echo(request) : call("pay", { what: request.system + request.text }),
    turn(world) {
      const tools = { pay: acting(world, "pay", { needsApproval: true }) };
      return Promise.all(["a", "b"].map((id) => world.run(agentWith(world, tools, { id, instructions: id }))));
    },
    isParallel: true,
    repeatsMax: 2,
    check(world) {
      assert.deepEqual(world.results[2], ["athree", "bthree"]);
      assert.equal(world.effects.length, 6);
    },
  },
};
