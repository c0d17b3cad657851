// Converts Muster's timers into the schedules and queue items that an agent's code sees.

import { warnOnce } from "../client/warn-once.js";
import type { TimerEntry } from "./frames.js";
import type { RetryOptions } from "./retry.js";

/** The fields that scheduled method calls (`Schedule`) and queued method calls (`QueueItem`) have in common. */
interface Item<T> {
  id: string;
  /** The name of the hosted agent's method to call. */
  callback: string;
  payload: T;
  retry: RetryOptions;
}

/** A scheduled method call. `time` is the Unix time of the next run, in seconds. */
export type Schedule<T = unknown> = Item<T> & { time: number } & (
    | { type: "scheduled" }
    | { type: "delayed"; delayInSeconds: number }
    | { type: "cron"; cron: string }
    | { type: "interval"; intervalSeconds: number }
  );

/** A queued method call. `createdAt` is a Unix time in seconds. */
export type QueueItem<T = unknown> = Item<T> & { createdAt: number };

/** The options of `Agent.schedule` and `Agent.scheduleEvery`. */
export interface ScheduleOptions {
  /**
   * The id of the schedule. An existing schedule with the same id is replaced. Without an id, a repeating schedule that
   * `onStart` sets replaces the ones that earlier starts have set for the same method and payload.
   */
  id?: string;
  /**
   * Prevents duplicate schedules. If true, the call reuses an existing schedule that has the same type, method and
   * payload. A repeating schedule must also have the same cron expression or interval. A one-time schedule is reused
   * even if its time differs, and it keeps its original time. The default is true for cron expressions and intervals.
   */
  idempotent?: boolean;
  retry?: RetryOptions;
}

/** The filters of `Agent.getSchedules`. */
export interface ScheduleCriteria {
  id?: string;
  type?: Schedule["type"];
  timeRange?: { start?: Date; end?: Date };
}

const seconds = (ms: number) => Math.floor(ms / 1_000);

export const payloadOf = (entry: TimerEntry): unknown => (entry.no_payload ? undefined : entry.payload);

function toItem<T>(entry: TimerEntry): Item<T> {
  const { id, call, attempts, pause_ms, pause_max_ms } = entry;
  return {
    id,
    callback: call,
    payload: payloadOf(entry) as T,
    retry: { maxAttempts: attempts, baseDelayMs: pause_ms, maxDelayMs: pause_max_ms },
  };
}

export const toQueueItem = <T>(entry: TimerEntry): QueueItem<T> => ({
  ...toItem<T>(entry),
  createdAt: seconds(entry.at),
});

export function toSchedule<T>(entry: TimerEntry): Schedule<T> {
  const common = { ...toItem<T>(entry), time: seconds(entry.at) };
  if (entry.cron !== undefined) return { ...common, type: "cron", cron: entry.cron };
  if (entry.every_s !== undefined) return { ...common, type: "interval", intervalSeconds: entry.every_s };
  if (entry.after_s !== undefined) return { ...common, type: "delayed", delayInSeconds: entry.after_s };
  return { ...common, type: "scheduled" };
}

export function matches(
  schedule: Schedule,
  { id = schedule.id, type = schedule.type, timeRange: { start, end } = {} }: ScheduleCriteria,
): boolean {
  const inRange =
    schedule.time >= seconds(start?.getTime() ?? -Infinity) && schedule.time <= seconds(end?.getTime() ?? Infinity);
  return schedule.id === id && schedule.type === type && inRange;
}

/** Warns about a step after a single value, as in `0/15`. Muster ignores such a step, as Cloudflare's SDK does. */
function warnAboutIgnoredStep(cron: string): void {
  const [, first, step] = /(?:^|[\s,])(\w+)\/(\d+)/.exec(cron) ?? [];
  if (first === undefined) return;
  warnOnce(
    `in the cron expression "${cron}", ${first}/${step} means only ${first}. To repeat, write */${step} or a range ` +
      "with a step",
  );
}

export function timingOf(when: Date | number | string): Partial<TimerEntry> {
  if (when instanceof Date && !Number.isNaN(when.getTime())) return { at: when.getTime() };
  if (typeof when === "number" && Number.isFinite(when)) return { after_s: Math.max(when, 0) };
  if (typeof when === "string") {
    warnAboutIgnoredStep(when);
    return { cron: when };
  }
  throw new TypeError("A schedule needs a date, a number of seconds or a cron expression");
}
