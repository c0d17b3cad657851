// Decides which output is sent, held or dropped, and what the checkpoint holds. It does no I/O.

import type { Fields, Part } from "../client/values.js";
import { Fatal } from "./errors.js";
import { Outbox, type Output } from "./outbox.js";

export interface Wait {
  question?: Fields;
  child?: string;
  until?: number;
}

/** What is remembered of an operation. It is replaced and never changed, since unsent checkpoints share it. */
export interface Entry {
  value?: unknown;
  error?: Fields;
  question?: string;
  digest?: string;
  answer?: Part;
  child?: string;
  text?: string;
  until?: number;
  message?: string;
  /** The operation's place among the operations that have ended. */
  order?: number;
}

export interface Checkpoint {
  /** By an operation's key. */
  entries: Record<string, Entry>;
  /** By a scope's key, the operation before which the stream has all of that scope's output. */
  marks: Record<string, string>;
}

/** The handler, or one of its operations: a step, question, call or sleep. Steps may contain others. */
export class Scope {
  /** From the handler down to this scope. */
  readonly path: Scope[];
  readonly held: Output[] = [];
  readonly #occurrences = new Map<string, number>();
  hasDropped = false;
  openOperations = 0;
  wait: Wait | undefined;

  constructor(
    readonly key: string,
    readonly parent: Scope | undefined,
    public isReplaying: boolean,
  ) {
    this.path = [...(parent?.path ?? []), this];
  }

  nextKey(name: string): string {
    const occurrence = (this.#occurrences.get(name) ?? 0) + 1;
    this.#occurrences.set(name, occurrence);
    return `${this.key}/${name}#${occurrence}`;
  }
}

export class Replay {
  readonly outbox = new Outbox();
  readonly entries: Checkpoint["entries"];
  readonly root: Scope;
  readonly #marks: Checkpoint["marks"];
  readonly #restored: Set<string>;
  readonly #operations = new Set<Scope>();
  readonly #failures = new Map<Scope, unknown>();
  readonly #latestFailures = new Set<Scope>();
  /** The messages that were taken since the stream's last step, and whether a step has failed since then. */
  readonly #unfinishedMessages = new Set<string>();
  #hasFailed = false;
  /** The operations' keys in the order of their beginning, and how many had begun at the handler's last write. */
  readonly #begun: string[] = [];
  #lastWrite: number | undefined;
  /** The orders of the open operations that ended in an earlier attempt, sorted. */
  #openOrders: number[] = [];
  #lastOrder: number;
  /** The scope whose output follows the stream's last step. */
  #writer: Scope;

  constructor(saved: Partial<Checkpoint> | null | undefined) {
    this.entries = { ...saved?.entries };
    this.#marks = { ...saved?.marks };
    this.#restored = new Set(Object.keys(this.entries));
    this.#lastOrder = Object.values(this.entries).reduce((last, { order = 0 }) => Math.max(last, order), 0);
    this.root = this.#writer = new Scope("", undefined, "" in this.#marks);
  }

