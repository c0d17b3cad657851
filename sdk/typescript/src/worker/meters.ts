// Reports what a task uses, and waits while its rules or its budget have no room.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { MusterError } from "../client/errors.js";
import type { Amount } from "../client/options.js";
import type { Fields } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import { now } from "./clock.js";
import { digest } from "./digests.js";
import { Interrupted } from "./errors.js";
import type { Scope } from "./scope.js";
import { waitUntil } from "./waits.js";

/** A task keeps its slot for a wait up to this long. One that cannot be parked asks again so often. */
const SHORT_WAIT_MS = 2_000;

/** A meter whose amount is `undefined` or `null` is left out. */
export type UsedAmounts = Readonly<Record<string, Amount | null | undefined>>;

export async function use(attempt: Attempt, amounts: UsedAmounts): Promise<void> {
  const report = reportOf(attempt, scopeOf(attempt), amounts);
  if (report) attempt.isSpent = (await attempt.reportUsage(report)).is_spent;
}

export async function acquire(attempt: Attempt, amounts: UsedAmounts): Promise<void> {
  const scope = attempt.scope();
  // After parking, the code since the scope's last operation runs again, and so would what it has paid for.
  const mayPark = reportsAt(scope).size === 0;
  const report = reportOf(attempt, scope, amounts);
  if (report) await waitForRoom(attempt, mayPark ? scope : undefined, report);
}

/** Before new work begins, if the attempt `isSpent`. */
export function checkBudget(attempt: Attempt, scope: Scope): Promise<void> {
  return waitForRoom(attempt, scope, { id: randomUUID() });
}

/** Nothing in a try that is over. What that has used is paid for all the same. */
function scopeOf(attempt: Attempt): Scope | undefined {
  try {
    return attempt.scope();
  } catch {
    return undefined;
  }
}

function reportsAt(scope: Scope): Map<string, number> {
  const place = `${scope.generation} ${scope.lastOrder}`;
  if (scope.reports?.place !== place) scope.reports = { place, counts: new Map() };
  return scope.reports.counts;
}

/** Whether an earlier attempt or task is known to have got beyond this point of the scope. */
function isPassedThrough({ replay, lastInheritedOrder }: Attempt, { key, lastOrder, isReplaying }: Scope): boolean {
  if (lastOrder > 0) return isReplaying || lastOrder <= lastInheritedOrder;
  return replay.records.inside(key).some(({ attempt }) => attempt !== replay.attempt);
}

/** Nothing for code that a replay or a retry only passes through. */
function reportOf(attempt: Attempt, scope: Scope | undefined, given: UsedAmounts): Fields | undefined {
  const filled = Object.entries(given).filter(([, amount]) => amount !== undefined && amount !== null);
  const amounts = Object.fromEntries(filled.map(([meter, amount]) => [meter, String(amount)]));
  if (!scope) return { id: randomUUID(), amounts };
  const { key, lastOrder } = scope;
  if (isPassedThrough(attempt, scope)) return undefined;
  const [reports, place] = [reportsAt(scope), digest([key, lastOrder, amounts])];
  const occurrence = (reports.get(place) ?? 0) + 1;
  reports.set(place, occurrence);
  const ticket = `${place}-${occurrence}`;
  // After an operation it may be about that one's result, which a replay gets without paying again.
  return { id: lastOrder > 0 ? ticket : randomUUID(), ticket, amounts, step: scope.parent && scope.label };
}

async function waitForRoom(attempt: Attempt, parkable: Scope | undefined, report: Fields): Promise<void> {
  for (let ms = await ask(attempt, report); ms > 0; ms = await ask(attempt, report)) {
    if (!parkable || parkable.open.size > 0 || parkable.wait || ms <= SHORT_WAIT_MS)
      await sleep(Math.min(ms, SHORT_WAIT_MS));
    else if (parkable.parent) await waitUntil(attempt, parkable, { until: now() + ms, isBackoff: true });
    else attempt.parkFor(ms);
    attempt.throwIfEnded(parkable);
  }
}

/** Returns how long to wait. */
async function ask(attempt: Attempt, report: Fields): Promise<number> {
  try {
    const answer = await attempt.endingIfLost(attempt.reportUsage({ ...report, acquire: true }));
    if (answer) {
      attempt.isSpent = answer.is_spent;
      return answer.wait_ms;
    }
  } catch (error) {
    if (!(error instanceof MusterError) || error.code !== "budget_spent") throw error;
    attempt.failWith(error);
  }
  throw new Interrupted();
}
