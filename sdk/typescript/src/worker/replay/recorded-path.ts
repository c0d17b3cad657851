// Compares one try of a scope (the handler or a step) with the path that earlier attempts have recorded in that scope.
// A replay must follow that path, or stop before it does anything new. This module does no I/O.
//
// * A *sibling* is a record directly inside the scope. It is *unreached* until this try has matched an operation to it.
// * A sibling is *expected* if this try should reach it. For example, a notification that followed a failed step is not
//   expected, because the step runs again and may succeed.
// * A *new* operation is one without a record.
// * When a replay throws the copy of a caught error, the scope *owes* what followed the original error. A handler that
//   does something else has taken another branch, probably because the copy lacks something.

import { isFields } from "../../client/values.js";
import { causesOf, ReplayDiverged } from "../errors.js";
import {
  FORMAT,
  isFailedChild,
  isFinished,
  isOpen,
  isStepOrCall,
  type Records,
  STARTED_CHILD_PREFIX,
  type StepRecord,
} from "./records.js";
import { nameOnPath, type Operation } from "./scope.js";

/** Matches the key of a cleanup, or of a child without an id. The first group is the key up to the input's digest. */
const CHILD_KEY = /^(.*[:@])[0-9a-f]{24}(?::\$start)?#\d+(?:\/call:\d+#1)?$/s;

/** Matches a step inside another step that defers or withdraws a cleanup. Each try may create a resource of its own. */
const NESTED_CLEANUP_KEY = /#\d+\/step:(defer|withdraw) .+@[0-9a-f-]{24,}#\d+$/s;

/** A caught error whose copy the replay has thrown. */
interface ThrownCopy {
  record: StepRecord;
  copy: unknown;
  /** True if the scope owes every later record, and not only what it did next. */
  owesAll: boolean;
  /** How many operations had begun in this try when the copy was thrown. */
  begunCount: number;
}

/**
 * Returns an operation's kind and name, as in `step:ship`. All children of a `task.map` have the map's name, and all
 * charges have the same name.
 */
