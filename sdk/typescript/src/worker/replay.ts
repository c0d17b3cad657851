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
  readonly #failures = new Map<string, unknown>();
  readonly #latestFailures = new Set<string>();
  /** The scope whose output follows the stream's last step. */
  #writer: Scope;

  constructor(saved: Partial<Checkpoint> | null | undefined) {
    this.entries = { ...saved?.entries };
    this.#marks = { ...saved?.marks };
    this.#restored = new Set(Object.keys(this.entries));
    this.root = this.#writer = new Scope("", undefined, "" in this.#marks);
  }

  get checkpoint(): Checkpoint {
    return { entries: { ...this.entries }, marks: { ...this.#marks } };
  }

  get isWorking(): boolean {
    return [...this.#operations].some(({ wait, openOperations }) => !wait && openOperations === 0);
  }

  /** What the handler waits for; nothing while any of its operations is at work. */
  get waits(): Wait[] {
    return this.isWorking ? [] : [...this.#operations].flatMap(({ wait }) => wait ?? []);
  }

  /** Work that a step has begun may outlive it. */
  nearestOpen(scope: Scope | undefined): Scope {
    return scope?.path.findLast((outer) => this.#operations.has(outer)) ?? this.root;
  }

  enter(parent: Scope, name: string): Scope {
    const key = parent.nextKey(name);
    parent.isReplaying &&= this.#marks[parent.key] !== key;
    parent.openOperations += 1;
    const scope = new Scope(key, parent, key in this.#marks);
    this.#operations.add(scope);
    this.#latestFailures.clear();
    return scope;
  }

  leave(scope: Scope): void {
    (scope.parent ?? this.root).openOperations -= 1;
    this.#operations.delete(scope);
    this.#writer = this.nearestOpen(this.#writer);
  }

  write(scope: Scope, output: Output): void {
    if (scope.isReplaying) {
      scope.hasDropped = true;
    } else if (scope.openOperations > 0) {
      throw new Fatal("a write outside a step cannot be ordered while parallel branches run: move it into a step");
    } else if (this.#writer === scope || scope.path.every(({ openOperations, held }) => openOperations <= 1 && held.length === 0)) {
      this.#writer = scope;
      this.outbox.add(output);
    } else {
      scope.held.push(output);
    }
  }

  /** Returns the step's number, or nothing while it would also keep the unfinished output of another branch. */
  tryCommit(scope: Scope, entry: Entry): number | undefined {
    if (!scope.path.includes(this.#writer)) return undefined;
    this.entries[scope.key] = entry;
    for (const { held, parent, key } of scope.path) {
      for (const output of held.splice(0)) this.outbox.add(output);
      if (parent && !parent.isReplaying) this.#marks[parent.key] = key;
    }
    this.#writer = this.root;
    return this.outbox.addStep(this.checkpoint);
  }

  noteFailure(scope: Scope, error: unknown): void {
    this.#failures.set(scope.key, error);
    this.#latestFailures.add(scope.key);
  }

  /** Lets the next try repeat the failed steps that the handler has not dealt with. Returns whether there were any. */
  forgetFailures(cause: unknown): boolean {
    const causes = [cause, cause instanceof Error && cause.cause];
    const forgotten = [...this.#failures].filter(([key, error]) => causes.includes(error) || this.#latestFailures.has(key));
    for (const [key] of forgotten) delete this.entries[key];
    return forgotten.length > 0;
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
    throw new Fatal(`the replay did not reach ${this.#marks[key]}, as an earlier attempt did: put what differs between runs into a step`);
  }
}
