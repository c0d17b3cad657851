// The AI SDK's documented kinds of tools and approvals, as patterns for comparison.mjs.

import assert from "node:assert/strict";
import { createMCPClient } from "../../protocol-endpoints/node_modules/@ai-sdk/mcp/dist/index.js";
import { InMemoryTransport } from "../../protocol-endpoints/node_modules/@modelcontextprotocol/sdk/dist/esm/inMemory.js";
import { McpServer } from "../../protocol-endpoints/node_modules/@modelcontextprotocol/sdk/dist/esm/server/mcp.js";
import { call, dynamicTool, newId, say, tool, ToolLoopAgent, toolSearch, z } from "./ai-sdk.mjs";

const PNG = Buffer.from("an image, as far as these tests can tell").toString("base64");
const inputSchema = z.object({ what: z.string() });

/** A tool that notes its effect. */
export const acting = (world, name, fields) =>
  tool({ inputSchema, execute: ({ what }) => (world.effect(name, what), `${name} ${what}`), ...fields });

export const agentWith = (world, tools, settings) => new ToolLoopAgent({ model: world.model, tools, ...settings });

/** Calls the tools at once, and then says their results. */
export const calling =
  (...names) =>
  ({ text, results }) =>
    results.length > 0
      ? say(results.map(({ type, value }) => value ?? type))
      : names.flatMap((name) => call(name, { what: text }));

const outputsOf = (world, turn) =>
  world.partsOf(turn, "tool_result").map(({ output, error, denied }) => output ?? error ?? { denied });
const exceptTwo = ({ prompt }) => !prompt.includes("two");

