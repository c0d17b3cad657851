// Declares, lists and deletes schedules, for a client and for a handler.
//
// A schedule creates tasks at set times. If the schedule has a conversation, each run adds a turn (a message and the
// task that answers it) to that conversation.

import type { Api } from "../http/api.js";
import { NotFound } from "../errors.js";
import { checkOptionNames } from "../option-names.js";
import { asScheduledInput } from "../typed/inputs.js";
import { type TaskOptions, TASK_OPTIONS } from "./options.js";
import { taskRequest } from "./submission.js";
import { splitTarget, type TaskType } from "../typed/task-type.js";
import type { Fields } from "../values.js";

export const SCHEDULE_OPTIONS = [
  ...TASK_OPTIONS,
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

/**
 * The timing of a schedule and the options for the tasks that it creates. Set exactly one of `cron`, `every_ms`, `at`
 * and `after_ms`.
 */
export interface ScheduleTerms extends Omit<TaskOptions, "files" | "key" | "parent_task_id" | "external_client"> {
  /**
   * A cron expression with five fields, or a shortcut such as `@daily`. In an expression with six fields, the first
   * field is the seconds.
   */
  cron?: string | undefined;
  /** The interval between runs. The minimum is one second. */
  every_ms?: number | undefined;
  /** Runs once at this time. A string must include a UTC offset unless you set `time_zone`. */
  at?: Date | string | undefined;
  /** Runs once after this delay. Calling `schedule` again with the same name restarts the delay. */
  after_ms?: number | undefined;
  /**
   * Use this option with `after_ms` to limit the total delay. Each call to `schedule` restarts the `after_ms` timer, so
   * frequent calls could postpone the run forever. With `latest_ms: 60_000`, the run becomes due at most one minute
   * after the first call.
   */
  latest_ms?: number | undefined;
  /** The time zone for `cron` and `at`, such as `Europe/Berlin`. The default is UTC. */
  time_zone?: string | undefined;
  /**
   * Specifies what happens if the schedule becomes due before its previous task has ended.
   *
   * With `if_busy: "skip"`, Muster skips a run if the schedule's previous task is still open. With "queue", Muster
   * creates the new task anyway. With "interrupt", Muster cancels the previous task first. The default is "skip" for
   * repeating schedules and "queue" for one-time schedules.
   */
  if_busy?: "skip" | "queue" | "interrupt" | undefined;
  /**
   * Muster skips a run that is overdue by more than this duration, for example after an outage. Muster records the
   * missed run, and raises the alert `failing_schedules`.
   */
  late_ms?: number | undefined;
  /**
   * Delays each run by up to this duration, so that many schedules do not start at once. Muster computes the delay from
   * the schedule's name, so all runs of one schedule have the same delay.
   */
  spread_ms?: number | undefined;
  /**
   * Each run adds a turn to this conversation. The input becomes the turn's message, which is hidden from the end user.
   * In a handler, the default is the conversation of the current task.
   */
  conversation?: string | null | undefined;
}

/** Specifies the end user who owns a schedule. If you omit `user`, the schedule belongs to your client's agent. */
export interface ScheduleOwner {
  user?: string | null | undefined;
}

/** One run of a schedule, started either automatically or manually. */
export interface ScheduleRun {
  due_at: string;
  outcome: "started" | "skipped" | "missed" | "refused";
  task_id: string | null;
  /** The reason why the run did not create a task. */
  reason: string | null;
}

/** A stored schedule. The object also contains all other fields that the REST API returns. */
export interface ScheduleView extends Fields {
  name: string;
  external_client: string | null;
  conversation: string | null;
  task: Fields;
  paused: boolean;
  /** The times of up to three upcoming runs. The list is empty while the schedule is paused. */
  next_times: string[];
  /**
   * The latest time to which repeated `schedule` calls can postpone this schedule's run. Muster calculates this time
   * from the `latest_ms` option.
   */
  latest_at?: string | null;
  /** The last ten runs, newest first. */
  runs: ScheduleRun[];
}

export function queryOf(owner: ScheduleOwner): string {
  checkOptionNames("a schedule's method", owner, ["user"]);
  const { user } = owner;
  return user === undefined || user === null ? "" : `?external_client=${encodeURIComponent(user)}`;
}

function wholeMilliseconds(name: string, ms: number | undefined): number | undefined {
  if (ms === undefined) return undefined;
  // JSON would turn NaN or Infinity into null, and the server would silently use the default.
  if (!Number.isFinite(ms)) throw new TypeError(`${name} must be a number of milliseconds`);
  return Math.max(0, Math.round(ms));
}

/** Builds a schedule's request. An undefined `conversation` means the conversation of the handler's task. */
export function scheduleRequest(
  target: string | TaskType,
  rawInput: unknown,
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
  const taskOptions: TaskOptions = rest;
  const [name, type] = splitTarget(target);
  const isStandalone = conversation === null;
  const input = isStandalone ? rawInput : asScheduledInput(rawInput, Boolean(type), taskOptions.options !== undefined);
  const task = taskRequest(name, input, taskOptions, Boolean(type) && isStandalone);

  // `taskRequest` has converted some options. Put the original values back, for two reasons. First, `declare` has to
  // validate the original values. Second, a replay finds a recorded `schedule` step by the hash of this request, and
  // existing tasks computed that hash from the original values.
  for (const [option, value] of Object.entries(taskOptions)) {
    if (option in task && option !== "input") task[option] = value;
  }

  return {
    cron,
    every_ms: wholeMilliseconds("every_ms", every_ms),
    at: at instanceof Date ? at.toISOString() : at,
    after_ms: wholeMilliseconds("after_ms", after_ms),
    // Omit the field if it is unset. Otherwise the request's hash could differ from the hash that a parked task has
    // recorded for this step.
    ...(latest_ms !== undefined && { latest_ms: wholeMilliseconds("latest_ms", latest_ms) }),
    time_zone,
    if_busy,
    late_ms: wholeMilliseconds("late_ms", late_ms),
    spread_ms: wholeMilliseconds("spread_ms", spread_ms),
    conversation,
    // Remove the random idempotency key and the trace context that `taskRequest` added. Neither should apply to the
    // schedule's future runs.
    task: { ...task, key: taskOptions.key, metadata: taskOptions.metadata },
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
