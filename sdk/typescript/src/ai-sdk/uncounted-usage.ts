// Fails a task before its next model request if a budget limits what a model has not reported.
//
// A replay skips finished requests and tools. So for each limited kind of usage, two meters serve as *marks* for later
// attempts: `<kind>_missing` says that a request has lacked it, and `<kind>_reported` that `task.use` has reported it.
// A step that reports usage before any agent has run leaves no mark, but its record lists the meters.

import { randomUUID } from "node:crypto";
import { pathOf } from "../client/http/api.js";
import type { TaskUsage } from "../client/tasks/usage.js";
import type { Attempt } from "../worker/attempt/attempt.js";
import { fatalError } from "./errors.js";

/** `tokens` stands for every meter of tokens. */
type Kind = "tokens" | "cost";

interface Ledger {
  /** The kinds that steps had reported when this attempt first needed the ledger. */
  recorded: Set<Kind>;
  /** The kinds that a request of this attempt has lacked. */
  missing: Set<Kind>;
  /** This is read once, when it is needed. */
  server?: ServerUsage;
}

interface ServerUsage {
  /** The task's meters. */
  stored: Set<string>;
  /** The kinds that a budget limits. */
  limited: Set<Kind>;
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

async function readUsage({ api, task }: Attempt): Promise<ServerUsage> {
  const { own, limited = [] } = await api.request<TaskUsage>("GET", `${pathOf("tasks", task.id)}/usage`);
  return { stored: new Set(Object.keys(own)), limited: kindsOf(limited) };
}

export async function noteMissing(attempt: Attempt, ...kinds: Kind[]): Promise<void> {
  for (const kind of kinds) ledgerOf(attempt).missing.add(kind);
  await storeMarks(attempt);
}

/** Stores the marks that the server lacks. Returns the limited kinds that are missing and not reported. */
export async function storeMarks(attempt: Attempt): Promise<Kind[]> {
  if (!attempt.hasBudget || attempt.hasEnded) return [];
  const ledger = ledgerOf(attempt);
  const { stored, limited } = (ledger.server ??= await readUsage(attempt));
  const markedAs = (mark: string): Set<Kind> => new Set([...KINDS].filter((kind) => stored.has(`${kind}_${mark}`)));

  const missing = ledger.missing.union(markedAs("missing"));
  const reported = kindsOf(attempt.ownReports).union(ledger.recorded).union(markedAs("reported"));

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
