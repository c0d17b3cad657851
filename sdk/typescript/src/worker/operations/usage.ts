// Implements `task.use` and `task.acquire`. Both report a task's usage, such as tokens. `task.acquire` also waits until
// the rate limits and budgets have capacity for that usage. During a long wait, the task is parked (released from the
// worker). The exception is a task whose replay would repeat earlier work.
//
// A replay repeats the code outside steps, so a report from there counts in every attempt. Inside a step, a report that
// follows a finished operation counts once. It is identified by `scope.lastOrder`, the number of the last operation
// that ended before the report.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { MusterError } from "../../client/errors.js";
import type { Amount } from "../../client/tasks/options.js";
import type { Fields } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { digest } from "../replay/digests.js";
import { Interrupted } from "../errors.js";
import type { Scope, UsageReports } from "../replay/scope.js";
import { waitUntil } from "./waits.js";

/**
 * Only a wait that is longer than this parks the task. If the task cannot be parked, it polls the server at this
 * interval instead.
 */
const SHORT_WAIT_MS = 2_000;
/** How often a step polls while other branches prevent its task from being parked. */
const POLL_MS = 5_000;

/**
 * An amount for each kind of usage, as in `{ tokens: 1840 }`. Entries whose amount is `undefined` or `null` are
 * not counted, and give the task a warning.
 */
export type UsedAmounts = Readonly<Record<string, Amount | null | undefined>>;

/** These counts are included in the input or output tokens, and many providers omit them if they are 0. */
const TOKEN_DETAILS = ["cached_tokens", "cache_write_tokens", "reasoning_tokens"];

/** A missing amount is accepted, because model providers sometimes omit their token counts. */
function warnOfMissingAmounts(attempt: Attempt, amounts: UsedAmounts): void {
  for (const [meter, amount] of Object.entries(amounts)) {
    const isMissing = amount === undefined || amount === null;
    if (isMissing && !TOKEN_DETAILS.includes(meter)) attempt.warn("usage_missing", meter);
  }
}

export async function use(attempt: Attempt, amounts: UsedAmounts): Promise<void> {
  warnOfMissingAmounts(attempt, amounts);
  const report = buildReport(attempt, scopeOf(attempt), amounts, false);
  if (report) attempt.isBudgetSpent = (await attempt.reportUsage(report)).is_spent;
}

/** Implements `task.use`. An adapter calls `use` instead, so that it can tell the application's reports from its own. */
export async function useFromApplication(attempt: Attempt, amounts: UsedAmounts): Promise<void> {
  const used = Object.keys(amounts).filter((meter) => amounts[meter]);
  attempt.ownReports.push(...used);
  const scope = scopeOf(attempt);
  // A replay skips the step, so an adapter learns of the report from the step's record.
  if (used.length > 0 && scope?.parent) scope.state.used = [...new Set([...(scope.state.used ?? []), ...used])];

  await use(attempt, amounts);
  await attempt.afterOwnReport?.(attempt);
}

export async function acquire(attempt: Attempt, amounts: UsedAmounts): Promise<void> {
  const scope = attempt.scope();
  warnOfMissingAmounts(attempt, amounts);
  const parkableScope = scopeIfParkable(attempt, scope);
  const report = buildReport(attempt, scope, amounts, true);
  if (report) await waitForCapacity(attempt, parkableScope, report);
}

/** Waits until the budgets allow new work. Call it before a step if `attempt.checksBudget` is true. */
export function checkBudget(attempt: Attempt, scope: Scope): Promise<void> {
  return waitForCapacity(attempt, scopeIfParkable(attempt, scope), { id: randomUUID() });
}

/**
 * Returns the caller's scope. If the caller has been interrupted, returns `undefined` instead of throwing, because the
 * caller's usage must still be reported.
 */
function scopeOf(attempt: Attempt): Scope | undefined {
  try {
    return attempt.scope();
  } catch {
    return undefined;
  }
}

function reportsOf(scope: Scope): UsageReports {
  const { generation } = scope;
  if (scope.reports?.generation !== generation) scope.reports = { generation, hasAcquired: false, counts: new Map() };
  return scope.reports;
}

