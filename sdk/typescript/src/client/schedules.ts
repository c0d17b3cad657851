// Declares, lists and deletes schedules, for a client and for a handler.

import type { Api } from "./api.js";
import { NotFound } from "./errors.js";
import { asScheduledInput } from "./inputs.js";
import { type TaskOptions, TASK_OPTIONS, warnOfUnknown } from "./options.js";
import { taskRequest } from "./submission.js";
import { resolve, type TaskType } from "./task-type.js";
import type { Fields } from "./values.js";

const OWN_OPTIONS = [
  "cron",
  "every_ms",
  "at",
  "after_ms",
  "latest_ms",
  "time_zone",
  "if_busy",
  "late_ms",
  "spread_ms",
  "conversation",
];

/** A schedule's timing (one of `cron`, `every_ms`, `at` and `after_ms`), and the options of each run's task. */
export interface ScheduleTerms extends Omit<TaskOptions, "files" | "key" | "parent_task_id" | "external_client"> {
  /** Five fields, or six with the second first, or a name such as `@daily`. */
  cron?: string | undefined;
  /** An interval of a second or more. */
  every_ms?: number | undefined;
  /** One time. With a `time_zone`, a text needs no offset. */
  at?: Date | string | undefined;
  /** One time, so long from now. Each further declaration moves it. */
  after_ms?: number | undefined;
  /** With `after_ms`: further declarations postpone the run until at most this long after the first. */
  latest_ms?: number | undefined;
  /** Such as `Europe/Berlin`. */
  time_zone?: string | undefined;
  /** What a run does if the last run's task is still open. */
  if_busy?: "skip" | "queue" | "interrupt" | undefined;
  /** How late a run may begin, as after an outage. */
  late_ms?: number | undefined;
  /** Delays each run by a part of this time that is fixed for the name. */
  spread_ms?: number | undefined;
  /**
   * Makes each run a turn of this conversation, with the input as its instruction. In a handler the default is its
   * task's.
   */
  conversation?: string | null | undefined;
}

/** The end user whose schedule it is. Without one it is the client's own. */
export interface ScheduleOwner {
  user?: string | null | undefined;
}

/** One of a schedule's times, or a run by hand. */
export interface ScheduleRun {
  due_at: string;
  outcome: "started" | "skipped" | "missed" | "refused";
  task_id: string | null;
  /** Why it has no task. */
  reason: string | null;
}

/** A stored schedule. It also has the other fields that the REST API gives. */
export interface ScheduleView extends Fields {
  name: string;
  external_client: string | null;
  conversation: string | null;
  task: Fields;
  paused: boolean;
  /** Where it may not do what was meant. The library logs these when it is declared. */
  warnings?: string[];
  /** Up to three; none while it is paused. */
  next_times: string[];
  /** The time beyond which further declarations cannot postpone its run. */
  latest_at?: string | null;
  /** The last ten, newest first. */
  runs: ScheduleRun[];
}

export const queryOf = ({ user }: ScheduleOwner): string =>
  user === undefined || user === null ? "" : `?external_client=${encodeURIComponent(user)}`;

function whole(name: string, ms: number | undefined): number | undefined {
  if (ms === undefined) return undefined;
  // JSON would make it null, which stands for the default.
  if (!Number.isFinite(ms)) throw new TypeError(`${name} must be a number of milliseconds`);
  return Math.max(0, Math.round(ms));
}

/** An undefined `conversation` is that of a handler's task. */
export function scheduleRequest(
  target: string | TaskType,
  given: unknown,
  {
    cron,
    every_ms,
    at,
    after_ms,
    latest_ms,
    time_zone,
    if_busy,
    late_ms,
    spread_ms,
    conversation,
    ...rest
  }: ScheduleTerms,
): Fields {
  // Passed on to the task, a misspelt `timezone` would leave the schedule in UTC.
  const lettersOf = (name: string): string => name.replaceAll("_", "").toLowerCase();
  const meant = Object.keys(rest).flatMap((name) => OWN_OPTIONS.filter((own) => lettersOf(own) === lettersOf(name)));
  if (meant.length > 0) throw new TypeError(`a schedule's option is spelt "${meant.join('" and "')}"`);
  warnOfUnknown("a task", rest, TASK_OPTIONS, OWN_OPTIONS);
  const terms: TaskOptions = rest;
  const [name, type] = resolve(target);
  const isPlain = conversation === null;
  const input = isPlain ? given : asScheduledInput(given, Boolean(type), terms.options !== undefined);
  const task = taskRequest(name, input, terms, Boolean(type) && isPlain);
  // `declare` checks the options as they were given, and recorded steps have their digest in that form.
  for (const [option, value] of Object.entries(terms)) if (option in task && option !== "input") task[option] = value;
  return {
    cron,
    every_ms: whole("every_ms", every_ms),
    at: at instanceof Date ? at.toISOString() : at,
    after_ms: whole("after_ms", after_ms),
    // An undefined field could change the digests of steps that earlier releases have recorded.
    ...(latest_ms !== undefined && { latest_ms: whole("latest_ms", latest_ms) }),
    time_zone,
    if_busy,
    late_ms: whole("late_ms", late_ms),
    spread_ms: whole("spread_ms", spread_ms),
    conversation,
    // A run has no random key, and is no part of the trace that has declared it.
    task: { ...task, key: terms.key, metadata: terms.metadata },
  };
}

export async function listSchedules(api: Api, path: string): Promise<ScheduleView[]> {
  return (await api.list<ScheduleView>(path)).sort((a, b) => (a.name < b.name ? -1 : 1));
}

export async function deleteSchedule(api: Api, path: string): Promise<boolean> {
  try {
    await api.request("DELETE", path);
    return true;
  } catch (error) {
    if (error instanceof NotFound && error.code === "not_found") return false;
    throw error;
  }
}
