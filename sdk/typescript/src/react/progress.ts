// Builds the progress of a task and its descendants from the chunks of their streams.
//
// Each task has its own stream. A parent's stream announces each child with a `task` part, which is how the descendants
// are found. The open questions come from the stream too: a `wait` part lists questions, and an `answer` part closes
// one of them.

import { TaskFailed } from "../client/errors.js";
import { type Json, type Part, type Question, type TaskStatus, textOf } from "../client/values.js";
import { type Chunk, PartMerger } from "./part-merger.js";

/** The output that a task and its child tasks have produced so far. */
export interface TaskProgress {
  id: string;
  /**
   * The status of the task. Until the first output arrives, the field may show `pending` even though the handler has
   * started. After the first output, the field shows `in_progress` until the task ends. This differs from the REST API,
   * where the status returns to `pending` while the task is parked (waiting, without a worker).
   */
  status: TaskStatus;
  /** The answer's text so far. */
  text: string;
  /** The output so far. Streamed fragments are merged into whole parts. */
  parts: Part[];
  /** The unanswered questions. For the top-level task, the list also includes the questions of its descendants. */
  questions: Question[];
  /** The value that the handler returned. */
  result: Json;
  /** The error, if the task failed or was cancelled. */
  failure: TaskFailed | undefined;
  /** True if the task's stream has expired. In that case, `parts` and `children` may be incomplete or empty. */
  isTruncated: boolean;
  children: ChildProgress[];
}

/** The progress of a child task. */
export interface ChildProgress extends TaskProgress {
  /** The capability name of the child task. */
  name: string;
}

/** The JSON response to a read of a task's stream. */
export interface StreamPage {
  chunks: Chunk[];
  status: TaskStatus;
  truncated: boolean;
  more: boolean;
  generation?: number;
  result?: unknown;
  error?: unknown;
}

const isOpen = (status: string): boolean => status === "pending" || status === "in_progress";

function openQuestions(parts: Part[]): Question[] {
  const open = new Map<string, Question>();
  for (const part of parts) {
    if (part.type === "wait") for (const question of part.questions) open.set(question.id, question);
    if (part.type === "answer") open.delete(part.question);
  }
  return [...open.values()];
}

export class Progress {
  readonly id: string;
  /** Whether the stream has been read to its end. */
  isComplete = false;
  isTruncated = false;
  /**
   * A value from the server that must be sent back to resume the stream. It is set only if the task continued after the
   * server was restored from a backup.
   */
  generation: number | undefined;
  #merger = new PartMerger();
  #status: TaskStatus = "pending";
  #result: unknown;
  #failure: TaskFailed | undefined;
  /** The parts from the task's history, which replace a stream that has expired. */
  #history: Part[] | undefined;
  readonly #children = new Map<string, Progress>();
  /**
   * The ids of this task and its ancestors. A `task` part that names one of them as a child is ignored, because
   * following it would loop forever.
   */
  readonly #path: string[];

  constructor(id: string, ancestors: string[] = []) {
    this.id = id;
    this.#path = [...ancestors, id];
  }

  get lastSeq(): number {
    return this.#merger.lastSeq;
  }

  add(chunk: Chunk): void {
    this.#merger.add(chunk);
    this.#advance("in_progress");
  }

  /** Discards everything that was read, because a restore from a backup may have undone it. */
  startOver(): void {
    this.#merger = new PartMerger();
    this.#status = "pending";
    this.#children.clear();
  }

  take({ chunks, status, truncated, more, generation, result, error }: StreamPage): void {
    this.generation = generation;
    for (const chunk of chunks) this.add(chunk);
    this.isTruncated ||= truncated && !this.#history;
    if (more) return;
    this.#advance(status);
    // The stream can end while the task is still running: if the server has lost chunks, it ends the stream with an
    // error.
    this.isComplete = !isOpen(status) || error !== undefined;
    this.#result = result;
    this.#failure = error === undefined ? undefined : new TaskFailed(error);
  }

  takeHistory(parts: Part[]): void {
    this.#history = parts;
    this.isTruncated = false;
  }

  /** Returns the descendants whose streams have not been read to their end. */
  unread(): Progress[] {
    return this.#descendants().filter(({ isComplete }) => !isComplete);
  }

  view(): TaskProgress {
    const parts = [...this.#parts];
    return {
      id: this.id,
      status: this.#status,
      text: textOf(parts) || (typeof this.#result === "string" ? this.#result : ""),
      parts,
      questions: isOpen(this.#status) ? openQuestions(parts) : [],
      result: this.#result,
      failure: this.#failure,
      isTruncated: this.isTruncated,
      children: [...this.#referencedChildren()].map(([child, name]) => ({ ...child.view(), name })),
    };
  }

  get #parts(): Part[] {
    return this.#history ?? this.#merger.parts;
  }

  /**
   * Updates the status, but never moves it backwards. A child's status comes both from its own stream and from its
   * parent's stream, and the parent's report may be out of date.
   */
  #advance(status: TaskStatus): void {
    if (isOpen(this.#status) && status !== "pending") this.#status = status;
  }

  #descendants(): Progress[] {
    return [...this.#referencedChildren().keys()].flatMap((child) => [child, ...child.#descendants()]);
  }

  /** Returns the children that this task's `task` parts refer to, with their names. */
  #referencedChildren(): Map<Progress, string> {
    const children = new Map<Progress, string>();
    for (const part of this.#parts) {
      if (part.type !== "task" || part.task_id === undefined || this.#path.includes(part.task_id)) continue;
      const child = this.#children.get(part.task_id) ?? new Progress(part.task_id, this.#path);
      this.#children.set(child.id, child);
      const { status } = part;
      if (status === "completed" || status === "failed" || status === "cancelled") child.#advance(status);
      children.set(child, part.name ?? "");
    }

    return children;
  }
}
