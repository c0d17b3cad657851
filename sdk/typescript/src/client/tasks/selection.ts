// Finds tasks by a filter, and retries, cancels, answers or notifies all of them.

import type { Api } from "../http/api.js";
import { Conflict } from "../errors.js";
import { checkOptionNames } from "../option-names.js";
import type { Tags } from "./options.js";
import { explicitEntries } from "./unset-values.js";
import { type Fields, type OpenQuestion, randomKey, type TaskView } from "../values.js";

/**
 * The filters for selecting tasks. `created_after` and `created_before` also accept a date string, or a duration such
 * as "2h", which means two hours ago.
 */
export interface TaskFilter {
  capability?: string;
  created_after?: Date | string;
  created_before?: Date | string;
  /** The `type` of the task's error. */
  error_type?: string;
  /** The name of the step that caused the task to fail. */
  failed_step?: string;
  /** `pending`, `in_progress`, `completed`, `failed` or `cancelled`. */
  status?: string;
  tags?: Tags;
  user?: string;
}

/**
 * Filters questions by the properties of the task that asked them. `created_after` and `created_before` also accept a
 * date string, or a duration such as "2h", which means two hours ago.
 */
export type QuestionFilter = Pick<TaskFilter, "capability" | "created_after" | "created_before" | "tags" | "user">;

/** The options of `Client.tasks`. */
export interface TaskListOptions extends TaskFilter {
  /** The maximum number of tasks to return. The default is 100. */
  limit?: number;
  /** If true, the list also includes child tasks at any depth. */
  descendants?: boolean;
}

/** The task filters and other options of `Client.bulk`. */
export interface BulkOptions extends TaskFilter {
  /** The id of the question to answer. Only the `answer` action uses this option. */
  question?: string;
  /** The answer that `client.bulk("answer", …)` sends to each matching task. Other actions do not use this option. */
  value?: unknown;
  /** If true, the matching tasks are counted but not changed. */
  dryRun?: boolean;
  /** Called after every 100 tasks. */
  onProgress?: (result: BulkResult) => void;
}

/** The progress of a bulk action. */
export interface BulkResult {
  /** The number of tasks that matched when the action started. The count is capped at 10,000. */
  matching: number;
  /** The number of tasks to which the action has been applied. */
  done: number;
  /** The tasks for which the action was rejected. Each entry has a `task_id`, a `code` and a `message`. */
  refused: { task_id: string; code: string; message: string }[];
}

const QUESTION_FIELDS: Record<keyof QuestionFilter, string> = {
  capability: "capability",
  created_after: "created_after",
  created_before: "created_before",
  tags: "tags",
  user: "external_client",
};

const FIELDS: Record<keyof TaskFilter, string> = {
  ...QUESTION_FIELDS,
  error_type: "error_type",
  failed_step: "failed_step",
  status: "status",
};

/** Converts a filter to request fields. `names` maps each filter to its name in the API. */
export function filterFields(filter: object, names: Record<string, string> = FIELDS): Record<string, string> {
  const entries = Object.entries(filter).map(([name, value]: [string, TaskFilter[keyof TaskFilter] | null]) => {
    // Silently ignoring an empty filter would select more tasks than intended.
    if (value === undefined || value === null) {
      throw new TypeError(`${name}: ${value} is not a valid task filter. The value must not be null or undefined`);
    }

    const field = names[name];
    if (value instanceof Date) return [field, value.toISOString()];
    return [field, typeof value === "object" ? JSON.stringify(explicitEntries(value)) : `${value}`];
  });

  return Object.fromEntries(entries) as Record<string, string>;
}

export async function listTasks(api: Api, options: TaskListOptions): Promise<TaskView[]> {
  checkOptionNames("tasks()", options, [...Object.keys(FIELDS), "limit", "descendants"]);
  const { limit, descendants, ...filter } = options;
  const query = new URLSearchParams(filterFields(filter));
  if (descendants) query.set("descendants", "true");
  return api.listNewest(`/api/v1/tasks?${query.toString()}`, limit, "tasks");
}

export async function listQuestions(api: Api, filter: QuestionFilter): Promise<OpenQuestion[]> {
  checkOptionNames("questions()", filter, Object.keys(QUESTION_FIELDS));
  const query = new URLSearchParams(filterFields(filter, QUESTION_FIELDS));
  return api.list(`/api/v1/questions?${query.toString()}`);
}

export async function bulk(api: Api, action: string, options: BulkOptions): Promise<BulkResult> {
  checkOptionNames("bulk()", options, [...Object.keys(FIELDS), "question", "value", "dryRun", "onProgress"]);
  const { question, value, dryRun, onProgress, ...filter } = options;
  const request = { action, question, value, dry_run: dryRun, ...filterFields(filter) };
  let result: BulkResult | undefined;
  let cursor: string | null = null;

  do {
    const page: BulkResult & { cursor: string | null } = await api.request("POST", "/api/v1/tasks/bulk", {
      ...request,
      cursor,
    });
    const { matching, done, refused } = result ?? { matching: page.matching, done: 0, refused: [] };
    result = { matching, done: done + page.done, refused: [...refused, ...page.refused] };
    onProgress?.(result);
    cursor = page.cursor;
  } while (cursor);

  return result;
}

/** The options of `notify`. */
export interface NotifyOptions {
  /**
   * An idempotency key. A task ignores an event if it already received an event with the same name and key. If the body
   * differs, the event is rejected with `idempotency_mismatch`.
   */
  key?: string | undefined;
}

/**
 * Builds an event's request. If the caller gives no idempotency key, a random one is used, so that the library can
 * safely retry the request.
 */
export function eventRequest(name: string, body: unknown, options: NotifyOptions): Fields {
  checkOptionNames("notify()", options, ["key"]);
  return { name, body, key: options.key || randomKey() };
}

export async function notify(api: Api, tags: Tags, event: Fields): Promise<number> {
  const refused: BulkResult["refused"] = [];
  let count = 0;
  let cursor: string | null = null;

  do {
    const page: { tasks: number; refused: typeof refused; cursor: string | null } = await api.request(
      "POST",
      "/api/v1/events",
      { ...event, tags: explicitEntries(tags), cursor },
    );
    count += page.tasks;
    refused.push(...page.refused);
    cursor = page.cursor;
  } while (cursor);

  const [first] = refused;
  if (!first) return count;
  throw new Conflict(
    `${count} tasks received the event, but ${refused.length} rejected it: ${first.message}`,
    first.code,
    { refused },
  );
}
