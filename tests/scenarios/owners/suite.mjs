// What the command needs in order to generate, run, shrink and print markets.

import { replacing, shrink, without } from "../lib/shrink.mjs";
import { runMarkets } from "./batch.mjs";
import { generateMarket } from "./generate.mjs";
import { fieldsOf, formatMarket, MARKET_FEATURES, operationsOf, withoutMarketFeatures } from "./market.mjs";

const OPTIONAL_FIELDS = [
  "rush",
  "review",
  "stream",
  "user",
  "timeoutMs",
  "wholeUser",
  "byLibrary",
  "maxPrice",
  "online",
];
const OPTIONAL_TRAITS = ["strict", "slots", "closed", "disputes", "brokenOffers", "lastingDeals", "versions"];

const removals = (market) => [...operationsOf(market).keys()].map((id) => replacing(id, () => []));

function withoutTrait(name, trait) {
  return (market) => {
    const { parties } = market.setup;
    return { ...market, setup: { parties: { ...parties, [name]: without(parties[name], trait) } } };
  };
}

function simplifications(market) {
  const edits = [];
  for (const op of operationsOf(market).values()) {
    const fields = OPTIONAL_FIELDS.filter((field) => field in op);
    edits.push(...fields.map((field) => replacing(op.id, (one) => [without(one, field)])));
  }
  for (const [name, party] of Object.entries(market.setup.parties)) {
    edits.push(...OPTIONAL_TRAITS.filter((trait) => trait in party).map((trait) => withoutTrait(name, trait)));
  }
  return edits;
}

/** An action whose target is missing does nothing, so no edit makes a market invalid. */
const GRAMMAR = { rounds: [removals, simplifications], isWellFormed: () => true };

function showTask({ op, id, status, escrow, ...fields }) {
  return `\n    ${op} ${status}${escrow === "none" ? "" : ` ${escrow}`}${fieldsOf(fields)}`;
}

/** The log, with each violation below the entry at which it was found. */
function traceMarket({ log, violations }) {
  const lines = [];
  for (const [index, { type, tasks = [], ...fields }] of log.entries()) {
    lines.push(`${type}${fieldsOf(fields)}${tasks.map(showTask).join("")}`);
    for (const found of violations.filter((one) => one.index === index))
      lines.push(`^^^ ${found.kind}: ${found.detail}`);
  }
  return lines.join("\n");
}

/** @type {import("../lib/suite.mjs").Suite} */
export const MARKETS = {
  features: MARKET_FEATURES,
  generate: generateMarket,
  withoutFeatures: withoutMarketFeatures,
  runBatch: runMarkets,
  shrink: (market, whichFail) => shrink(market, whichFail, GRAMMAR),
  format: formatMarket,
  trace: traceMarket,
};
