// A fixed sample of the generated scenarios. `scripts/chaos scenarios` runs many more, with new seeds.

import assert from "node:assert/strict";
import { test } from "node:test";
import { runBatch } from "./lib/batch.mjs";
import { generate } from "./lib/generate.mjs";
import { describe, trace } from "./lib/report.mjs";

/** These have one slot, and neither rushed actions nor kills at arbitrary lines, so every run takes the same course. */
const SEEDS = { embedded: [179, 232, 267, 298, 374, 29585, 90373], postgres: [276, 311, 319, 346] };
/** These have cleanups, a drain and two sticky workers. Either worker may get a new task. */
const LONG_RUNNING_SEEDS = { embedded: [9666, 19648], postgres: [24960] };

test("generated scenarios keep the guarantees", async (t) => {
  const run = ([shape, seeds]) =>
    runBatch(
      [...seeds, ...LONG_RUNNING_SEEDS[shape]].map((seed) => generate(seed)),
      shape,
    );
  const batches = await Promise.all(Object.entries(SEEDS).map(run));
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
