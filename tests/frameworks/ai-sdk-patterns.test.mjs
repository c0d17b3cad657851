// An agent of the AI SDK does on Muster what it does without, also after a crash, and what it stores grows in proportion.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { sized } from "../harness/size.mjs";
import { AGENT_PATTERNS } from "./lib/agent-patterns.mjs";
import { call, isStepCount, say } from "./lib/ai-sdk.mjs";
import { Comparison } from "./lib/comparison.mjs";
import { acting, agentWith, TOOL_PATTERNS } from "./lib/tool-patterns.mjs";

let comparison;
before(async () => (comparison = await Comparison.start()));
after(() => comparison.server.close());

for (const [name, pattern] of Object.entries({ ...TOOL_PATTERNS, ...AGENT_PATTERNS }))
  test(name, () => comparison.compare(name, pattern));

async function assertLinear(t, count, patternOf) {
  const [few, many] = [
    await comparison.storedBytes(patternOf(count)),
    await comparison.storedBytes(patternOf(10 * count)),
  ];
  t.diagnostic(`${few} bytes for ${count}, ${many} for ${10 * count}`);
  assert.ok(few > 0 && many <= 13 * few, `${few} bytes became ${many}`);
}

test("growth: ten times the tool calls store about ten times the bytes", (t) =>
  assertLinear(t, sized(2, 20), (count) => ({
    script: ({ results }) => (results.length < count ? call("look", { what: "x".repeat(200) }) : say("Done.")),
    agent: (world) => agentWith(world, { look: acting(world, "look") }, { stopWhen: isStepCount(count + 1) }),
    turns: ["go"],
  })));

test("growth: ten times the turns store about ten times the bytes", (t) =>
  assertLinear(t, sized(2, 100), (count) => ({
    script: ({ text }) => say(text.repeat(5)),
    agent: ({ model }) => ({ model, prepareStep: ({ messages }) => ({ messages: messages.slice(-5) }) }),
    turns: Array.from({ length: count }, (_, number) => `Message ${number}. `),
  })));
