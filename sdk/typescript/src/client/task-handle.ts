// A task and its stream, as its caller sees them.

import { type Api, pathOf } from "./api.js";
import { NotFound, Restarted, TaskFailed } from "./errors.js";
import { type Amounts, type TaskOptions, warnOfUnknown } from "./options.js";
import { eventRequest, type NotifyOptions } from "./selection.js";
import { decodeOutput, type TaskType } from "./task-type.js";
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
} from "./values.js";

/** The options for reading a task's answer. */
export interface ReadOptions {
  /** Ends the reading, not the task. */
  signal?: AbortSignal;
}

export type StreamEvent =
  | { event: "stream.joined"; seq: number; truncated: boolean }
  | { event: "stream.restart"; keep_seq: number; restored?: boolean }
  | { event: "stream.chunk"; seq: number; content: string; part?: Part }
  | { event: "stream.error"; error: unknown }
  | { event: "stream.done"; result: unknown };

/** A task, as its caller sees it. `Client.submit` and `Client.task` give one. */
export class TaskHandle<Output = Json> {
  readonly id: string;
  /** Whether its submission had a `key` that Muster knew, and so made no new task. */
  readonly existed: boolean;
  readonly #api: Api;
  readonly #path: string;
  readonly #type: TaskType | undefined;

  /** @internal */
  constructor(api: Api, id: string, existed = false, type?: TaskType) {
    this.id = id;
    this.existed = existed;
    this.#api = api;
    this.#path = pathOf("tasks", id);
    this.#type = type;
  }

  /** @internal */
  static submitted(
    api: Api,
    task: { id: string; existed?: unknown },
    { key }: TaskOptions,
    type?: TaskType,
  ): TaskHandle {
    // Muster knows a random key only from an earlier try of this very submission.
    return new TaskHandle(api, task.id, Boolean(key && task.existed), type);
  }

  /**
   * The parts as they come, each with its `seq`. Throws `TaskFailed` if the task does not complete.
   * `{type: "restart", keep_seq}` takes back the parts after that seq, except `wait` and `answer`.
   * With `restored` it takes back all parts, because the store was restored from a backup.
   */
  async *parts({ signal }: ReadOptions = {}): AsyncGenerator<Part, void> {
    let storedSeq = 0;
    let yieldedSeq = 0;
    let firstTextSeq = Infinity;
    // Stored parts are held back until all are read, since a restart among them may take some back.
    let held: (Part & { seq: number })[] = [];
    for await (const data of this.#events(0, signal)) {
      switch (data.event) {
        case "stream.joined":
          if (data.truncated) throw new NotFound("the task's stream has expired; read its result", "stream_expired");
          storedSeq = data.seq;
          break;
        case "stream.restart":
          if (data.restored) held = [];
          held = held.filter(({ seq, type }) => seq <= data.keep_seq || type === "wait" || type === "answer");
          if (firstTextSeq > data.keep_seq) firstTextSeq = Infinity;
          if (yieldedSeq <= data.keep_seq) break;
          yieldedSeq = data.keep_seq;
          yield { type: "restart", keep_seq: data.keep_seq, ...(data.restored && { restored: true }) };
          break;
        case "stream.chunk": {
          const part = { type: "text", ...data.part, seq: data.seq } as Part & { seq: number };
          if (part.type === "text") part.text = data.content;
          if (isAnswerText(part)) firstTextSeq = Math.min(firstTextSeq, data.seq);
          held.push(part);
          if (data.seq < storedSeq) break;
          yieldedSeq = data.seq;
          yield* held.splice(0);
          break;
        }
        case "stream.error":
          throw new TaskFailed(data.error);
        case "stream.done":
          if (typeof data.result === "string" && firstTextSeq === Infinity)
            yield { type: "text", text: data.result, seq: yieldedSeq };
          return;
      }
    }
  }

  /** The answer's text as it comes. Throws `Restarted` if another worker takes some of it back. */
  async *textStream(options: ReadOptions = {}): AsyncGenerator<string, void> {
    let textSeq = 0;
    for await (const part of this.parts(options)) {
      if (isAnswerText(part)) {
        textSeq = Number(part.seq);
        yield part.text ?? "";
      } else if (part.type === "restart" && textSeq > Number(part.keep_seq)) {
        throw new Restarted("another worker took over; discard the text and read again", "restarted");
      }
    }
  }

  /** Waits for what the handler returns. Throws `TaskFailed`. */
  async result({ signal }: ReadOptions = {}): Promise<Output> {
    let output: unknown;
    for await (const data of this.#events(Number.MAX_SAFE_INTEGER, signal)) {
      if (data.event === "stream.error") throw new TaskFailed(data.error);
      if (data.event !== "stream.done") continue;
      output = data.result;
      break;
    }
    return (this.#type ? await decodeOutput(this.#type, output) : output) as Output;
  }

  /** The task as it is now, in the form that the client's `tasks` lists. */
  get(): Promise<TaskView> {
    return this.#api.request("GET", this.#path);
  }

  /** The questions that are open now, those of its children included. */
  async questions(): Promise<Question[]> {
    return (await this.#api.turn(this.id)).questions;
  }

  /** Answers the question with this id. */
  async answer(id: string, value: unknown): Promise<void> {
    await this.#api.request("POST", `${this.#path}/answers`, { answers: [{ question: id, value }] });
  }

  /** Steers the task, or answers its first open `ask`. */
  async send(text: string): Promise<void> {
    await this.#api.request("POST", `${this.#path}/messages`, { content: text, idempotency_key: randomKey() });
  }

  /** Sends it an event, which is kept until its handler receives it. */
  async notify(name: string, body?: unknown, options: NotifyOptions = {}): Promise<void> {
    await this.#api.request("POST", `${this.#path}/events`, eventRequest(name, body, options));
  }

  /** Cancels the task and its open children; with `descendants`, also all that completed ones left running. */
  async cancel({ descendants }: { descendants?: boolean } = {}): Promise<void> {
    await this.#api.request("POST", `${this.#path}/cancel`, { descendants, idempotency_key: randomKey() });
  }

  /** Continues a failed or cancelled task as a new one. `from` is the first step to run again, or "start". */
  async retry({ from, ...others }: { from?: string | number } = {}): Promise<TaskHandle<Output>> {
    warnOfUnknown("a retry", others, ["from"]);
    const { id } = await this.#api.request<{ id: string }>("POST", `${this.#path}/retry`, {
      from,
      idempotency_key: randomKey(),
    });
    return new TaskHandle(this.#api, id, false, this.#type);
  }

  /** Its steps, questions, calls and sleeps so far, without their results. */
  async steps(): Promise<StepView[]> {
    return this.#api.list(`${this.#path}/steps`);
  }

  /** What the task has used, by meter. */
  usage(): Promise<TaskUsage> {
    return this.#api.request("GET", `${this.#path}/usage`);
  }

  /** Gives some meters of its budget new totals. */
  async setBudget(budget: Amounts): Promise<void> {
    await this.#api.request("PUT", `${this.#path}/budget`, explicitOptions({ budget }));
  }

  #events(afterSeq: number, signal: AbortSignal | undefined): AsyncGenerator<StreamEvent> {
    return this.#api.events(`${this.#path}/stream?parts=true`, String(afterSeq), signal);
  }
}
