// The adapter remembers that the inspector has failed, so this test needs a process of its own.

import assert from "node:assert/strict";
import { Session } from "node:inspector";
import { test } from "node:test";
import { z } from "./lib/ai-sdk.mjs";
import { Comparison } from "./lib/comparison.mjs";
import { agentWith, calling } from "./lib/tool-patterns.mjs";

test("without the inspector, a replay that skips a tool is reported", async (t) => {
  t.mock.method(Session.prototype, "connect", () => assert.fail("this runtime has no inspector"));
  const comparison = await Comparison.start();
  t.after(() => comparison.server.close());

  async function turn(world, text, task) {
    const items = [];
    const add = { inputSchema: z.object({}).loose(), execute: () => items.push("tea") };
    await world.run(agentWith(world, { add }), { memory: null, prompt: "go" });
    if (text === "wait") await task.approve("Pay?");
    return items;
  }
  const world = await comparison.onMuster({ turns: ["go on", "wait"], script: calling("add"), turn });
  const codes = world.outcomes.map(({ warnings }) => warnings.map(({ code }) => code));
  assert.deepEqual(codes, [[], ["run_state_changed"]]);
});
