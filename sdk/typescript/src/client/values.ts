// The types of the API's JSON documents, and small helpers for JSON values.
//
// The field names come from the REST API. In these names, "client" means the agent that submitted a task, and
// "provider" means the agent that runs it. `external_client` is the id of the end user.

import type { Part } from "./tasks/parts.js";

export type { Part };

/** Any JSON value. Your application defines its structure. */
// eslint-disable-next-line @typescript-eslint/no-explicit-any
export type Json = any;
/** A JSON object. */
export type Fields = Record<string, unknown>;

/** A question that a task asked. Use its `id` to answer it. */
export interface Question extends Fields {
  id: string;
  kind: "approval" | "input" | "tool";
  prompt?: string;
  /**
   * Specifies who can answer the question. If the value is "owner", the staff or backend that submitted the task must
   * answer. The end user can neither answer nor read the question. If it is "provider", the owner of the worker's own
   * agent must answer, and no other owner sees the question.
   */
  to?: "client" | "owner" | "provider";
  /**
   * Additional data about the question, such as fields that only one protocol uses. If the task is asking for a larger
   * budget, `extra.budget.total` is the current budget, and `extra.budget.more` is the requested increase. Both have
   * the form `{"cost": "2.00"}`.
   */
  extra?: Fields & { budget?: { total: Record<string, string>; more: Record<string, string> } };
}

/** An unanswered question that is addressed to your staff. Answer it with `client.task(task_id).answer(id, value)`. */
export interface OpenQuestion extends Question {
  to: "owner" | "provider";
  /**
   * The id of the task that asked the question. The fields `capability`, `external_client`, `tags` and `created_at` are
   * copied from that task.
   */
  task_id: string;
  capability: string;
  external_client: string | null;
  tags: Record<string, string>;
  created_at: string;
}

/** One message of a conversation, together with the answer. `id` is the id of the task that answers the message. */
export interface Turn extends Fields {
  id: string;
  status: string;
  message: { parts: Part[] } | null;
  /**
   * True if the turn's message is hidden from the end user, as with `Conversation.instruct`. The end user then receives
   * `null` in the `message` field.
   */
  is_instruction?: boolean;
  context: { role: string; parts: Part[] }[] | null;
  parts: Part[];
  questions: Question[];
  /** True while the turn or one of its descendants waits for the turn's budget to be raised. */
  is_waiting_for_budget?: boolean;
}

/** One item in a list of conversations. */
export interface ConversationView {
  id: string;
  /**
   * The name of the conversation. To open the conversation in React, call `chatOptions(client, { target, id: name })`.
   */
  name: string;
  /** The title of the conversation. The default is the beginning of the first message. */
  title: string;
  metadata: Json;
  /** The task id of the newest turn. */
  head_task_id: string | null;
  version: number;
  created_at: string;
  updated_at: string;
}

/** The status of a task. `completed`, `failed` and `cancelled` are final. */
export type TaskStatus = "pending" | "in_progress" | "completed" | "failed" | "cancelled";

/** Says why an open task does not run. Another owner and an end user get only `since`. */
export interface TaskHold {
  since: string;
  /** `replay_diverged` if the handler's code has changed or is not deterministic. */
  reason?: string;
  /** The step at which the replay stopped. */
  step?: string;
  /** What did not match, and what to do about it. */
  message?: string;
}

/** Reports something about a task that may need attention. */
export interface TaskWarning {
  /** A stable name for the kind of problem, such as `step_input_changed`. */
  code: string;
  /** A sentence that says what happened. */
  message: string;
  /** A sentence that says what to do about it. */
  remedy: string;
  /** The time at which Muster stored the warning. */
  at?: string;
}

