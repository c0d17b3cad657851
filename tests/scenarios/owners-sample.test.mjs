// A fixed sample of the generated markets. `scripts/chaos scenarios --owners` runs many more, with new seeds.

import assert from "node:assert/strict";
import { test } from "node:test";
import { describe } from "./lib/report.mjs";
import { MARKETS } from "./owners/suite.mjs";

/** Together these have all three libraries and a raw party. None has a rushed action, so every run takes the same course. */
const SEEDS = [778, 2530, 18249];
/** Each of these succeeds in one of the markets. A change to the generator that loses one needs other seeds. */
const COVERED = ["erase", "ban", "reprice", "refund", "dispute", "search"];

test("generated markets keep the guarantees", async (t) => {
  const markets = SEEDS.map((seed) => MARKETS.generate(seed));
  const { results } = await MARKETS.runBatch(markets, "embedded");
  for (const result of results) {
    await t.test(`seed ${result.scenario.seed}`, () => {
      assert.equal(result.error, undefined);
      const [first] = result.violations;
      if (first) assert.fail(`${describe(result, first.kind, MARKETS.format)}\n${MARKETS.trace(result)}`);
    });
  }

  const entries = results.flatMap(({ log }) => log);
  const missing = COVERED.filter((kind) => !entries.some(({ type, ok }) => type === kind && ok !== false));
  assert.deepEqual(missing, []);
});
