// Tracks the operations that have failed, and decides which of them the next try runs again. It does no I/O.
//
// A new try runs the handler or step from its start, and must not stream the same output twice. Each scope (the handler
// or a step) therefore has a mark, which names the last operation whose output is already in the stream. The new try
// discards its output until it reaches that operation.
//
// After a failure, the next try may write different output from the failed operation onward. This module moves the
// marks back, so that the new output is not discarded.

import { CAUSES_MAX, directCausesOf } from "../errors.js";
import { isFailedChild, type Records, ROOT, keyPrefixOf, type StepRecord } from "./records.js";
import type { Scope } from "./scope.js";

interface Failure {
  scope: Scope;
  error: unknown;
  /** How many operations had begun when the handler got the error. */
  endedAt: number | undefined;
}

/**
 * Returns the failures that have caused an error. Once an operation is found, the causes of its error count only inside
 * that operation. For example, a refund may fail in a `catch` block with the caught error as its cause. That does not
 * make the caught error unhandled.
 */
function failuresBehind(cause: unknown, outer: Scope, failures: Failure[]): Failure[] {
  const found: Failure[] = [];
  const queue = [{ error: cause, within: outer }];

  for (let index = 0; index < CAUSES_MAX; index += 1) {
    const next = queue[index];
    if (!next) break;

    // An operation fails after those inside it, so this loop descends to where the error began. Unrelated operations may
    // throw the same value. At each level, only the last of them is the cause.
    const throwers: Failure[] = [];
    let { within } = next;
    for (const failure of failures.filter(({ error }) => error === next.error).reverse()) {
      if (!failure.scope.path.includes(within)) continue;
      within = failure.scope;
      throwers.unshift(failure);
    }

    found.push(...throwers);
    for (const error of directCausesOf(next.error)) queue.push({ error, within });
  }
  return found;
}

