// One claim on a task: the state that its operations share, and the sending of its output.

import { AsyncLocalStorage } from "node:async_hooks";
import { setImmediate as nextTurn } from "node:timers/promises";
import { type Api, pathOf } from "../client/api.js";
import { MusterError } from "../client/errors.js";
import type { Fields, Part, TaskView } from "../client/values.js";
import { awaitedLater, Interrupted } from "./errors.js";
import { Notifier } from "./notifier.js";
import type { Output } from "./outbox.js";
import { type Checkpoint, type Entry, Replay, type Scope, type Wait } from "./replay.js";

const YIELD_AFTER_MS = 10;

export type Action = "stream_chunk" | "renew" | "release" | "complete" | "fail";

/** How a worker's socket or a host's link carries an attempt. */
export interface Transport {
  readonly api: Api;
  /** Whether a waiting task keeps others from being served. */
  readonly needsSlot: boolean;
  send(action: Action, payload: Fields): Promise<unknown>;
  reportFailure(attempt: Attempt, error: unknown): void | Promise<void>;
}

export interface Claim {
  task: TaskView;
  attempt: number | undefined;
  last_seq: number;
  checkpoint?: { state: Checkpoint } | null | undefined;
}

/** The fields of the agent's events that concern an attempt. */
export interface News {
  task_id?: string;
  question?: string;
  task?: TaskView;
  payload?: { task_id?: string } | null;
}

export function sendByRest(api: Api, action: Action, payload: Fields): Promise<unknown> {
  const path = `${pathOf("tasks", String(payload.task_id))}/${action.replace("stream_", "")}`;
  return api.request(action === "complete" || action === "fail" ? "PUT" : "POST", path, payload);
}

const currentScope = new AsyncLocalStorage<Scope>();

export class Attempt {
  readonly task: TaskView;
  readonly claim: { task_id: string; attempt: number | undefined };
  readonly hasEarlierOutput: boolean;
  readonly replay: Replay;
  readonly questionIds: Set<string | undefined>;
  readonly changed = new Notifier();
  /** What the server has announced since it was last read: `question:<id>`, `child:<id>` or `messages`. */
  readonly news = new Set<string>();
  readonly #controller = new AbortController();
  readonly signal: AbortSignal = this.#controller.signal;
  sentAt = performance.now();
  hasEnded = false;
  #isLost = false;
  #refusal: Error | undefined;
  #yieldedAt = 0;

  constructor(
    readonly transport: Transport,
    claim: Claim,
  ) {
    this.task = claim.task;
    this.claim = { task_id: claim.task.id, attempt: claim.attempt };
    this.hasEarlierOutput = claim.last_seq > 0;
    this.replay = new Replay(claim.checkpoint?.state);
    this.questionIds = new Set(Object.values(this.replay.entries).map(({ question }) => question));
  }

  get api(): Api {
    return this.transport.api;
  }

  onEvent(event: string, { task_id, question, task, payload }: News): void {
    const { id } = this.task;
    if (event === "task.answered" && task_id === id) this.announce(`question:${question}`);
    if (task?.parent_task_id === id && /^task\.(completed|failed|cancelled)$/.test(event))
      this.announce(`child:${task.id}`);
    if (event === "new_message" && payload?.task_id === id) this.announce("messages");
  }

  announce(news: string): void {
    this.news.add(news);
    this.changed.notify();
  }

  /** From now on the task's methods throw. */
  end(): void {
    this.hasEnded = true;
    this.changed.notify();
  }

  /** Aborts the handler. Unless the claim is lost, the task is released. */
  interrupt({ isLost = false } = {}): void {
    this.#isLost ||= isLost;
    const wasRunning = !this.hasEnded;
    this.end();
    if (wasRunning) this.#controller.abort(new Interrupted());
  }

  throwIfEnded(): void {
    if (this.hasEnded) throw new Interrupted();
  }

  scope(): Scope {
    this.throwIfEnded();
    return this.replay.nearestOpen(currentScope.getStore());
  }

  async operation<T>(name: string, work: (scope: Scope, entry: Entry | undefined) => Promise<T>): Promise<T> {
    const scope = this.replay.enter(this.scope(), name);
    this.changed.notify();
    try {
      // Branches that start together must know of each other before one of them writes or ends.
      await Promise.resolve();
      return await currentScope.run(scope, work, scope, this.replay.entries[scope.key]);
    } finally {
      await this.changed.until(() => this.hasEnded || this.replay.mayLeave(scope));
      this.replay.leave(scope, !this.hasEnded);
      this.changed.notify();
    }
  }

  async until(condition: () => unknown): Promise<void> {
    await this.changed.until(() => this.hasEnded || condition());
    this.throwIfEnded();
  }

  /** Waits for an announcement. Meanwhile the task may be parked. */
  async wait(scope: Scope, wait: Wait, news: string): Promise<void> {
    scope.wait = wait;
    this.changed.notify();
    await this.until(() => this.news.delete(news));
    scope.wait = undefined;
    this.changed.notify();
  }

  /** A write is often not awaited. So a mistake throws at once, but the task's end does not: a callback would crash of it. */
  write(output: Output): Promise<void> {
    if (this.hasEnded) return awaitedLater(Promise.reject(new Interrupted()));
    this.replay.write(this.scope(), output);
    void this.#sendChunks();
    if (this.replay.outbox.isFull) return this.changed.until(() => this.hasEnded || !this.replay.outbox.isFull);
    if (performance.now() - this.#yieldedAt < YIELD_AFTER_MS) return Promise.resolve();
    // A handler that awaits nothing else must not starve the connection.
    this.#yieldedAt = performance.now();
    return nextTurn();
  }

  takeMessage(key: string, id: string, text: string): void {
    this.throwIfEnded();
    this.replay.takeMessage(key, id, text);
    void this.#sendChunks();
  }

  async commit(scope: Scope, entry: Entry, part?: Part): Promise<void> {
    if (part) scope.held.push({ part });
    let step: number | undefined;
    await this.until(() => (step = this.replay.tryCommit(scope, entry)));
    void this.#sendChunks();
    this.changed.notify();
    await this.until(() => this.replay.outbox.storedSteps >= Number(step));
  }

  async send(action: Action, fields: Fields = {}): Promise<void> {
    if (this.#isLost) return;
    this.sentAt = performance.now();
    try {
      await this.transport.send(action, { ...this.claim, ...fields });
    } catch (error) {
      if (!(error instanceof MusterError && ["claim_lost", "task_not_active"].includes(error.code))) throw error;
      this.interrupt({ isLost: true });
    }
  }

  async flush(): Promise<void> {
    void this.#sendChunks();
    await this.changed.until(() => this.#isLost || this.#refusal || this.replay.outbox.isFlushed);
    if (this.#refusal) throw this.#refusal;
  }

  async #sendChunks(): Promise<void> {
    const { outbox } = this.replay;
    try {
      for (let next = outbox.take(); next; next = outbox.take()) {
        await this.send(...next);
        outbox.acknowledge();
        this.changed.notify();
      }
    } catch (error) {
      this.#refusal = error as Error;
      this.interrupt();
    }
  }
}
