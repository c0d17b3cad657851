// Reports the schedules that `onStart` duplicates. That hook runs each time the instance wakes, and the schedules of
// earlier starts are still stored.

import { warnOnce } from "../client/warn-once.js";
import type { TimerEntry } from "./frames.js";
import { toSchedule } from "./schedule.js";

/** A schedule that `onStart` has created or reused. */
export interface TimerOfStart {
  entry: TimerEntry;
  /** Whether the code has said how to treat duplicates, with the option `id` or `idempotent`. */
  isExplicit: boolean;
}

const repeats = (entry: TimerEntry): boolean => entry.cron !== undefined || entry.every_s !== undefined;

const workOf = (entry: TimerEntry): string => JSON.stringify([entry.call, toSchedule(entry).type, entry.payload]);

/** Warns if an earlier schedule does the same work as one of this start. `stored` lists all current schedules. */
export function warnAboutDuplicateTimers(className: string, ofStart: TimerOfStart[], stored: TimerEntry[]): void {
  const ownIds = new Set(ofStart.map(({ entry }) => entry.id));
  const earlierWork = new Set<string>();
  for (const entry of stored) {
    // A one-time schedule that is due may have woken the instance. The new one is then its successor.
    if (!ownIds.has(entry.id) && (repeats(entry) || entry.at > Date.now())) earlierWork.add(workOf(entry));
  }

  for (const { entry, isExplicit } of ofStart) {
    if (isExplicit || !earlierWork.has(workOf(entry))) continue;
    const remedy = repeats(entry)
      ? "Cancel the schedule that you no longer want. A schedule that has an `id` is replaced when its timing changes"
      : "onStart runs each time the instance wakes, so pass the option `id` or `idempotent`";
    warnOnce(
      `${className}.onStart has scheduled ${entry.call}(), but an earlier schedule calls that method with the same ` +
        `payload. Both will run. ${remedy}`,
    );
  }
}
