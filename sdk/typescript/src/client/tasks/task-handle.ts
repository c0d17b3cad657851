// The client's handle for a task and its output stream.
//
// The output is read as server-sent events. The first event, `stream.joined`, says how much output the server has
// already stored (`seq`), and whether the stream has expired (`truncated`).

import { type Api, pathOf } from "../http/api.js";
import { NotFound, Restarted, TaskFailed } from "../errors.js";
import { checkOptionNames } from "../option-names.js";
import type { Amounts, TaskOptions } from "./options.js";
import { QueueWatch } from "./queue-watch.js";
import { eventRequest, type NotifyOptions } from "./selection.js";
import { decodeOutput, type TaskType } from "../typed/task-type.js";
import { explicitOptions } from "./unset-values.js";
import type { TaskUsage } from "./usage.js";
import {
  isAnswerText,
  type Json,
  type Part,
  type Question,
  randomKey,
  type StepView,
  type TaskView,
} from "../values.js";

/** The options for reading a task's answer. */
export interface ReadOptions {
  /** Abort this signal to stop reading. The task keeps running. */
  signal?: AbortSignal;
}

export type StreamEvent =
  | { event: "stream.joined"; seq: number; truncated: boolean }
  | { event: "stream.restart"; keep_seq: number; restored?: boolean }
  | { event: "stream.chunk"; seq: number; content: string; part?: Part }
  | { event: "stream.error"; error: unknown }
  | { event: "stream.done"; result: unknown };

/** A handle for reading and controlling a submitted task. `Client.submit` and `Client.task` return a handle. */
export class TaskHandle<Output = Json> {
  readonly id: string;
  /**
   * True if a task with the same idempotency `key` already existed. If the value is true, Muster created no new task,
   * and the handle refers to the existing task.
   */
  readonly existed: boolean;
  readonly #api: Api;
  readonly #path: string;
  readonly #type: TaskType | undefined;
  readonly #queueWatch: QueueWatch;

  /** @internal */
  constructor(api: Api, id: string, existed = false, type?: TaskType) {
    this.id = id;
    this.existed = existed;
    this.#api = api;
    this.#path = pathOf("tasks", id);
    this.#type = type;
    this.#queueWatch = new QueueWatch(api, id);
  }

  /** @internal */
  static submitted(
    api: Api,
    task: { id: string; existed?: unknown },
    { key }: TaskOptions,
    type?: TaskType,
  ): TaskHandle {
    // Report `existed` only if the caller chose the idempotency key. If the library generated the key, an existing task
    // only means that the library sent this request twice.
    return new TaskHandle(api, task.id, Boolean(key && task.existed), type);
  }

  /**
   * Yields the parts of the task's output as they arrive. Each part has a sequence number, `seq`. Throws `TaskFailed`
   * if the task fails or is cancelled.
   *
   * A `restart` part means that some earlier output is no longer valid, for example because a worker died. The part's
   * `keep_seq` field is the sequence number of the last valid part. For example, if `keep_seq` is 7, discard the parts
   * that you have already received with a `seq` of 8 or higher. However, keep the parts of type `wait` and `answer`,
   * which record the task's questions and their answers.
   *
   * If the `restored` field of a `restart` part is true, the server was restored from a backup. In that case, discard
   * all earlier parts.
   */
  async *parts(options: ReadOptions = {}): AsyncGenerator<Part, void> {
    checkOptionNames("a task's stream", options, ["signal"]);
    let storedSeq = 0;
    let yieldedSeq = 0;
    let firstTextSeq = Infinity;

    // The stream starts with the parts that were stored before this read. Buffer those parts until all have arrived,
    // because the stored output may contain a restart, which makes some of the parts before it invalid.
    let buffered: (Part & { seq: number })[] = [];
    for await (const data of this.#events(0, options.signal)) {
      switch (data.event) {
        case "stream.joined":
          if (data.truncated) {
            throw new NotFound(
              "the task's stream has expired: call result() to get the task's result instead",
              "stream_expired",
            );
          }
          storedSeq = data.seq;
          break;
        case "stream.restart":
          if (data.restored) buffered = [];
          buffered = buffered.filter(({ seq, type }) => seq <= data.keep_seq || type === "wait" || type === "answer");
          if (firstTextSeq > data.keep_seq) firstTextSeq = Infinity;

          if (yieldedSeq <= data.keep_seq) break;
          yieldedSeq = data.keep_seq;
          yield { type: "restart", keep_seq: data.keep_seq, ...(data.restored && { restored: true }) };
          break;
        case "stream.chunk": {
          const part = { type: "text", ...data.part, seq: data.seq } as Part & { seq: number };
          if (part.type === "text") part.text = data.content;
          if (isAnswerText(part)) firstTextSeq = Math.min(firstTextSeq, data.seq);
          buffered.push(part);
          if (data.seq < storedSeq) break;
          yieldedSeq = data.seq;
          yield* buffered.splice(0);
          break;
        }
        case "stream.error":
          throw new TaskFailed(data.error);
        case "stream.done":
          if (typeof data.result === "string" && firstTextSeq === Infinity) {
            yield { type: "text", text: data.result, seq: yieldedSeq };
          }
          return;
      }
    }
  }

