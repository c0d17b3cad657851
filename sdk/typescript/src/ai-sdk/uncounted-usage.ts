// Fails a task before its next model request if a budget limits what a model has not reported.
//
// A replay skips finished requests and tools. So for each limited kind of usage, two meters serve as *marks* for later
// attempts: `<kind>_missing` says that a request has lacked it, and `<kind>_reported` that `task.use` has reported it.
// A step that reports usage before any agent has run leaves no mark, but its record lists the meters.

import { randomUUID } from "node:crypto";
import { pathOf } from "../client/http/api.js";
import { NotFound, Unauthorized } from "../client/errors.js";
import type { Fields } from "../client/values.js";
import type { Attempt } from "../worker/attempt/attempt.js";
import { fatalError } from "./errors.js";

/** `tokens` stands for every meter of tokens. */
type Kind = "tokens" | "cost";

interface Ledger {
  /** The kinds that steps had reported when this attempt first needed the ledger. */
  recorded: Set<Kind>;
  /** The kinds that a request of this attempt has lacked. */
  missing: Set<Kind>;
  /** The task's meters on the server. They are read once, when they are needed. */
  stored?: Set<string>;
  /** The kinds that a budget limits. They are read once too. */
  limited?: Set<Kind>;
}

interface TaskFields {
  id: string;
  parent_task_id?: string;
}

interface RuleFields {
  match?: Record<string, string>;
  use?: Fields;
  then?: string;
}

const KINDS = new Set<Kind>(["tokens", "cost"]);
const REMEDIES: Record<Kind, string> = {
  tokens: "Use a model that reports its usage",
  cost: "Pass run() a `cost` option that returns every model's cost, use a model that reports its usage",
};
const ledgers = new WeakMap<Attempt, Ledger>();

function ledgerOf(attempt: Attempt): Ledger {
  const ledger = ledgers.get(attempt) ?? { recorded: recordedKinds(attempt), missing: new Set() };
  ledgers.set(attempt, ledger);
  return ledger;
}

const recordedKinds = ({ replay }: Attempt): Set<Kind> =>
  kindsOf([...replay.records.all()].flatMap((record) => record.state?.used ?? []));

export const kindsOf = (meters: string[]): Set<Kind> =>
  KINDS.intersection(new Set(meters.map((meter) => (meter.endsWith("_tokens") ? "tokens" : meter))));

const usageOf = (attempt: Attempt, taskId: string): Promise<{ own: Fields; budget: Fields | null }> =>
  attempt.api.request("GET", `${pathOf("tasks", taskId)}/usage`);

export async function noteMissing(attempt: Attempt, ...kinds: Kind[]): Promise<void> {
  for (const kind of kinds) ledgerOf(attempt).missing.add(kind);
  await storeMarks(attempt);
}

/** Stores the marks that the server lacks. Returns the limited kinds that are missing and not reported. */
export async function storeMarks(attempt: Attempt): Promise<Kind[]> {
  if (!attempt.hasBudget || attempt.hasEnded) return [];
  const ledger = ledgerOf(attempt);
  const stored = (ledger.stored ??= new Set(Object.keys((await usageOf(attempt, attempt.task.id)).own)));
  const markedAs = (mark: string): Set<Kind> => new Set([...KINDS].filter((kind) => stored.has(`${kind}_${mark}`)));

  const missing = ledger.missing.union(markedAs("missing"));
  const reported = kindsOf(attempt.ownReports).union(ledger.recorded).union(markedAs("reported"));
  if (missing.size === 0 && reported.size === 0) return [];
  const limited = (ledger.limited ??= await limitedKinds(attempt));

  const blind = [...missing.difference(reported).intersection(limited)].sort();
  const marks = [
    ...blind.map((kind) => `${kind}_missing`),
    ...[...reported.intersection(limited)].map((kind) => `${kind}_reported`),
  ].filter((mark) => !stored.has(mark));
  if (marks.length > 0) {
    // After `use`, the request's step could no longer be parked to wait for a rate limit.
    await attempt.reportUsage({ id: randomUUID(), amounts: Object.fromEntries(marks.map((mark) => [mark, "1"])) });
    for (const mark of marks) stored.add(mark);
  }
  return blind;
}

export async function failIfBudgetIsBlind(attempt: Attempt): Promise<void> {
  const [kind] = await storeMarks(attempt);
  if (!kind) return;
  const message =
    `a budget limits the task's ${kind}, but a model request has not reported that amount. ${REMEDIES[kind]}, and ` +
    `start every agent with run(). Or report \`${kind}\` with \`use\``;
  attempt.failWith(fatalError(message, "usage_missing"));
  attempt.throwIfEnded();
}

/** A claim says only that some budget applies, so this reads the owner's rules and the nearest task's budget. */
async function limitedKinds(attempt: Attempt): Promise<Set<Kind>> {
  const rules = await unlessHidden(attempt.api.request<RuleFields[]>("GET", "/api/v1/rules"));
  const budgets = (rules ?? []).filter((rule) => rule.then && matches(rule.match ?? {}, attempt));
  const ruleMeters = budgets.flatMap((rule) => Object.keys(rule.use ?? {}));
  const budget = await unlessHidden(nearestBudget(attempt, attempt.task));
  return kindsOf([...ruleMeters, ...Object.keys(budget ?? {})]);
}

/** Returns whether a rule's `match` may select the task. The worker does not know the tag `buyer`. */
function matches(required: Record<string, string>, { task }: Attempt): boolean {
  const tags: Record<string, string | null | undefined> = {
    buyer: required.buyer,
    ...task.tags,
    user: task.external_client,
    conversation: task.conversation_id,
  };
  return Object.entries(required).every(([name, value]) =>
    name === "capability" ? task.capability.toLowerCase() === value.toLowerCase() : tags[name] === value,
  );
}

async function nearestBudget(attempt: Attempt, task: TaskFields): Promise<Fields | null> {
  const { budget } = await usageOf(attempt, task.id);
  if (budget || !task.parent_task_id) return budget;
  return nearestBudget(attempt, await attempt.api.request("GET", pathOf("tasks", task.parent_task_id)));
}

/** The worker cannot read another owner's tasks. */
const unlessHidden = <Value>(request: Promise<Value>): Promise<Value | undefined> =>
  request.catch((error: unknown) => {
    if (error instanceof NotFound || error instanceof Unauthorized) return undefined;
    throw error;
  });