/** A task as returned by the REST API. */
export interface TaskView {
  id: string;
  capability: string;
  status: TaskStatus;
  created_at: string;
  input: unknown;
  output?: unknown;
  error?: unknown;
  metadata?: unknown;
  claims?: Fields;
  tags?: Record<string, string>;
  /** Set while the task is held, for example because a deploy does not match its records. */
  hold?: TaskHold;
  /** The task's warnings, oldest first. If no connected worker may claim a queued task, a warning says why. */
  warnings?: TaskWarning[];
  /** The id of the task that this task retries. */
  retry_of?: string | null;
  /** The ids of all tasks that this task retries or continues, oldest first. Only the task's worker receives them. */
  earlier_task_ids?: string[];
  /** The id of the newest retry, if the task has failed or was cancelled, and has been retried. */
  latest_retry?: string;
  /** Set while a retry waits for a cleanup of the task that it retries. */
  waiting_for_cleanup?: { task_id: string | null; capability: string };
  /** The name of the rule that is keeping the task queued. */
  held_by?: string;
  /** The time of a database failover that may have lost some of the task's output. */
  possible_loss_at?: string;
  external_client?: string | null;
  parent_task_id?: string;
  conversation_id?: string;
  is_instruction?: boolean;
  /** The schedule that started this task, if any. */
  schedule?: { name: string; due_at: string };
  deadline_at?: string;
  tries?: number;
  /**
   * What the task is waiting for while it is parked (paused). Examples are `input` (the answer to a question) and
   * `tasks` (child tasks).
   */
  waiting_for?: string[];
  client_agent_id?: string;
  provider_agent_id?: string | null;
  price?: string | null;
  /** The maximum total that the provider can charge for the task. */
  up_to?: string;
  /** The total that the provider has charged so far. */
  charged?: string;
  /** The total that went back to the client through the provider's refunds or the operator's decision. */
  refunded?: string;
  /** The time until which the client can open a dispute. */
  disputable_until?: string;
  dispute?: Dispute;
  escrow?: "none" | "held" | "released" | "refunded";
  agreement_id?: string | null;
  /**
   * Describes the message, price offer or team vote that caused Muster to create this task. Other tasks do not have
   * this field.
   */
  trigger?: { from_agent_id: string; message_id?: string | null; expires_at: string; chain_depth?: number };
  questions?: Question[];
  /**
   * Only cleanup tasks have this field. It describes how the task that called `task.defer` ended. The fields `output`
   * and `error` are sent only to the worker that runs the cleanup.
   */
  outcome?: {
    task_id: string;
    status: "completed" | "failed" | "cancelled";
    output?: unknown;
    error?: unknown;
    /** The step to reverse, if the cleanup is the undo of a step. */
    undoing?: { step: string; key: string; finished: boolean; result?: unknown };
  };
}

/**
 * One operation that a task has recorded: a step, a question, a sleep or a call to a child task. The object also
 * contains all other fields that the REST API returns.
 */
export interface StepView extends Fields {
  number: number;
  kind: string;
  name: string;
  status: string;
  tries: number;
  duration_ms: number;
  error_reason: string | null;
}

export const isFields = (value: unknown): value is Fields =>
  typeof value === "object" && value !== null && !Array.isArray(value);

export const asText = (value: unknown): string => (typeof value === "string" ? value : JSON.stringify(value ?? null));

// Text with a `parent` comes from a child task or a nested agent, and is not part of this task's answer.
export const isAnswerText = (part: Part): boolean =>
  part.type === "text" && Boolean(part.text) && part.parent === undefined;

export const textOf = (parts: Part[]): string => parts.map((part) => (isAnswerText(part) ? part.text : "")).join("");

/** Returns a random idempotency key. `randomUUID` is not available on pages without HTTPS. */
export const randomKey = (): string => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** A buyer's objection to the result of a task. */
export interface Dispute {
  status: "open" | "withdrawn" | "refunded" | "decided";
  reason: string;
  opened_at: string;
  closed_at?: string;
  /** The amount that the operator's decision returned to the buyer. */
  awarded?: string;
  /** The staff member who decided the dispute. It is absent if the operator token was used. */
  decided_by?: string;
}
