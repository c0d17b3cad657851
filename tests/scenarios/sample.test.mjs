// A fixed sample of the generated scenarios. `scripts/chaos scenarios` runs many more, with new seeds.

import assert from "node:assert/strict";
import { test } from "node:test";
import { runBatch } from "./lib/batch.mjs";
import { generate } from "./lib/generate.mjs";
import { describe, trace } from "./lib/report.mjs";

/**
 * These have one slot, and neither rushed actions, nor kills at arbitrary lines, nor two releases at once. So every run
 * takes the same course.
 */
const SEEDS = { embedded: [654, 2220, 13855, 29841], postgres: [16076, 20428] };
/** These deploy changed code. In each language, one of them renames a step. */
const CHANGE_SEEDS = { embedded: [728, 3042, 5799, 23494], postgres: [2354, 27744, 28499] };
/** These have text or inputs that differ in each run, and some have cleanups and drains too. */
const VARYING_SEEDS = { embedded: [7720, 9618], postgres: [11127, 21111] };

/** The vote ends after the call beside it, so a retry from that call keeps the vote and waits for the vote's result again. */
const RETRY_BESIDE_VOTE = {
  seed: 0,
  language: "python",
  setup: { seller: "python" },
  handler: [
    {
      id: "all1",
      kind: "all",
      body: [
        { id: "vote2", kind: "vote", abstains: true },
        { id: "call3", kind: "call", body: [{ id: "step4", kind: "step" }] },
      ],
    },
    { id: "step5", kind: "step", fault: "fatal" },
  ],
  actions: [{ kind: "skip" }, { kind: "reach", op: "step5" }, { kind: "retry", task: "main", from: "call3" }],
};
/** The `finally` step runs after a failure, and the next try succeeds. A retry from a later step keeps the `finally` step. */
const RETRY_AFTER_FINALLY = {
  seed: 0,
  language: "python",
  setup: {},
  handler: [
    { id: "finally1", kind: "finally", reversesNothing: true, body: [{ id: "step2", kind: "step", fault: "error" }] },
    { id: "step3", kind: "step", fault: "fatal" },
  ],
  actions: [{ kind: "retry", task: "main", from: "step3" }],
};
const WRITTEN = { embedded: [RETRY_BESIDE_VOTE], postgres: [RETRY_AFTER_FINALLY] };

test("generated scenarios keep the guarantees", async (t) => {
  function run(shape) {
    const seeds = [...SEEDS[shape], ...CHANGE_SEEDS[shape], ...VARYING_SEEDS[shape]];
    return runBatch([...seeds.map((seed) => generate(seed)), ...WRITTEN[shape]], shape);
  }
  const batches = await Promise.all(Object.keys(SEEDS).map(run));
  for (const result of batches.flatMap(({ results }) => results)) {
    const { scenario, shape, error, violations, log } = result;
    await t.test(`seed ${scenario.seed} in ${scenario.language}, ${shape}`, () => {
      assert.equal(error, undefined);
      assert.ok(
        log.some(({ type }) => type === "returned"),
        "the handler has run",
      );
      if (violations.length > 0) assert.fail(`${describe(result, violations[0].kind)}\n${trace(result)}`);
    });
  }
});
