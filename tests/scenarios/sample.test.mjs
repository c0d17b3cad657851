// A fixed sample of the generated scenarios. `scripts/chaos scenarios` runs many more, with new seeds.

import assert from "node:assert/strict";
import { test } from "node:test";
import { runBatch } from "./lib/batch.mjs";
import { generate } from "./lib/generate.mjs";
import { describe, trace } from "./lib/report.mjs";

/** These have one slot, and neither rushed actions nor kills at arbitrary lines, so every run takes the same course. */
const SEEDS = { embedded: [179, 232, 267, 298, 90373], postgres: [319, 374] };
/** These have cleanups, a drain and two sticky workers. Either worker may get a new task. */
const LONG_RUNNING_SEEDS = { embedded: [3688, 19648], postgres: [47] };
/** Together these have every pattern of error handling. Each language restores an error in a new process. */
const ERROR_SEEDS = { embedded: [70, 3920, 5006, 6595, 6696], postgres: [1060, 6755, 7591, 7620, 8306] };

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
const WRITTEN = { embedded: [RETRY_BESIDE_VOTE], postgres: [] };

test("generated scenarios keep the guarantees", async (t) => {
  function run(shape) {
    const seeds = [...SEEDS[shape], ...LONG_RUNNING_SEEDS[shape], ...ERROR_SEEDS[shape]];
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
