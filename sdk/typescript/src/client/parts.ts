// The parts of a task's output, which their `type` tells apart.

import type { Fields, Json, Question } from "./values.js";

/** The fields that any part may have. */
type Common = {
  id?: string | undefined;
  name?: string | undefined;
  /** Says that the part is complete, so that no later one extends it. */
  done?: boolean | undefined;
  /** The id of the `task` part of the sub-agent that has written it. */
  parent?: string | undefined;
  /** Fields for a particular protocol, such as the AI SDK's. */
  extra?: Fields | undefined;
  /** Its place in the stream, which only a reader gets. */
  seq?: number;
};

/** A piece of the answer's text. */
export type TextPart = Common & { type: "text"; text: string };
/** A piece of the model's thinking. */
export type ReasoningPart = Common & { type: "reasoning"; text?: string | undefined };
/** A call of a tool. A later part with the same id continues its `arguments`, and needs no `name`. */
export type ToolCallPart<Arguments = string> = Common & {
  type: "tool_call";
  id: string;
  arguments?: Arguments | undefined;
};
/** The result of the tool call whose id is `call`. It has `output`, `error` or `denied`. */
export type ToolResultPart = Common & {
  type: "tool_result";
  call: string;
  output?: Json;
  error?: Json;
  denied?: boolean | undefined;
};
/** A stored file, or a link that Muster never fetches. */
export type FilePart = Common & {
  type: "file";
  url: string;
  media_type: string;
  /** The id of a stored file whose `url` is its content or a signed address. */
  file_id?: string | undefined;
  size?: number | undefined;
};
/** Your own JSON. If it is `transient`, the history leaves it out. */
export type DataPart = Common & { type: "data"; name: string; data: Json; transient?: boolean | undefined };
/** The status of a sub-agent or a child task. */
export type TaskPart = Common & { type: "task"; id: string; status?: string; task_id?: string | undefined };
/** A steering message that the handler has taken. */
export type MessagePart = Common & { type: "message"; id: string; text: string };
/** An event that only one protocol knows. */
export type RawPart = Common & { type: "raw"; protocol: string; event: Json };
/** A point from which any worker can continue the task. `task.step` writes it. */
export type StepPart = Common & { type: "step" };
/** The questions that the task has begun to wait for. Only the server writes it. */
export type WaitPart = Common & { type: "wait"; questions: Question[]; expires_at: string };
/** The answer to a question, `by` the `client` or by `default`. Only the server writes it. */
export type AnswerPart = Common & {
  type: "answer";
  question: string;
  value?: Json;
  error?: Json;
  reason?: string;
  by: string;
  task_id?: string;
};
/** Another attempt has begun. Discard the parts after `keep_seq`, except `wait` and `answer`; with `restored`, all. */
export type RestartPart = Common & { type: "restart"; keep_seq: number; restored?: boolean };

/** What a handler may write. It may give a call's arguments as an object. */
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
/** The same union, but a field such as `part.text` can be read before `type` is looked at. */
type Exclusive<Union, Field extends PropertyKey = FieldOf<Union>> = Union extends unknown
  ? Union & { [Name in Exclude<Field, keyof Union>]?: undefined }
  : never;

/** What a caller reads. */
export type Part = Exclusive<WorkerPart<string> | StepPart | WaitPart | AnswerPart | RestartPart>;