/** Whether a replay of the scope would repeat paid work, or acquire again and so never get further. */
function wouldRepeatUsage(scope: Scope): boolean {
  const { lastOrder, hasAcquired } = reportsOf(scope);
  if (scope.parent) return lastOrder !== undefined;
  return hasAcquired || lastOrder === scope.lastOrder;
}

/** Parking repeats nothing if the worker keeps the task, as it does inside a step of the application. */
function scopeIfParkable({ replay }: Attempt, scope: Scope): Scope | undefined {
  const isKept = scope.path.some((outer) => replay.unrepeatableSteps.has(outer));
  return isKept || !scope.path.some(wouldRepeatUsage) ? scope : undefined;
}

/** Builds a usage report. Returns `undefined` if the task that this one retries has reported the same usage. */
function buildReport(
  attempt: Attempt,
  scope: Scope | undefined,
  usedAmounts: UsedAmounts,
  isAcquiring: boolean,
): Fields | undefined {
  const definedAmounts = Object.entries(usedAmounts).filter(([, amount]) => amount !== undefined && amount !== null);
  const amounts = Object.fromEntries(definedAmounts.map(([meter, amount]) => [meter, String(amount)]));
  if (!scope) return { id: randomUUID(), amounts };

  const { key, lastOrder, parent } = scope;
  const reports = reportsOf(scope);
  reports.hasAcquired ||= isAcquiring;

  // A step often runs an operation, and then reports what the operation used. A replay skips the operation but still
  // reaches the report, which would count the usage twice. That is ruled out if the step has called `acquire`, or if no
  // operation has ended in the step yet.
  const isNewUsage = !parent || reports.hasAcquired || lastOrder === 0;
  if (!isNewUsage && lastOrder <= attempt.lastInheritedOrder) return undefined;
  if (reports.lastOrder !== lastOrder) Object.assign(reports, { lastOrder, counts: new Map() });

  const tries = parent ? [scope.state.failures ?? 0, attempt.task.tries ?? 0] : [];
  const reportHash = digest([key, lastOrder, tries, amounts]);
  const occurrence = (reports.counts.get(reportHash) ?? 0) + 1;
  reports.counts.set(reportHash, occurrence);
  // The ticket is the same in every replay. A report that may be a repeat uses the ticket as its id, so that the server
  // counts the report only once.
  const ticket = `${reportHash}-${occurrence}`;
  return { id: isNewUsage ? randomUUID() : ticket, ticket, amounts, step: parent && scope.label };
}

async function waitForCapacity(attempt: Attempt, parkableScope: Scope | undefined, report: Fields): Promise<void> {
  let waitMs = await tryAcquire(attempt, report);
  while (waitMs > 0) {
    await pause(attempt, parkableScope, waitMs);
    waitMs = await tryAcquire(attempt, report);
  }
}

/** Waits before the caller repeats a request that a budget has refused. */
export function pauseForBudget(attempt: Attempt, ms: number): Promise<void> {
  return pause(attempt, scopeIfParkable(attempt, attempt.scope()), ms);
}

async function pause(attempt: Attempt, parkableScope: Scope | undefined, ms: number): Promise<void> {
  // Stay on the worker if parking is unsafe, if the scope has other work in progress, or if the wait is short.
  if (!parkableScope || parkableScope.open.size > 0 || parkableScope.wait || ms <= SHORT_WAIT_MS) {
    await sleep(Math.min(ms, SHORT_WAIT_MS));
  } else if (parkableScope.parent) {
    const since = attempt.replay.now();
    await waitUntil(attempt, parkableScope, { until: since + ms, isBackoff: true, isForCapacity: true }, POLL_MS);
    for (const outer of parkableScope.path) outer.timeoutAt += attempt.replay.now() - since;
  } else {
    attempt.parkFor(ms);
  }
  attempt.throwIfEnded(parkableScope);
}

/** Tries to acquire the amounts in the report. Returns how long to wait before the next try, or 0 on success. */
async function tryAcquire(attempt: Attempt, report: Fields): Promise<number> {
  try {
    const response = await attempt.withClaim(() => attempt.reportUsage({ ...report, acquire: true }));
    if (response) {
      attempt.isBudgetSpent = response.is_spent;
      return response.wait_ms;
    }
  } catch (error) {
    if (!(error instanceof MusterError) || error.code !== "budget_spent") throw error;
    attempt.failWith(error);
  }

  throw new Interrupted();
}
