import assert from "node:assert/strict";
import { test } from "node:test";
import { TestServer } from "muster-agents/testing";
import { worker } from "./planner.mjs";

test("the plan is the same wherever its worker crashes", async (t) => {
  const muster = await TestServer.start();
  t.after(() => muster.close());
  muster.serve(worker, {
    steps: { split: () => ["costs", "risks"] },
    children: { researcher: (task) => `No ${task.text}.`, reviewer: () => "Fine." },
  });
  const { text } = await muster.runWithCrashes("plan", "tides");
  assert.equal(text, "Researching 2 questions.\nReport: No costs. No risks.\nFine.");
});
