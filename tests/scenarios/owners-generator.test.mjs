// The generator and the shrinker of markets, without a node.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ACTIONS } from "./owners/actions.mjs";
import { operationsOf } from "./owners/market.mjs";
import { MARKETS } from "./owners/suite.mjs";

const markets = Array.from({ length: 200 }, (_, seed) => MARKETS.generate(seed));
const operationsIn = (market) => [...operationsOf(market).values()];

test("a seed always gives the same market, in which three or more owners buy only from each other", () => {
  for (const market of markets) {
    assert.deepEqual(MARKETS.generate(market.seed), market);
    assert.ok(Object.keys(market.setup.parties).length >= 3);
    for (const { actor, seller } of operationsIn(market).filter(({ kind }) => kind === "order")) {
      assert.notEqual(actor, seller);
    }
  }
});

test("a few hundred markets use every action", () => {
  const used = new Set(markets.flatMap(({ actions }) => actions.map(({ kind }) => kind)));
  assert.deepEqual([...used].sort(), Object.keys(ACTIONS).sort());
});

test("a feature that is left out takes its actions and fields with it", () => {
  const uses = (market) => /"(disputes|refund)"/.test(JSON.stringify(market));
  const reduced = markets.map((market) => MARKETS.withoutFeatures(market, ["refunds"]));
  assert.ok(markets.some(uses));
  assert.ok(!reduced.some(uses));
  assert.ok(reduced.every(({ actions }) => actions.every((action) => action.kind)));
});

test("shrinking keeps only what a failure needs", async () => {
  const kindsIn = (market) => operationsIn(market).map(({ kind }) => kind);
  const fails = (market) => kindsIn(market).includes("ban") && kindsIn(market).includes("vote");
  const smallest = await MARKETS.shrink(markets.find(fails), async (candidates) => candidates.map(fails));
  assert.deepEqual(kindsIn(smallest).sort(), ["ban", "errand", "vote"]);
});
