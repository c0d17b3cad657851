// The types of the parts that make up a task's output. The `type` field distinguishes them.

import type { Fields, Json, Question } from "../values.js";

/** The fields that any part may have. */
type Common = {
  id?: string | undefined;
  name?: string | undefined;
  /**
   * A part can be streamed in several fragments. This field is true on the last fragment.
   *
   * After a fragment with `done: true`, the next fragment starts a new part.
   */
  done?: boolean | undefined;
  /**
   * If a child task or a nested AI agent wrote this part, this field identifies the writer. For example, a nested agent
   * appears in the stream as the part `{ type: "task", id: "research" }`. The parts that this agent writes then have
   * `parent: "research"`.
   */
  parent?: string | undefined;
  /** Additional fields for a specific protocol, such as the AI SDK protocol. */
  extra?: Fields | undefined;
  /** The sequence number of the part. This field is present only on parts that you read from a stream. */
  seq?: number;
};

/** A piece of the answer's text. */
export type TextPart = Common & { type: "text"; text: string };
/** A piece of the model's reasoning. */
export type ReasoningPart = Common & { type: "reasoning"; text?: string | undefined };
/**
 * A tool call. To stream long arguments, write several `tool_call` parts with the same `id`, each with the next piece
 * of the `arguments` string. Only the first part needs a `name`.
 */
export type ToolCallPart<Arguments = string> = Common & {
  type: "tool_call";
  id: string;
  arguments?: Arguments | undefined;
};
/**
 * The result of a tool call. The `call` field contains the id of the tool call. The part also has one of the fields
 * `output`, `error` or `denied`.
 */
export type ToolResultPart = Common & {
  type: "tool_result";
  call: string;
  output?: Json;
  error?: Json;
  denied?: boolean | undefined;
};
/** A stored file or an external URL. Muster never fetches external URLs. */
export type FilePart = Common & {
  type: "file";
  url: string;
  media_type: string;
  /**
   * The id of the stored file. The library sets this field when it loads a file for a conversation history. The `url`
   * field then contains the file's content or a signed URL, instead of the usual `muster:file:<id>`.
   */
  file_id?: string | undefined;
  /** The encoding of a text file in a conversation history, such as `windows-1252`. It is absent for UTF-8. */
  charset?: string | undefined;
  size?: number | undefined;
};
/** Custom JSON data. Set `transient` to omit the part from the conversation history. */
export type DataPart = Common & { type: "data"; name: string; data: Json; transient?: boolean | undefined };
/** The status of delegated work, such as a child task or a nested AI agent. */
export type TaskPart = Common & { type: "task"; id: string; status?: string; task_id?: string | undefined };
/**
 * A steering message that the handler has read. A steering message is user input that was sent while the task was
 * running. The history of a cancelled turn also has the messages that the handler did not read. Their `unread` field is
 * true.
 */
export type MessagePart = Common & { type: "message"; id: string; text: string; unread?: boolean };
/** A part that carries output in the format of another protocol, such as an AG-UI event. */
export type RawPart = Common & { type: "raw"; protocol: string; event: Json };
/**
 * Marks the point in the stream at which a step finished. If the worker dies later, another worker can continue the
 * output from this point. `task.step` writes this part.
 */
export type StepPart = Common & { type: "step" };
/** Lists the questions that the task is now waiting on. Only the server writes this part. */
export type WaitPart = Common & { type: "wait"; questions: Question[]; expires_at: string };
/**
 * The answer to a question. The field `by` contains "client" if a client answered, or "default" if the default answer
 * was used. Only the server writes this part.
 */
export type AnswerPart = Common & {
  type: "answer";
  question: string;
  value?: Json;
  error?: Json;
  reason?: string;
  by: string;
  /** Set on the answer to a question for staff. End users receive such an answer without its content. */
  to?: "owner";
  task_id?: string;
};
/**
 * Signals that a new attempt, that is, a new run of the task's handler, has started. The `keep_seq` field marks the end
 * of the output that is still valid. For example, if `keep_seq` is 7, discard the parts that you have already received
 * with a `seq` of 8 or higher. However, keep the parts of type `wait` and `answer`, which record the task's questions
 * and their answers.
 *
 * If the `restored` field is true, the server was restored from a backup, and you must discard all earlier parts.
 */
export type RestartPart = Common & { type: "restart"; keep_seq: number; restored?: boolean };

/** Any part that a handler can write. A handler can pass the arguments of a tool call as an object. */
export type WorkerPart<Arguments = unknown> =
  | TextPart
  | ReasoningPart
  | ToolCallPart<Arguments>
  | ToolResultPart
  | FilePart
  | DataPart
  | TaskPart
  | MessagePart
  | RawPart;

/** @hidden */
type FieldOf<Union> = Union extends unknown ? keyof Union : never;
/** Lets you read a field of a union, such as `part.text`, without first narrowing on `type`. */
type Exclusive<Union, Field extends PropertyKey = FieldOf<Union>> = Union extends unknown
  ? Union & { [Name in Exclude<Field, keyof Union>]?: undefined }
  : never;

/** Any part that a client can read from a stream. */
export type Part = Exclusive<WorkerPart<string> | StepPart | WaitPart | AnswerPart | RestartPart>;