  get checkpoint(): Checkpoint {
    return { entries: { ...this.entries }, marks: { ...this.#marks } };
  }

  get checkpointWithoutStep(): Checkpoint {
    const { checkpoint } = this;
    for (const key of this.#unfinishedMessages) delete checkpoint.entries[key];
    return checkpoint;
  }

  get isWorking(): boolean {
    return [...this.#operations].some(({ wait, openOperations }) => !wait && openOperations === 0);
  }

  /** What the handler waits for; nothing while any of its operations is at work. */
  get waits(): Wait[] {
    return this.isWorking ? [] : [...this.#operations].flatMap(({ wait }) => wait ?? []);
  }

  /** Work that a step has begun may outlive the step. */
  nearestOpen(scope: Scope | undefined): Scope {
    return scope?.path.findLast((outer) => this.#operations.has(outer)) ?? this.root;
  }

  enter(parent: Scope, name: string): Scope {
    const key = parent.nextKey(name);
    parent.isReplaying &&= this.#marks[parent.key] !== key;
    parent.openOperations += 1;
    const scope = new Scope(key, parent, key in this.#marks);
    const order = this.entries[key]?.order;
    if (order) this.#openOrders = [...this.#openOrders, order].sort((a, b) => a - b);
    this.#begun.push(key);
    this.#operations.add(scope);
    this.#latestFailures.clear();
    return scope;
  }

  /** Operations end in the same order in every attempt, so that those after them begin in the same order. */
  mayLeave({ key }: Scope): boolean {
    return this.entries[key]?.order === this.#openOrders[0];
  }

  leave(scope: Scope, hasOutcome: boolean): void {
    const entry = this.entries[scope.key];
    this.#openOrders = this.#openOrders.filter((order) => order !== entry?.order);
    if (hasOutcome && entry && !entry.order) this.entries[scope.key] = { ...entry, order: (this.#lastOrder += 1) };
    if (this.#failures.has(scope)) this.#latestFailures.add(scope);
    (scope.parent ?? this.root).openOperations -= 1;
    this.#operations.delete(scope);
    this.#writer = this.nearestOpen(this.#writer);
  }

  write(scope: Scope, output: Output): void {
    if (scope === this.root) this.#lastWrite = this.#begun.length;
    if (scope.isReplaying) {
      scope.hasDropped = true;
    } else if (scope.openOperations > 0) {
      throw new Fatal("a write outside a step cannot be ordered while parallel branches run: move it into a step");
    } else if (
      this.#writer === scope ||
      scope.path.every(({ openOperations, held }) => openOperations <= 1 && held.length === 0)
    ) {
      this.#writer = scope;
      this.outbox.add(output);
    } else {
      scope.held.push(output);
    }
  }

  /** Taking a message ends no step, since a listener takes messages in the middle of other output. */
  takeMessage(key: string, id: string, text: string): void {
    this.entries[key] = { message: id, value: text };
    this.#unfinishedMessages.add(key);
    this.outbox.add({ part: { type: "message", id, text } });
  }

  /** Returns the step's number, or nothing while it would also keep the unfinished output of another branch. */
  tryCommit(scope: Scope, entry: Entry): number | undefined {
    if (!scope.path.includes(this.#writer)) return undefined;
    this.entries[scope.key] = { ...this.entries[scope.key], ...entry };
    if (this.#hasFailed && "value" in entry && scope.held.length === 0 && this.#writer !== scope) {
      // The try may be about to fail, and the next must be able to take the failed step's output back.
      return this.outbox.addCheckpoint(this.checkpointWithoutStep);
    }
    this.#hasFailed = false;
    this.#unfinishedMessages.clear();
    for (const { held, parent, key } of scope.path) {
      for (const output of held.splice(0)) this.outbox.add(output);
      if (parent && !parent.isReplaying) this.#marks[parent.key] = key;
    }
    this.#writer = this.root;
    return this.outbox.addStep(this.checkpoint);
  }

  /** If the handler deals with the error and goes on, a replay has to take the same way. */
  noteFailure(scope: Scope, entry: Entry, error: unknown): void {
    this.entries[scope.key] = entry;
    this.#failures.set(scope, error);
    this.#hasFailed = true;
  }

  /** Lets the next try repeat the failed steps that were not dealt with, and take another way after them. */
  prepareRetry(cause: unknown): void {
    const causes = [cause, cause instanceof Error && cause.cause];
    for (const [scope, error] of this.#failures) {
      if (!causes.includes(error) && !this.#latestFailures.has(scope)) continue;
      delete this.entries[scope.key];
      this.#moveMarkBack(scope.parent ?? this.root, this.#begun.indexOf(scope.key));
    }
    // The operations after the last write may be those of `catch` or `finally`.
    if (this.#lastWrite !== undefined) this.#moveMarkBack(this.root, this.#lastWrite);
    else if (!this.root.isReplaying) delete this.#marks[this.root.key];
  }

  #moveMarkBack({ key }: Scope, place: number): void {
    const [mark, earlier] = [this.#marks[key], this.#begun[place]];
    if (mark && earlier && this.#begun.includes(mark, place)) this.#marks[key] = earlier;
  }

  /** A scope that ends before its mark has dropped output which the stream does not have. */
  checkOutput(scope: Scope): void {
    if (scope.hasDropped) this.#checkMark(scope);
  }

  /** A handler that waits for something new before its mark would do so in every replay. */
  checkWaits(): void {
    for (const { wait, key, path } of this.#operations) {
      if (wait && !this.#restored.has(key)) path.forEach((outer) => this.#checkMark(outer));
    }
  }

  #checkMark({ isReplaying, key }: Scope): void {
    if (!isReplaying) return;
    throw new Fatal(
      `the replay did not reach ${this.#marks[key]}, as an earlier attempt did: put what differs between runs into a step`,
    );
  }
}
