// Fails a task before its next model request if a budget limits what a model has not reported.

import { randomUUID } from "node:crypto";
import { pathOf } from "../client/http/api.js";
import { NotFound, Unauthorized } from "../client/errors.js";
import type { Fields } from "../client/values.js";
import type { Attempt } from "../worker/attempt/attempt.js";
import { ownReportCount } from "../worker/operations/usage.js";
import { fatalError } from "./errors.js";

/** `tokens` stands for every meter of tokens. */
type Kind = "tokens" | "cost";

interface Uncounted {
  kinds: Set<Kind>;
  /** The kinds that no budget limits. */
  harmlessKinds: Set<Kind>;
  hasCheckedEarlierAttempts: boolean;
  hasRecordedOwnReport: boolean;
}

interface TaskFields {
  id: string;
  parent_task_id?: string;
  warnings?: { code: string }[];
}

/**
 * The meter of the direct calls of the AI SDK. A replay skips the tool that made such a call, so only this meter tells
 * a later attempt that the task's totals are too low.
 */
export const UNCOUNTED_RUNS = "uncounted_runs";
/** The meter that tells a later attempt that the application has reported usage, perhaps in a step that a replay skips. */
const SELF_REPORTED = "self_reported";

const KINDS = new Set<Kind>(["tokens", "cost"]);
const byAttempt = new WeakMap<Attempt, Uncounted>();

function uncountedIn(attempt: Attempt): Uncounted {
  const uncounted = byAttempt.get(attempt) ?? {
    kinds: new Set(),
    harmlessKinds: new Set(),
    hasCheckedEarlierAttempts: false,
    hasRecordedOwnReport: false,
  };
  byAttempt.set(attempt, uncounted);
  return uncounted;
}

const kindsOf = (meters: string[]): Set<Kind> =>
  KINDS.intersection(new Set(meters.map((meter) => (meter.endsWith("_tokens") ? "tokens" : meter))));

const usageOf = (attempt: Attempt, taskId: string): Promise<{ own: Fields; budget: Fields | null }> =>
  attempt.api.request("GET", `${pathOf("tasks", taskId)}/usage`);

export function noteUncounted(attempt: Attempt, model: string, ...kinds: Kind[]): void {
  attempt.warn("usage_missing", model);
  for (const kind of kinds) uncountedIn(attempt).kinds.add(kind);
}

/** Exempts later attempts too, if the application has reported usage in this one. */
export async function recordOwnReport(attempt: Attempt): Promise<void> {
  const uncounted = uncountedIn(attempt);
  if (!attempt.hasBudget || ownReportCount(attempt) === 0 || uncounted.hasRecordedOwnReport) return;
  // After `use`, the request's step could no longer be parked to wait for a rate limit.
  await attempt.reportUsage({ id: randomUUID(), amounts: { [SELF_REPORTED]: "1" } });
  uncounted.hasRecordedOwnReport = true;
}

export async function failIfBudgetIsBlind(attempt: Attempt): Promise<void> {
  // An application that reports usage itself makes up for its model.
  if (!attempt.hasBudget || ownReportCount(attempt) > 0) return;

  const uncounted = uncountedIn(attempt);
  if (!uncounted.hasCheckedEarlierAttempts) {
    uncounted.hasCheckedEarlierAttempts = true;
    for (const kind of await kindsThatEarlierAttemptsLack(attempt)) uncounted.kinds.add(kind);
  }

  const kinds = uncounted.kinds.difference(uncounted.harmlessKinds);
  if (kinds.size === 0) return;
  const [limited] = kinds.intersection(await limitedKinds(attempt));
  if (limited && !(SELF_REPORTED in (await usageOf(attempt, attempt.task.id)).own)) {
    const message =
      `a budget limits the task's ${limited}, but a model request has not reported that amount. Use a model that ` +
      "reports its usage, start every agent with run(), return every model's cost from `cost`, or report the amount " +
      "with `use`";
    attempt.failWith(fatalError(message, "usage_missing"));
    attempt.throwIfEnded();
  }
  uncounted.harmlessKinds = uncounted.harmlessKinds.union(kinds);
}

async function kindsThatEarlierAttemptsLack(attempt: Attempt): Promise<Set<Kind>> {
  const { id, warnings = [] } = attempt.task as TaskFields;
  if (!warnings.some(({ code }) => code === "usage_missing")) return new Set();
  const meters = Object.keys((await usageOf(attempt, id)).own);
  return meters.includes(UNCOUNTED_RUNS) ? KINDS : KINDS.difference(kindsOf(meters));
}

/** A claim says only that some budget applies, so this reads the owner's rules and the nearest task's budget. */
async function limitedKinds(attempt: Attempt): Promise<Set<Kind>> {
  const rules = await unlessHidden(attempt.api.request<{ then?: string; use?: Fields }[]>("GET", "/api/v1/rules"));
  const ruleMeters = (rules ?? []).flatMap((rule) => (rule.then ? Object.keys(rule.use ?? {}) : []));
  const budget = await unlessHidden(nearestBudget(attempt, attempt.task));
  return kindsOf([...ruleMeters, ...Object.keys(budget ?? {})]);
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
