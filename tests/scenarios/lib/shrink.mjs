// Makes a failing scenario smaller. A run mostly waits, so each round tries many candidates at once.

import { needsHandler } from "./generate-changes.mjs";
import { CATCHES, flatten, isInStep, successorOf, WITH_SELLER } from "./scenario.mjs";

const OPTIONAL = [
  "fault",
  "tokens",
  "acquires",
  "byName",
  "byOperator",
  "retries",
  "limit",
  "rush",
  "byTags",
  "original",
  "descendants",
  "times",
  "from",
  "language",
  "stream",
  "writes",
  "discovers",
  "abstains",
  "pay",
  "when",
  "error",
  "only",
  "otherwise",
  "undo",
  "cleanupFault",
  "cancelsAll",
  "next",
  "reference",
  "change",
  "beside",
  "repeatable",
  "reversesNothing",
  "raced",
  "failsAgain",
  "linesFirst",
  "newest",
  "toFirstAgent",
];
const BODY_LENGTH_MIN = { race: 2, all: 1, map: 1, catch: 1, cleanup: 1, rethrow: 1, finally: 1, message: 1 };
export const without = (object, field) => Object.fromEntries(Object.entries(object).filter(([name]) => name !== field));

export const sizeOf = ({ setup, handler, actions }) => JSON.stringify([setup, handler, actions]).length;

/** An edit that replaces an operation or action by a list of them. Edits go by id, so they can be combined. */
export function replacing(id, replace) {
  const edit = (list) =>
    list.flatMap((item) => (item.id === id ? replace(item) : [item.body ? { ...item, body: edit(item.body) } : item]));
  return (scenario) => ({
    ...scenario,
    handler: scenario.handler && edit(scenario.handler),
    actions: edit(scenario.actions),
  });
}

const removals = ({ handler, actions }) => [...actions, ...flatten(handler)].map(({ id }) => replacing(id, () => []));

function simplifications({ setup, handler, actions }) {
  const operations = flatten(handler);
  const dropping = (field) => (scenario) => ({
    ...scenario,
    setup: (field === "entry" ? [field, "sender"] : [field]).reduce(without, scenario.setup),
  });
  return [
    ...Object.keys(without(setup, "sender")).map(dropping),
    ...operations.filter(({ body }) => body?.length).map(({ id }) => replacing(id, ({ body }) => body)),
    ...[...operations, ...actions].flatMap((item) =>
      OPTIONAL.filter((field) => field in item).map((field) => replacing(item.id, (one) => [without(one, field)])),
    ),
  ];
}

/** The checker expects text, failures and cleanups in the order of the old release. */
function canBeSwapped(op) {
  const isPlain = ({ kind, change, fault, undo, writes }) =>
    ["step", "call", "receive", "ask", "approve"].includes(kind) && !change && !fault && !undo && !writes;
  return op !== undefined && flatten([op]).every(isPlain);
}

/** Whether a scenario keeps the rules that the generator keeps, on which the checker relies. */
export function isWellFormed({ setup, handler }) {
  if (setup.paid && !setup.ifSpent) return false;
  return flatten(handler).every((op) => {
    const { kind, pay, body = [], around } = op;
    const outer = around.at(-1);
    if (op.change === "swap" && !canBeSwapped(successorOf(handler, op))) return false;
    if ((needsHandler(op) && isInStep(op)) || (op.failsAgain && !isInStep(op))) return false;
    if (kind === "use" && !op.tokens) return false;
    if ((pay || WITH_SELLER.includes(kind)) && !setup.seller) return false;
    if (kind === "charge") return outer?.pay === "upTo";
    if (body.length < (BODY_LENGTH_MIN[kind] ?? 0) || (kind === "item") !== (outer?.kind === "map")) return false;
    if (kind === "approach") return outer?.kind === "catch" && outer.body.length === 1;
    if (CATCHES.includes(outer?.kind)) return outer.body.length === 1 && ["step", "call", "group"].includes(kind);
    if (outer?.kind === "race") return ["sleep", "receive", "ask", "call", "vote"].includes(kind);
    if (outer?.kind === "all") return ["step", "call", "receive", "ask", "group", ...WITH_SELLER].includes(kind);
    return setup.sender !== undefined || !["post", "title", "messages"].includes(kind);
  });
}

/** Each of the `rounds` lists the edits to try on a scenario. */
const GRAMMAR = { rounds: [removals, simplifications], isWellFormed };

/** Tries each edit alone, and then those that kept the failure together. Returns the smallest scenario that failed. */
async function applyBest(scenario, allEdits, whichFail, grammar) {
  const edits = allEdits.filter((edit) => grammar.isWellFormed(edit(scenario)));
  const verdicts = await whichFail(edits.map((edit) => edit(scenario)));
  const harmless = edits
    .filter((_, place) => verdicts[place])
    .sort((a, b) => sizeOf(a(scenario)) - sizeOf(b(scenario)));
  const chain = [scenario];
  for (const edit of harmless) {
    const next = edit(chain.at(-1));
    if (grammar.isWellFormed(next) && sizeOf(next) < sizeOf(chain.at(-1))) chain.push(next);
  }
  if (chain.length <= 2 || (await whichFail(chain.slice(-1)))[0]) return chain.at(-1);
  return chain[2 + (await whichFail(chain.slice(2, -1))).lastIndexOf(true)];
}

/**
 * Shrinks until no single edit keeps the failure.
 *
 * @param {import("./scenario.mjs").Scenario} scenario
 * @param {(candidates: import("./scenario.mjs").Scenario[]) => Promise<boolean[]>} whichFail
 */
export async function shrink(scenario, whichFail, grammar = GRAMMAR) {
  const verdicts = new Map();
  async function remembering(candidates) {
    const keys = candidates.map((candidate) => JSON.stringify(candidate));
    const unknown = [...new Set(keys)].filter((key) => !verdicts.has(key));
    const fails = unknown.length > 0 ? await whichFail(unknown.map((key) => JSON.parse(key))) : [];
    for (const [place, key] of unknown.entries()) verdicts.set(key, fails[place]);
    return keys.map((key) => verdicts.get(key));
  }
  for (let best = scenario; ;) {
    const before = best;
    for (const editsOf of grammar.rounds) best = await applyBest(best, editsOf(best), remembering, grammar);
    if (best === before) return best;
  }
}