export const TOOL_PATTERNS = {
  "a tool": {
    script: calling("look"),
    agent: (world) => agentWith(world, { look: acting(world, "look") }),
    async check(world) {
      assert.deepEqual(world.results, ['["look one"]', '["look two"]', '["look three"]']);
      const [made, result, text] = world.outcomes[0].parts;
      assert.partialDeepStrictEqual(made, { type: "tool_call", name: "look", arguments: '{"what":"one"}', done: true });
      assert.partialDeepStrictEqual(result, { type: "tool_result", call: made.id, output: "look one" });
      assert.partialDeepStrictEqual(text, { type: "text", text: '["look one"]' });
      const steps = await world.outcomes[0].task.steps();
      assert.deepEqual(
        steps.map(({ name }) => name),
        ["agent", "model", "look", "model"],
      );
    },
  },

  "parallel tools, one of which throws": {
    script: calling("look", "fail", "look"),
    agent: (world) =>
      agentWith(world, {
        look: acting(world, "look"),
        fail: tool({ inputSchema, execute: () => Promise.reject(new RangeError("too far")) }),
      }),
    isParallel: true,
    repeatsMax: 2,
    check(world) {
      assert.equal(world.results[0], '["look one","RangeError: too far","look one"]');
      assert.deepEqual(outputsOf(world, 0).sort(), ["RangeError: too far", "look one", "look one"]);
    },
  },

  "needsApproval, granted and denied": {
    script: calling("pay", "look"),
    agent: (world) =>
      agentWith(world, { pay: acting(world, "pay", { needsApproval: true }), look: acting(world, "look") }),
    answer: exceptTwo,
    check(world) {
      assert.deepEqual(
        world.effects.filter(([name]) => name === "pay"),
        [
          ["pay", "one"],
          ["pay", "three"],
        ],
      );
      assert.partialDeepStrictEqual(world.questions[0], {
        kind: "approval",
        prompt: 'Run pay with {"what":"one"}?',
        call: world.partsOf(0, "tool_call")[0].id,
      });
      assert.deepEqual(outputsOf(world, 1), ["look two", { denied: true }]);
    },
  },

  "two approvals at once, by a function": {
    script: calling("pay", "mail"),
    agent(world) {
      const needsApproval = ({ what }) => (world.effect("decide"), what !== "three");
      const tools = { pay: acting(world, "pay", { needsApproval }), mail: acting(world, "mail", { needsApproval }) };
      // The SDK lists the results of approved calls in the order in which they end.
      return agentWith(world, tools, { toolCallConcurrency: 1 });
    },
    answer: ({ prompt }) => prompt.includes("pay") || prompt.includes("two"),
    isParallel: true,
    check(world) {
      assert.equal(world.questions.length, 4);
      assert.deepEqual(world.results, [
        '["pay one","execution-denied"]',
        '["pay two","mail two"]',
        '["pay three","mail three"]',
      ]);
    },
  },

  "toolApproval that asks, denies and approves": {
    script: calling("pay"),
    agent(world) {
      const statuses = { one: "user-approval", two: { type: "denied", reason: "too much" }, three: "approved" };
      return agentWith(
        world,
        { pay: acting(world, "pay") },
        { toolApproval: ({ toolCall }) => statuses[toolCall.input.what] },
      );
    },
    check(world) {
      assert.equal(world.questions.length, 1);
      assert.deepEqual(
        [0, 1, 2].flatMap((turn) => outputsOf(world, turn)),
        ["pay one", { denied: true }, "pay three"],
      );
    },
  },

  "a tool that the page runs": {
    script: calling("locate"),
    agent: (world) =>
      agentWith(world, { locate: tool({ inputSchema: inputSchema.extend({ unit: z.string().default("km") }) }) }),
    answer: () => ({ city: "Oslo" }),
    check(world) {
      const [made] = world.partsOf(0, "tool_call");
      assert.partialDeepStrictEqual(world.questions[0], { kind: "tool", call: made.id });
      assert.deepEqual(made.extra["ai-sdk"].input, { what: "one", unit: "km" });
      assert.equal(world.results[2], '[{"city":"Oslo"}]');
    },
  },

  "toModelOutput with images": {
    script: ({ text, results }) => (results.length > 0 ? say("I see.") : call("shoot", { what: text })),
    agent(world) {
      const toModelOutput = ({ output }) => ({
        type: "content",
        value: [
          { type: "text", text: `Taken in ${output.at.getUTCFullYear()}.` },
          { type: "file", mediaType: "image/png", data: { type: "data", data: output.bytes } },
          { type: "file", mediaType: "image/png", data: { type: "url", url: new URL("https://images.invalid/a.png") } },
        ],
      });
      const execute = () => ({ at: new Date(0), bytes: new Uint8Array(Buffer.from(PNG, "base64")) });
      return agentWith(world, { shoot: tool({ inputSchema, execute, toModelOutput }) });
    },
    check(world) {
      const { output } = world.requests.at(-1).prompt[2].content[0];
      assert.partialDeepStrictEqual(output.value[1], { type: "file", data: { data: PNG } });
      assert.deepEqual(outputsOf(world, 0), ["Taken in 1970."]);
      assert.deepEqual(
        world.partsOf(0, "file").map(({ url }) => url),
        [`data:image/png;base64,${PNG}`, "https://images.invalid/a.png"],
      );
    },
  },

  "a generator and a dynamic tool, one at a time": {
    script: calling("load", "custom"),
    agent(world) {
      async function* execute({ what }) {
        yield "loading";
        world.effect("load", what);
        yield "loaded";
      }
      const tools = { load: tool({ inputSchema, execute }), custom: dynamicTool(acting(world, "custom")) };
      return agentWith(world, tools, { toolCallConcurrency: 1 });
    },
    check(world) {
      assert.equal(world.results[0], '["loaded","custom one"]');
      assert.partialDeepStrictEqual(world.partsOf(0, "tool_result")[0], {
        output: "loading",
        extra: { "ai-sdk": { preliminary: true } },
      });
      assert.equal(world.partsOf(0, "tool_call")[1].extra["ai-sdk"].dynamic, true);
    },
  },

  "repairToolCall, and calls that stay invalid": {
    script: ({ text, results }) =>
      results.length > 0 ? say(results[0].type) : text === "three" ? call("unknown") : call("look", `{"what": ${text}`),
    agent(world) {
      function repairToolCall({ toolCall }) {
        world.effect("repair", toolCall.input);
        if (toolCall.toolName === "unknown") throw new Error("beyond repair");
        return toolCall.input.includes("one") ? { ...toolCall, input: '{"what":"mended"}' } : null;
      }
      return agentWith(world, { look: acting(world, "look") }, { repairToolCall });
    },
    check(world) {
      assert.deepEqual(world.results, ["text", "error-text", "error-text"]);
      assert.deepEqual(world.partsOf(0, "tool_call")[0].extra["ai-sdk"].input, { what: "mended" });
      assert.match(outputsOf(world, 1)[0], /Invalid input for tool look/);
      assert.match(outputsOf(world, 2)[0], /beyond repair/);
    },
  },

  "MCP tools across an approval": {
    script: calling("snap", "pay"),
    async turn(world) {
      const server = new McpServer({ name: "camera", version: "1" });
      server.registerTool(
        "snap",
        {},
        () => (world.effect("snap"), { content: [{ type: "image", data: PNG, mimeType: "image/png" }] }),
      );
      const [transport, serversEnd] = InMemoryTransport.createLinkedPair();
      await server.connect(serversEnd);
      const client = await createMCPClient({ transport });
      try {
        const tools = { ...(await client.tools()), pay: acting(world, "pay") };
        return await world.run(agentWith(world, tools, { toolApproval: { pay: () => "user-approval" } }));
      } finally {
        await client.close();
      }
    },
    check(world) {
      assert.deepEqual(
        world.effects.map(([name]) => name),
        ["snap", "pay", "snap", "pay", "snap", "pay"],
      );
      assert.equal(world.partsOf(0, "file")[0].url, `data:image/png;base64,${PNG}`);
    },
  },

  "tools that the provider runs, with its own approval": {
    script({ text, results }) {
      if (results.length > 0) return say(`approved: ${results[0].approved}`);
      const made = call("search", { what: text }, { providerExecuted: true });
      const { toolCallId } = made.at(-1);
      if (text === "two") return [...made, { type: "tool-approval-request", approvalId: newId(), toolCallId }];
      const source = { type: "source", sourceType: "url", id: "s1", url: "https://pages.invalid/" };
      return [
        ...made,
        { type: "tool-result", toolCallId, toolName: "search", result: { hits: 1 } },
        source,
        ...say("Found."),
      ];
    },
    agent: (world) =>
      agentWith(world, {
        search: tool({ type: "provider", id: "scripted.search", args: {}, isProviderExecuted: true, inputSchema }),
      }),
    check(world) {
      assert.deepEqual(world.results, ["Found.", "approved: true", "Found."]);
      assert.deepEqual(outputsOf(world, 0), [{ hits: 1 }]);
      assert.deepEqual(world.partsOf(0, "raw")[0].event, {
        type: "source-url",
        sourceId: "s1",
        url: "https://pages.invalid/",
      });
    },
  },

  "a search for tools": {
    script: ({ text, results }) =>
      [call("search", { query: "look" }), call("look", { what: text }), say("Done.")][results.length],
    agent: (world) => agentWith(world, { search: toolSearch(), look: acting(world, "look", { deferLoading: true }) }),
    check(world) {
      assert.deepEqual(
        world.requests.slice(0, 2).map(({ tools }) => tools.length),
        [1, 2],
      );
      assert.deepEqual(outputsOf(world, 0), [{ tools: [{ name: "look" }] }, "look one"]);
    },
  },

  "a sub-agent in a tool, with an approval": {
    script: (request) => calling(request.system ? "pay" : "delegate")(request),
    agent(world) {
      const clerk = agentWith(
        world,
        { pay: acting(world, "pay", { needsApproval: true }) },
        { instructions: "You are a clerk." },
      );
      return agentWith(world, {
        delegate: tool({ inputSchema, execute: ({ what }) => world.run(clerk, { prompt: what }) }),
      });
    },
    answer: exceptTwo,
    check(world) {
      assert.deepEqual(world.effects, [
        ["pay", "one"],
        ["pay", "three"],
      ]);
      assert.equal(world.outcomes[0].text, world.results[0], "only the outer agent's text is shown");
      assert.equal(world.requests.findLast(({ prompt }) => prompt[0].role === "system").prompt.length, 4);
    },
  },

  "a sub-agent that fails": {
    script(request) {
      if (request.system) throw new TypeError("the clerk is away");
      return calling("delegate")(request);
    },
    agent(world) {
      const execute = ({ what }) =>
        world.run({ model: world.model, instructions: "You are a clerk." }, { prompt: what });
      return agentWith(world, { delegate: tool({ inputSchema, execute }) });
    },
    check: (world) => assert.equal(world.results[2], '["TypeError: the clerk is away"]'),
  },
};
