// Finds the schedules that `onStart` duplicates. That hook runs each time the instance wakes, and the schedules of
// earlier starts are still stored.

import { warnOnce } from "../client/warn-once.js";
import type { TimerEntry } from "./frames.js";
import { toSchedule } from "./schedule.js";

/** A schedule that `onStart` has created or reused. */
export interface TimerOfStart {
  entry: TimerEntry;
  /** Whether the code has said how to treat duplicates. */
  isExplicit: boolean;
}

export const repeats = (entry: Partial<TimerEntry>): boolean => entry.cron !== undefined || entry.every_s !== undefined;

const workOf = (entry: TimerEntry): string =>
  JSON.stringify([entry.call, repeats(entry) || toSchedule(entry).type, entry.payload]);

/** A reused timer of unknown origin replaces nothing. Its timing has not changed, so it has no predecessor. */
const mayHaveDuplicates = ({ entry, isExplicit }: TimerOfStart): boolean =>
  !isExplicit && (!repeats(entry) || entry.kept !== undefined);

/** Returns the earlier schedules that do the same work as one of this start. `stored` lists all current schedules. */
export function findDuplicateTimers(ofStart: TimerOfStart[], stored: TimerEntry[]): TimerEntry[] {
  const ownIds = new Set(ofStart.map(({ entry }) => entry.id));
  const ownWork = new Set(ofStart.filter(mayHaveDuplicates).map(({ entry }) => workOf(entry)));
  // A one-time schedule that is due may have woken the instance. The new one is then its successor.
  const isCandidate = (entry: TimerEntry) => (repeats(entry) ? !entry.kept : entry.at > Date.now());
  return stored.filter((entry) => !ownIds.has(entry.id) && isCandidate(entry) && ownWork.has(workOf(entry)));
}

export function warnAboutDuplicateTimer(className: string, { call }: TimerEntry): void {
  warnOnce(
    `${className}.onStart has scheduled ${call}(), but an earlier schedule calls that method with the same payload. ` +
      "Both will run. onStart runs each time the instance wakes, so pass the option `id` or `idempotent`",
  );
}
