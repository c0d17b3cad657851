// Tracks the operations that have failed, and decides which of them the next try runs again. It does no I/O.
//
// A new try runs the handler or step from its start, and must not stream the same output twice. Each scope (the handler
// or a step) therefore has a mark, which names the last operation whose output is already in the stream. The new try
// discards its output until it reaches that operation.
//
// After a failure, the next try may write different output from the failed operation onward. This module moves the
// marks back, so that the new output is not discarded.

import { type Records, ROOT, keyPrefixOf, type StepRecord } from "./records.js";
import type { Scope } from "./scope.js";

interface Failure {
  scope: Scope;
  error: unknown;
  /** How many operations had begun when the handler got the error. */
  endedAt: number | undefined;
}

export class Failures {
  readonly #records: Records;
  readonly #failures = new Map<Scope, Failure>();
  /**
   * The keys of the operations, in the order in which they started. `#indexByKey` has each key's index in this list.
   */
  readonly #startedKeys: string[] = [];
  readonly #indexByKey = new Map<string, number>();
  /** For each scope key, how many operations had begun when that scope last wrote output. */
  readonly #lastWrites = new Map<string, number>();

  constructor(records: Records) {
    this.#records = records;
  }

  recordStart({ key }: Scope): void {
    this.#indexByKey.set(key, this.#startedKeys.length);
    this.#startedKeys.push(key);
  }

  recordWrite({ key }: Scope): void {
    this.#lastWrites.set(key, this.#startedKeys.length);
  }

  recordEnd(scope: Scope): void {
    const failure = this.#failures.get(scope);
    if (failure) failure.endedAt = this.#startedKeys.length;
  }

  add(scope: Scope, error: unknown): void {
    this.#failures.set(scope, { scope, error, endedAt: undefined });
  }

  /**
   * Prepares the next try of `outer`, which is the handler or step that has thrown `cause`. Some operations inside
   * `outer` may have failed without their errors being handled. Those operations get the status `failed`, so that the
   * next try runs them again. Returns their records, starting with the operations that threw `cause`.
   */
  prepareRetry(cause: unknown, outer: Scope): StepRecord[] {
    const causes = [
      cause,
      cause instanceof Error && cause.cause,
      ...(cause instanceof AggregateError ? (cause.errors as unknown[]) : []),
    ];

    const inside = [...this.#failures.values()].filter(({ scope }) => scope.path.includes(outer));
    // A failure counts as unhandled if it caused the error of `outer`, or if no operation has begun since the failure.
    const isLatest = ({ endedAt = this.#startedKeys.length }: Failure): boolean => endedAt === this.#startedKeys.length;
    const unhandled = new Set([...inside.filter(({ error }) => causes.includes(error)), ...inside.filter(isLatest)]);

    const movedScopes = new Set([outer.key]);
    const failed = [...unhandled].map(({ scope }) => {
      // The next try discards its output until it reaches the operation that the mark names. Move the mark back to the
      // failed operation, because the output from there on may be different next time. This is unnecessary for a failed
      // call, which finds the same failed child again and writes the same output.
      if (scope.parent && scope.operation.kind !== "call") {
        this.#moveMarkBack(scope.parent.key, this.#indexByKey.get(scope.key));
        movedScopes.add(scope.parent.key);
      }
      return this.#records.put(scope.key, { status: "failed" });
    });

    if (!outer.parent) this.#flagCleanup([...unhandled]);
    for (const { scope } of inside) this.#failures.delete(scope);

    // The next try discards its output until it reaches the operation that the mark names. If that operation is in a
    // `catch` or `finally` block, the next try may never reach it, and would lose all its output. To prevent that, move
    // the mark back to the point at which the scope last wrote output.
    const lastWrite = this.#lastWrites.get(outer.key);
    if (lastWrite !== undefined) this.#moveMarkBack(outer.key, lastWrite);
    else if (!outer.isReplaying) this.#records.marks.delete(outer.key);
    this.#lastWrites.delete(outer.key);
    this.#recordMarks(movedScopes);
    return failed;
  }

  /**
   * Sets `cleanup` on the operations that completed after a failure, because they may have undone earlier work. An
   * operation with the same name as the failed operation is just another iteration of a loop, and is not flagged.
   */
  #flagCleanup(unhandled: Failure[]): void {
    const loopIdOf = ({ key, kind, name }: StepRecord): string => (kind === "call" ? `call ${name}` : keyPrefixOf(key));
    const failedLoopIds = new Set(unhandled.flatMap(({ scope }) => this.#records.get(scope.key) ?? []).map(loopIdOf));

    // Find the earliest failure in each enclosing scope. An operation in a different scope belongs to a parallel
    // branch, so it is not a reaction to that failure.
    const firstFailureByParent = new Map<number | undefined, number>();
    for (const { scope, endedAt = Infinity } of unhandled) {
      const parent = this.#records.get(scope.key)?.parent;
      firstFailureByParent.set(parent, Math.min(firstFailureByParent.get(parent) ?? Infinity, endedAt));
    }

    for (const [index, key] of this.#startedKeys.entries()) {
      const record = this.#records.get(key);
      if (record?.status !== "completed" || (record.kind !== "step" && record.kind !== "call")) continue;

      const followsFailure = index >= (firstFailureByParent.get(record.parent) ?? Infinity);
      if (followsFailure && !record.cleanup && !failedLoopIds.has(loopIdOf(record))) {
        this.#records.put(key, { cleanup: true });
      }
    }
  }

  /** Moves a scope's mark back to the first operation that started inside the scope at or after `index`. */
  #moveMarkBack(key: string, index = Infinity): void {
    const { marks } = this.#records;
    const earlier = this.#startedKeys.slice(index).find((startedKey) => startedKey.startsWith(`${key}/`));
    if (earlier && Number(this.#indexByKey.get(marks.get(key) ?? ROOT)) >= index) marks.set(key, earlier);
  }

  /**
   * Stores the marks that a failure has moved back. A mark says up to which operation a scope's output is already in
   * the stream. Normally a mark is stored in the record of the operation that set it. A moved mark belongs to no
   * operation, so it is stored in the handler's record.
   */
  #recordMarks(movedScopes: Set<string>): void {
    if (this.#records.size === 0) return;
    const earlier = Object.keys(this.#records.get(ROOT)?.marks?.scopes ?? {});
    // Leave out the marks of completed steps, because those steps never run again. Keeping their marks would make the
    // record grow with every retry.
    const marks = this.#records.marksOf(
      [...earlier, ...movedScopes].filter((key) => this.#records.get(key)?.status !== "completed"),
    );
    this.#records.put(ROOT, { kind: "handler", name: "", status: "running", marks });
  }
}
