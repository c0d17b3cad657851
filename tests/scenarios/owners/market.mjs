// What a market consists of: owners (the *parties*), what they sell, and the actions that happen to them in turn.

import { micros } from "../../harness/signer.mjs";
import { DAY_MS } from "../lib/scenario.mjs";

/**
 * @typedef {{ price?: string, floor?: string, metered?: boolean }} Terms
 *
 * @typedef {object} PartySetup
 * @property {"python" | "typescript" | "rust" | "raw"} language A `raw` party has no worker, and uses only the REST API.
 * @property {Record<string, Terms>} sells The terms of each good.
 * @property {string} [funds] A party without funds has only what it earns.
 * @property {boolean} [strict]
 * @property {number} [slots]
 * @property {boolean} [closed] It takes work only from its own owner.
 * @property {boolean} [disputes] It allows disputes.
 * @property {boolean} [brokenOffers] Its own offer handler always fails.
 * @property {boolean} [free] Its default price is 0, so it helps for nothing unless it meters its help.
 * @property {boolean} [lastingDeals] Its agreements last for a year instead of a day.
 * @property {"all" | "signed"} [versions] Its protocol versions, if those are not the default ones.
 *
 * @typedef {object} Operation An action, or an operation in a handler. The README explains the kinds and their fields.
 * @property {string} id
 * @property {string} kind
 * @property {Operation[]} [body] What the handler of this operation's task does.
 *
 * @typedef {{ seed: number, setup: { parties: Record<string, PartySetup> }, actions: Operation[] }} Market
 */

/** `help` has no price of its own, so a buyer names a price or a limit. */
export const GOODS = ["write", "film", "help"];
/** The capability of all work that stays within one owner. */
export const CHORE = "chore";
/** @param {PartySetup} setup */
export const defaultPriceOf = ({ free }) => (free ? "0" : "1");
/** All amounts are multiples of 0.001, so this fee needs no rounding. */
export const FEE_BPS = 250;
export const QUOTA_BYTES = 500_000;
/** The length of a review. One skip passes it, and also the default lifetime of an agreement. */
export const PERIOD_MS = DAY_MS;
export const LASTING_DEAL_MS = 365 * DAY_MS;
export const VERSIONS = { all: ["1.0.0", "1.1.0", "2.0.0"], signed: ["2.0.0"] };
/** Each of these kinds of operation makes one task. */
export const TASK_KINDS = ["order", "errand", "subtask", "cleanup"];

/** An amount in millionths. */
export const amountOf = (text) => Number(micros(text ?? 0));

/**
 * All actions and the operations inside them, by id. Each gains `actor`, the party that performs it, and `outer`, the
 * operation whose task it runs in. `provider` is the party that works on the operation's own task.
 *
 * @param {Market} market
 */
export function operationsOf({ actions }) {
  const operations = new Map();
  function add(op, outer) {
    const actor = outer ? outer.provider : op.party;
    const placed = { ...op, outer, actor, provider: op.seller ?? actor };
    operations.set(op.id, placed);
    for (const inner of op.body ?? []) add(inner, placed);
  }
  for (const action of actions) add(action);
  return operations;
}

/** An operation and those around it, the innermost first. */
export const lineageOf = (op) => (op ? [op, ...lineageOf(op.outer)] : []);

const REFUND_ACTIONS = ["refund", "dispute", "relent", "decide"];

/** For each feature that a release may lack: whether a field, or an operation in a list, uses that feature. */
export const MARKET_FEATURES = {
  strict: (name) => name === "strict",
  refunds: (name, value) => name === "disputes" || REFUND_ACTIONS.includes(value?.kind),
  "provider-questions": (_, value) => value?.kind === "ask",
  unregister: (name) => name === "byLibrary",
  metered: (name) => name === "metered",
  "deal-terms": (name, value) => name === "lastingDeals" || value?.kind === "revoke",
  "negotiation-timeout": (name) => name === "timeoutMs",
};

/** @param {(keyof MARKET_FEATURES)[]} features */
export function withoutMarketFeatures(market, features) {
  function omitting(name, value) {
    if (features.some((feature) => MARKET_FEATURES[feature](name, value))) return undefined;
    return value;
  }
  const closingGaps = (_, value) => (Array.isArray(value) ? value.filter((item) => item !== null) : value);
  return JSON.parse(JSON.stringify(market, omitting), closingGaps);
}

export function fieldsOf(fields) {
  const given = Object.entries(fields).filter(([, value]) => value !== undefined && value !== null);
  return given.map(([name, value]) => ` ${name}=${JSON.stringify(value).replaceAll('"', "")}`).join("");
}

/** @param {Market} market */
export function formatMarket({ seed, setup, actions }) {
  function linesOf({ id, kind, body = [], ...fields }) {
    return [`${id}${fieldsOf(fields)}`, ...body.flatMap(linesOf).map((line) => `  ${line}`)];
  }
  return [
    `seed ${seed}`,
    "parties:",
    ...Object.entries(setup.parties).map(([name, party]) => `  ${name}${fieldsOf(party)}`),
    "actions:",
    ...actions.flatMap(linesOf).map((line) => `  ${line}`),
    "  finish",
  ].join("\n");
}