export function pathNameOf({ kind, name, key }: StepRecord): string {
  if (/\/charge#\d+$/.test(key)) return "step:charge";
  return `${kind}:${/\/call:\d+#1$/.test(key) ? name.replace(/\[\d+\]$/, "") : name}`;
}

/** Returns the part of a child's key that identifies its target. A call with an id, or any other key, has none. */
export const targetPrefixOf = (key: string): string | undefined => CHILD_KEY.exec(key)?.[1];

function namesChild({ kind, status, state }: StepRecord): boolean {
  // The step of `task.start` may have created its child even if the step has not completed.
  if (kind === "step") return status !== "caught" && status !== "failed" && status !== "withdrawn";
  return kind === "call" && (state?.requested ?? (status !== "withdrawn" && !state?.rejected));
}

/** Whether the record would have stopped the task with `step_after_failure`, had it followed a failure. */
function precedesEveryFailure(record: StepRecord, rerunNames: Set<string>, records: Records): boolean {
  const { key, name, status, state } = record;
  const mayReverseWork = isStepOrCall(record) && status === "completed" && !state?.reverses_nothing;
  return records.formatAt(key) >= 2 && mayReverseWork && !rerunNames.has(name);
}

function divergence({ name, number, error }: StepRecord): ReplayDiverged {
  const type = isFields(error) && typeof error.type === "string" ? error.type : "an error";
  return new ReplayDiverged(
    `the step '${name}' failed with ${type} in an earlier attempt, and the handler took another path after the copy ` +
      "of that error. The copy may lack a class or a field: catch the error inside the step, and return what the " +
      `handler needs. To run the step again, retry the task with \`from\` set to ${number}`,
    name,
  );
}

export class RecordedPath {
  /** The names of the siblings that ran at the same time as another one. */
  readonly #parallelNames = new Set<string>();
  readonly #expectedKeys = new Set<string>();
  /** The expected siblings that this try has not reached, by key. */
  readonly #unreached = new Map<string, StepRecord>();
  /** Those of them that have or may have had an effect. */
  readonly #unreachedEffects = new Map<string, StepRecord>();
  /** The unreached siblings with an effect that are not expected, because they may belong to an earlier try. */
  readonly #otherEffects = new Map<string, StepRecord>();
  /**
   * A retry drops an approval in order to ask again, and cannot reach the later records before the answer. These are
   * such records by key, each with the number of approvals that come first.
   */
  readonly #conditional = new Map<string, { gaps: number; record: StepRecord }>();
  #answerCount = 0;
  /** A no may skip the remaining approvals, so all their records are expected, and only an approval may be new. */
  #hasDenial = false;
  /** The keys of the expected steps, by their name and digest. */
  readonly #stepsByWork = new Map<string, string[]>();
  /** The keys of the unreached children, by their target prefix. */
  readonly #unreachedChildren = new Map<string, Set<string>>();
  /** In a task with old records, the children that are still expected, by their target prefix, newest first. */
  readonly #childrenInOrder = new Map<string, StepRecord[]>();
  /** The copies that still owe the operation which their record names in `state.next`, by that name. */
  readonly #copiesByNext = new Map<string, ThrownCopy[]>();
  #copiesOwingAll: ThrownCopy[] = [];
  /** How many operations of each name have begun in this try. */
  readonly #begunCounts = new Map<string, number>();
  #begunCount = 0;

  readonly #records: Records;

  constructor(records: Records, scopeKey: string) {
    this.#records = records;
    const siblings = records
      .inside(scopeKey)
      .filter(
        ({ key, kind, left_behind }) => !left_behind && kind !== "message" && !key.startsWith(STARTED_CHILD_PREFIX),
      );
    for (const [index, later] of siblings.entries()) {
      const earlier = siblings[index - 1];
      const overlaps = earlier && (later.began ?? 0) < (earlier.order ?? Infinity);
      if (overlaps) this.#parallelNames.add(pathNameOf(earlier));
      if (overlaps || later.state?.is_parallel) this.#parallelNames.add(pathNameOf(later));
    }

    // An operation that runs again may end differently. Whatever began between its failure and its new outcome belongs
    // to an earlier try. These are the `began` of the first such operation, and the `order` of the last new outcome.
    let rerunBegan = 0;
    let horizon = 0;
    // A pending operation has not run in this task, so the task's own records cannot belong to its earlier try.
    let ownHorizon = 0;
    const rerunNames = new Set<string>();
    for (const record of siblings) {
      const { key, status, state, cleanup, began = 0, tries = 1, order = Infinity } = record;
      const belongsToOneTry = NESTED_CLEANUP_KEY.test(key);
      const mayFollowError = cleanup || state?.optional;
      const isParallel = began === rerunBegan || precedesEveryFailure(record, rerunNames, records);
      const isCertain = began >= (record.attempt ? ownHorizon : horizon) || isParallel;
      const runsAgain = status === "failed" || status === "pending";
      // Changed code may replace a failed step, unless that would repeat the work inside it.
      const hasWork = runsAgain && records.hasCompletedWork(key);
      if (!mayFollowError && !belongsToOneTry && (isFinished(record) || isOpen(record) || hasWork)) {
        const gaps = records.gapsBefore(record);
        if (isCertain && gaps > 0) this.#conditional.set(key, { gaps, record });
        else if (isCertain) this.#expect(record);
        else if (gaps === 0 && records.hasEffect(record)) this.#otherEffects.set(key, record);
      }

      if (runsAgain || tries > 1) {
        if (began >= horizon) rerunBegan = began;
        const newOutcome = runsAgain ? Infinity : order;
        horizon = Math.max(horizon, newOutcome);
        if (status !== "pending") ownHorizon = Math.max(ownHorizon, newOutcome);
        rerunNames.add(record.name);
      }

      if (namesChild(record) && !belongsToOneTry) this.#addChild(record, records.lowestFormat < FORMAT);
    }
    for (const children of this.#childrenInOrder.values()) children.reverse();
  }

  get hasOverlap(): boolean {
    return this.#parallelNames.size > 0;
  }

  get hasSkippedEffects(): boolean {
    return this.#unreachedEffects.size > 0;
  }

  /** The records that this try has yet to reach, and that have or may have had an effect. */
  skippedEffects(): MapIterator<StepRecord> {
    return this.#unreachedEffects.values();
  }

  /**
   * Returns the unreached work that was done while a failed or pending operation was left waiting. Either a parallel
   * branch did that work, or other code did it instead of the operation.
   */
  effectsInPlaceOf(rerun: StepRecord): StepRecord[] {
    const { status, kind, name, digest, attempt = 0, revision } = rerun;
    if (!["failed", "pending"].includes(status) || !["step", "call", "race"].includes(kind)) return [];
    if (isFailedChild(rerun)) return [];

    // A retry inherits the revisions, but not the numbers of the attempts.
    const isSince = (record: StepRecord): boolean =>
      (status === "pending" || (record.attempt ?? 0) > attempt) && this.#records.revisionOfEffect(record) > revision;
    const isOtherItem = (record: StepRecord): boolean => record.name === name && record.digest !== digest;
    const unreached = [...this.#unreachedEffects.values(), ...this.#otherEffects.values()];
    return unreached.filter((record) => isSince(record) && !isOtherItem(record));
  }

  reach({ key, number }: StepRecord): void {
    this.#stopExpecting(key);
    const prefix = targetPrefixOf(key) ?? "";
    this.#unreachedChildren.get(prefix)?.delete(key);

    // In the records of an old format, this child may have replaced an older one whose input had changed.
    const children = this.#childrenInOrder.get(prefix) ?? [];
    while (Number(children.at(-1)?.number) <= number) this.#stopExpecting(children.pop()?.key ?? "");
  }

  noteApproval(isGranted: boolean): void {
    this.#hasDenial ||= !isGranted && this.#conditional.size > 0;
    this.#answerCount += 1;
    for (const [key, { gaps, record }] of this.#conditional) {
      if (!this.#hasDenial && gaps > this.#answerCount) continue;
      this.#conditional.delete(key);
      this.#expect(record);
    }
  }

  /** Counts an operation that begins. Returns the value of `state.next` that identifies the operation. */
  begin(name: string): string {
    const count = (this.#begunCounts.get(name) ?? 0) + 1;
    this.#begunCounts.set(name, count);
    this.#begunCount += 1;

    const next = `${name}#${count}`;
    this.pay(next);
    return next;
  }

  /** Notes that the scope has done what a record's `state.next` may name. */
  pay(next: string): void {
    this.#copiesByNext.delete(next);
  }

  /** Notes that the replay throws the copy of the error in a caught record. */
  owe(record: StepRecord, copy: unknown, isExact: boolean): void {
    if (!this.#expectedKeys.has(record.key)) return;
    const { next, path_varies } = record.state ?? {};
    const thrownCopy = { record, copy, owesAll: !isExact && !path_varies, begunCount: this.#begunCount };
    if (thrownCopy.owesAll) this.#copiesOwingAll.push(thrownCopy);
    if (!next) return;

    // The next operation may belong to a parallel branch, and may have begun earlier in this replay.
    const countAt = next.lastIndexOf("#");
    if (Number(this.#begunCounts.get(next.slice(0, countAt))) >= Number(next.slice(countAt + 1))) return;
    this.#copiesByNext.set(next, [...(this.#copiesByNext.get(next) ?? []), thrownCopy]);
  }

  /** The keys of the caught records for which something is owed. Their steps must not run again. */
  get owingKeys(): Set<string> {
    return new Set(this.#owingCopies().map(({ record }) => record.key));
  }

  hasUnmatchedChild(targetPrefix: string): boolean {
    return Boolean(this.#unreachedChildren.get(targetPrefix)?.size);
  }

  /** Whether a new operation may begin although expected records are unreached. */
  mayComeFirst(operation: Operation, key: string): boolean {
    const { kind, recognition, digest } = operation;
    if (NESTED_CLEANUP_KEY.test(key) || (kind === "approval" && this.#hasDenial)) return true;

    const name = nameOnPath(operation);
    if (kind !== "step" || recognition === "step" || !this.#parallelNames.has(name)) return false;

    // Parallel branches may take turns in another order. Only its arguments show that this step is not a recorded one
    // under another id. A record of an old format has no digest.
    return !this.#hasUnreachedStep(name, digest) && !this.#hasUnreachedStep(name, undefined);
  }

  /**
   * Returns an error if the scope owes something, and so must not return or begin a new operation. `name` is the name
   * of that operation. Owed records of the same name do not count, because a loop may have changed its order.
   */
  divergenceBefore(name?: string): ReplayDiverged | undefined {
    const latest = this.#owingCopies(name).at(-1);
    return latest && divergence(latest.record);
  }

  /** Returns an error if the scope throws `error` because it has not handled a copy as it handled the original. */
  divergenceOnThrow(error: unknown): ReplayDiverged | undefined {
    const causes = causesOf(error);
    const unhandled = this.#owingCopies().findLast(
      ({ copy, owesAll, begunCount }) => causes.includes(copy) || (owesAll && begunCount === this.#begunCount),
    );
    return unhandled && divergence(unhandled.record);
  }

  #expect(record: StepRecord): void {
    const { key, kind, digest } = record;
    this.#expectedKeys.add(key);
    this.#unreached.set(key, record);
    if (this.#records.hasEffect(record)) this.#unreachedEffects.set(key, record);
    if (kind === "step") this.#stepsByWork.getOrInsert(`${pathNameOf(record)} ${digest}`, []).push(key);
  }

  #hasUnreachedStep(name: string, digest: string | undefined): boolean {
    return Boolean(this.#stepsByWork.get(`${name} ${digest}`)?.findLast((key) => this.#unreached.has(key)));
  }

  #stopExpecting(key: string): void {
    this.#conditional.delete(key);
    this.#unreached.delete(key);
    this.#unreachedEffects.delete(key);
    this.#otherEffects.delete(key);
  }

  #addChild(record: StepRecord, hasOldFormat: boolean): void {
    const prefix = targetPrefixOf(record.key);
    if (!prefix) return;
    this.#unreachedChildren.getOrInsert(prefix, new Set()).add(record.key);
    if (hasOldFormat) this.#childrenInOrder.getOrInsert(prefix, []).push(record);
  }

  /** Returns the copies for which something is owed, in the order in which their operations ended. */
  #owingCopies(ignoredName?: string): ThrownCopy[] {
    if (this.#unreached.size === 0) this.#copiesOwingAll = [];
    let lastBegan = -1;
    for (const record of this.#copiesOwingAll.length > 0 ? this.#unreached.values() : []) {
      if (pathNameOf(record) !== ignoredName) lastBegan = Math.max(lastBegan, record.began ?? 0);
    }

    const orderOf = ({ record }: ThrownCopy): number => record.order ?? 0;
    const owingLaterRecords = this.#copiesOwingAll.filter((thrownCopy) => orderOf(thrownCopy) <= lastBegan);
    return [...owingLaterRecords, ...[...this.#copiesByNext.values()].flat()].sort((a, b) => orderOf(a) - orderOf(b));
  }
}