  /**
   * Yields the text of the answer as it arrives. If the task's handler runs again, for example after a crash, text that
   * you already received may no longer be valid. In that case, this method throws `Restarted`.
   */
  async *textStream(options: ReadOptions = {}): AsyncGenerator<string, void> {
    let textSeq = 0;
    for await (const part of this.parts(options)) {
      if (isAnswerText(part)) {
        textSeq = Number(part.seq);
        yield part.text ?? "";
      } else if (part.type === "restart" && textSeq > Number(part.keep_seq)) {
        throw new Restarted(
          "a new attempt of the task restarted its output: discard the text received so far, and " +
            "read the stream again",
          "restarted",
        );
      }
    }
  }

  /**
   * Waits for the task to end, and returns the handler's result. Throws `TaskFailed` if the task fails or is cancelled.
   */
  async result(options: ReadOptions = {}): Promise<Output> {
    checkOptionNames("result()", options, ["signal"]);
    let output: unknown;
    for await (const data of this.#events(Number.MAX_SAFE_INTEGER, options.signal)) {
      if (data.event === "stream.error") throw new TaskFailed(data.error);
      if (data.event !== "stream.done") continue;
      output = data.result;
      break;
    }
    return (this.#type ? await decodeOutput(this.#type, output) : output) as Output;
  }

  /** Returns the current state of the task, in the same format as the items of `Client.tasks`. */
  get(): Promise<TaskView> {
    return this.#api.request("GET", this.#path);
  }

  /**
   * Returns a handle for the task's newest retry, or for the task itself if it has no retry. This method never starts a
   * retry. Use it after you submit an idempotency `key` again, because `submit` then returns the original task.
   */
  async latest(): Promise<TaskHandle<Output>> {
    const { latest_retry } = await this.get();
    return latest_retry ? new TaskHandle(this.#api, latest_retry, false, this.#type) : this;
  }

  /** Returns the unanswered questions of the task and its child tasks. */
  async questions(): Promise<Question[]> {
    return (await this.#api.turn(this.id)).questions;
  }

  /** Answers the question with this id. */
  async answer(id: string, value: unknown): Promise<void> {
    await this.#api.request("POST", `${this.#path}/answers`, { answers: [{ question: id, value }] });
  }

  /**
   * Sends a steering message, which is additional user input for a running task. There is one exception: if a question
   * from `task.ask` is still open, the text becomes the answer to that question. If several questions are open, the
   * text is rejected.
   *
   * In a conversation, an unread message becomes the next turn. Otherwise, a message that arrives while the handler
   * runs and stays unread causes the warning `message_unread`.
   */
  async send(text: string): Promise<void> {
    await this.#api.request("POST", `${this.#path}/messages`, { content: text, idempotency_key: randomKey() });
  }

  /**
   * Sends an event to the task. Muster stores the event until the handler receives it. Pass an idempotency `key` to
   * make the call safe to repeat.
   */
  async notify(name: string, body?: unknown, options: NotifyOptions = {}): Promise<void> {
    await this.#api.request("POST", `${this.#path}/events`, eventRequest(name, body, options));
  }

  /**
   * Cancels the task and its open descendants, also below a completed child. If the task itself has completed, pass
   * `descendants: true` to cancel the background tasks that it left running.
   */
  async cancel(options: { descendants?: boolean } = {}): Promise<void> {
    checkOptionNames("cancel()", options, ["descendants"]);
    const { descendants } = options;
    await this.#api.request("POST", `${this.#path}/cancel`, { descendants, idempotency_key: randomKey() });
  }

  /**
   * Retries a failed or cancelled task as a new task, which reuses the results of completed steps.
   *
   * To make a retry repeat completed steps, use the `from` option. For example, `retry({ from: "draft" })` repeats the
   * step named "draft" and all later steps. `{ from: "start" }` repeats every step.
   */
  async retry(options: { from?: string | number } = {}): Promise<TaskHandle<Output>> {
    checkOptionNames("a retry", options, ["from"]);
    const { from } = options;
    const { id } = await this.#api.request<{ id: string }>("POST", `${this.#path}/retry`, {
      from,
      idempotency_key: randomKey(),
    });
    return new TaskHandle(this.#api, id, false, this.#type);
  }

  /**
   * Returns the operations that the task has recorded so far: steps, questions, sleeps and calls to child tasks. The
   * list does not include the results of these operations.
   */
  async steps(): Promise<StepView[]> {
    return this.#api.list(`${this.#path}/steps`);
  }

  /** Returns the task's usage, such as its tokens and cost. */
  usage(): Promise<TaskUsage> {
    return this.#api.request("GET", `${this.#path}/usage`);
  }

  /** Changes the task's budget, as in `{"cost": "2.00"}`. Limits that you omit do not change. */
  async setBudget(budget: Amounts): Promise<void> {
    await this.#api.request("PUT", `${this.#path}/budget`, explicitOptions({ budget }));
  }

  async *#events(afterSeq: number, signal: AbortSignal | undefined): AsyncGenerator<StreamEvent> {
    const events = this.#api.events<StreamEvent>(`${this.#path}/stream?parts=true`, String(afterSeq), signal);
    const stopWatching = this.#queueWatch.start();
    try {
      for await (const data of events) {
        if ("seq" in data && data.seq > 0) stopWatching();
        yield data;
      }
    } finally {
      stopWatching();
    }
  }
}