/** What the next try of a handler or step must know about the try that has failed. */
export interface FailedTry {
  /**
   * The records of the operations whose failures were not handled. The first one has thrown the try's error, if any.
   */
  failed: StepRecord[];
  /** The steps and calls that completed after such a failure, and so may have undone earlier work. */
  cleanups: StepRecord[];
  /**
   * The last of those, if a failed operation will run again. The next try may then succeed although the earlier work
   * has been undone. If none has completed, it is the last step that failed there, which may still have had its effect.
   */
  possibleUndo: StepRecord | undefined;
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
    this.#restoreUnreported();
  }

  /**
   * Keeps a failed step from running again after a cleanup, if that attempt died before it could end the task. The replay then
   * gets the same errors, and ends as that attempt would have.
   */
  #restoreUnreported(): void {
    const records = [...this.#records.all()];
    const attempts = new Set(
      records.filter(({ cleanup, attempt }) => cleanup && attempt).map(({ attempt }) => attempt),
    );
    for (const { key, kind, status, attempt, error } of records) {
      const isUnreported = status === "failed" && attempts.has(attempt);
      if (isUnreported && kind !== "call" && this.#records.formatAt(key) >= 2)
        this.#records.put(key, { status: error ? "caught" : "completed" });
    }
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
   * next try runs them again.
   */
  prepareRetry(cause: unknown, outer: Scope): FailedTry {
    const inside = [...this.#failures.values()].filter(({ scope }) => scope.path.includes(outer));

    // An earlier attempt has handled some of these failures, as its later records show. They stay handled.
    const parents = new Set(inside.map(({ scope }) => scope.parent));
    const handledKeys = new Set([...parents].flatMap((parent) => [...(parent?.recordedPath?.owingKeys ?? [])]));
    const candidates = inside.filter(({ scope }) => !scope.path.some(({ key }) => handledKeys.has(key)));

    // A failure counts as unhandled if it caused the error of `outer`, or if no operation has begun since the failure.
    const isLatest = ({ endedAt = this.#startedKeys.length }: Failure): boolean => endedAt === this.#startedKeys.length;
    const causes = failuresBehind(cause, outer, candidates);
    const unhandled = new Set([...causes, ...candidates.filter(isLatest)]);
    if (causes.length === 0) this.#flagVaryingPath(inside.filter(({ scope }) => scope.parent === outer));
    for (const rerun of [outer, ...[...unhandled].map(({ scope }) => scope)]) {
      if (!rerun.recordedPath?.hasSkippedEffects) this.#flagOptionalSteps(rerun);
    }

    const movedScopes = new Set([outer.key]);
    const failed = [...unhandled].map(({ scope }) => {
      // The next try discards its output until it reaches the operation that the mark names. Move the mark back to the
      // failed operation, because the output from there on may be different next time. This is unnecessary for a failed
      // call, which finds the same failed child again and writes the same output.
      const record = this.#records.get(scope.key);
      if (scope.parent && !(record && isFailedChild(record))) {
        this.#moveMarkBack(scope.parent.key, this.#indexByKey.get(scope.key));
        movedScopes.add(scope.parent.key);
      }

      const state = { ...record?.state };
      delete state.next;
      delete state.path_varies;
      return this.#records.put(scope.key, { status: "failed", state });
    });

    const cleanups = this.#cleanupsAfter([...unhandled]);
    if (!outer.parent) this.flagCleanups(cleanups);
    for (const { scope } of inside) this.#failures.delete(scope);

    // The next try discards its output until it reaches the operation that the mark names. If that operation is in a
    // `catch` or `finally` block, the next try may never reach it, and would lose all its output. To prevent that, move
    // the mark back to the point at which the scope last wrote output.
    const lastWrite = this.#lastWrites.get(outer.key);
    if (lastWrite !== undefined) this.#moveMarkBack(outer.key, lastWrite);
    else if (!outer.isReplaying) this.#records.marks.delete(outer.key);
    this.#lastWrites.delete(outer.key);
    this.recordMarks(movedScopes);
    const possibleUndo = cleanups.at(-1) ?? this.#lastFailedAfter([...unhandled], inside);
    return { failed, cleanups, possibleUndo: failed.every(isFailedChild) ? undefined : possibleUndo };
  }

  /** Sets `cleanup` on the records. The server then refuses a retry that would keep their effects. */
  flagCleanups(cleanups: StepRecord[]): void {
    for (const { key, cleanup } of cleanups) {
      if (!cleanup) this.#records.put(key, { cleanup: true });
    }
  }

  /**
   * Notes that the scope's own code has failed after these failures. What the scope recorded since may belong to a
   * `catch` block, which the next try need not reach.
   */
  #flagVaryingPath(failures: Failure[]): void {
    for (const { scope } of failures) {
      const { kind, state } = this.#records.get(scope.key) ?? {};
      const isUnflagged = (kind === "step" || kind === "race") && !state?.path_varies;
      if (isUnflagged) this.#records.put(scope.key, { state: { ...state, path_varies: true } });
    }
  }

  /** Lets the next try skip the last steps if they reverse nothing, because they may be in a `catch` block. */
  #flagOptionalSteps(outer: Scope): void {
    for (const record of this.#records.inside(outer.key).reverse()) {
      if (this.#mayReverseWork(record)) return;
      const { key, kind, state } = record;
      const hasSteps = kind === "step" || this.#records.hasEffect(record);
      if (hasSteps && !state?.optional) this.#records.put(key, { state: { ...state, optional: true } });
    }
  }

  /**
   * Returns the operations that completed after a failure. An operation with the same name as the failed operation is
   * just another iteration of a loop, and is left out.
   */
  #cleanupsAfter(unhandled: Failure[]): StepRecord[] {
    const loopIdOf = ({ key, kind, name }: StepRecord): string => (kind === "call" ? `call ${name}` : keyPrefixOf(key));
    const failedLoopIds = new Set(unhandled.flatMap(({ scope }) => this.#records.get(scope.key) ?? []).map(loopIdOf));

    // Find the earliest failure in each enclosing scope. An operation in a different scope belongs to a parallel
    // branch, so it is not a reaction to that failure.
    const firstFailureByParent = new Map<number | undefined, number>();
    for (const { scope, endedAt = Infinity } of unhandled) {
      const parent = this.#records.get(scope.key)?.parent;
      firstFailureByParent.set(parent, Math.min(firstFailureByParent.get(parent) ?? Infinity, endedAt));
    }

    const cleanups: StepRecord[] = [];
    for (const [index, key] of this.#startedKeys.entries()) {
      // A `task.map` has no record of its own, so its first child stands for it.
      const record = this.#records.get(key.replace(/\/pull#1$/, "/call:0#1"));
      if (record?.status !== "completed") continue;
      const followsFailure = index >= (firstFailureByParent.get(record.parent) ?? Infinity);
      if (followsFailure && this.#mayReverseWork(record) && !failedLoopIds.has(loopIdOf(record))) cleanups.push(record);
    }
    return cleanups;
  }

  /** Returns the last failed step or race that began after an unhandled failure of another name in the same scope. */
  #lastFailedAfter(unhandled: Failure[], failures: Failure[]): StepRecord | undefined {
    const firstByParent = new Map<Scope | undefined, { endedAt: number; key: string }>();
    for (const { scope, endedAt = Infinity } of unhandled) {
      const isFirst = endedAt < (firstByParent.get(scope.parent)?.endedAt ?? Infinity);
      if (isFirst) firstByParent.set(scope.parent, { endedAt, key: scope.key });
    }

    const last = failures.findLast(({ scope: { parent, key } }) => {
      const [first, record] = [firstByParent.get(parent), this.#records.get(key)];
      if (!first || !record || !["step", "race"].includes(record.kind) || !this.#mayReverseWork(record)) return false;
      return Number(this.#indexByKey.get(key)) >= first.endedAt && keyPrefixOf(key) !== keyPrefixOf(first.key);
    });
    return last && this.#records.get(last.scope.key);
  }

  /** A race stands for the work inside it. */
  #mayReverseWork(record: StepRecord): boolean {
    if (this.#records.isWork(record)) return !record.state?.reverses_nothing;
    return this.#records.inside(record.key).some((inner) => this.#mayReverseWork(inner));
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
  recordMarks(movedScopes: Iterable<string>): void {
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
