// The API's documents.

import type { Part } from "./parts.js";

export type { Part };

/** JSON whose form only the application knows. */
// eslint-disable-next-line @typescript-eslint/no-explicit-any
export type Json = any;
/** A JSON object. */
export type Fields = Record<string, unknown>;

/** What a task has asked, with the `id` under which it is answered. */
export interface Question extends Fields {
  id: string;
  kind: "approval" | "input" | "tool";
  prompt?: string;
  /** Who may answer it. An end user may not answer a question that is for the `owner`. */
  to?: "client" | "owner";
  /** Other fields, by protocol. A budget's question has `budget`, with decimal strings by meter. */
  extra?: Fields & { budget?: { total: Record<string, string>; more: Record<string, string> } };
}

/** A question that waits for staff. `client.task(task_id).answer(id, value)` answers it. */
export interface OpenQuestion extends Question {
  to: "owner";
  /** The task that asks. `capability`, `external_client`, `tags` and `created_at` are that task's. */
  task_id: string;
  capability: string;
  external_client: string | null;
  tags: Record<string, string>;
  created_at: string;
}

/** A message of a conversation, with the parts of its answer. Its `id` is that of its task. */
export interface Turn extends Fields {
  id: string;
  status: string;
  message: { parts: Part[] } | null;
  /** Whether its message is an instruction. An end user then gets `message` as `null`. */
  is_instruction?: boolean;
  context: { role: string; parts: Part[] }[] | null;
  parts: Part[];
  questions: Question[];
}

/** A conversation in a list. */
export interface ConversationView {
  id: string;
  /** The `id` of its chat. */
  name: string;
  /** At first, the beginning of the first message. */
  title: string;
  metadata: Json;
  /** The task of its newest turn. */
  head_task_id: string | null;
  version: number;
  created_at: string;
  updated_at: string;
}

/** Where a task stands. The last three are final. */
export type TaskStatus = "pending" | "in_progress" | "completed" | "failed" | "cancelled";

/** A task as the REST API shows it. */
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
  /** The rule that it waits for. */
  held_by?: string;
  external_client?: string | null;
  parent_task_id?: string;
  conversation_id?: string;
  is_instruction?: boolean;
  /** The schedule that has started it. */
  schedule?: { name: string; due_at: string };
  deadline_at?: string;
  tries?: number;
  /** Why it is parked, such as `input` or `tasks`. */
  waiting_for?: string[];
  client_agent_id?: string;
  provider_agent_id?: string | null;
  price?: string | null;
  /** The most that its provider may charge. */
  up_to?: string;
  /** How much of `up_to` has been paid. */
  charged?: string;
  escrow?: "none" | "held" | "released" | "refunded";
  agreement_id?: string | null;
  /** Set if it handles a message, an offer or a vote. */
  trigger?: { from_agent_id: string; message_id?: string | null; expires_at: string };
  questions?: Question[];
  /** Set if it is a cleanup. Only its worker gets the `output` and `error` of the task that deferred it. */
  outcome?: { task_id: string; status: "completed" | "failed" | "cancelled"; output?: unknown; error?: unknown };
}

/** A step, question, call or sleep of a task. It also has the other fields that the REST API gives. */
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

export const isAnswerText = (part: Part): boolean =>
  part.type === "text" && Boolean(part.text) && part.parent === undefined;

export const textOf = (parts: Part[]): string => parts.map((part) => (isAnswerText(part) ? part.text : "")).join("");

/** Not `randomUUID`, which pages without HTTPS lack. */
export const randomKey = (): string => crypto.getRandomValues(new Uint32Array(4)).join("-");
