// Look-ups in the log of a run. The checker knows only what handlers and callers saw, and never reads step records.

import { flatten } from "../lib/scenario.mjs";

export const PARALLEL = new Set(["all", "race", "map"]);
export const isInside = (op, id) => op.around.some((outer) => outer.id === id);
/** Whether a caller asked for a retry without naming a retry point. */
export const isPlainRequest = (retry) => Boolean(retry) && !retry.isContinued && (!retry.from || retry.isImplied);
/** Whether a task was stopped because its handler took another path after the copy of an error. */
export const isAfterCopy = ({ error }) => error?.type === "replay_diverged" && /copy of that error/.test(error.message);
export const hasWarning = (task, code) => Boolean(task?.warnings?.some((warning) => warning.code === code));

/**
 * @typedef {object} Entry
 * @property {string} type Handlers print "begun", "returned", "raised", "effect" and "landed". The run writes all others.
 * @property {number} at The time on the shared clock.
 * @property {string} [task]
 * @property {number} [attempt]
 * @property {string} [worker] The name of the process that printed the line, or that was "signalled" or has "drained".
 * @property {string} [op]
 * @property {unknown} [value]
 * @property {object[]} [tasks] In "settled" and "stuck": all tasks except cleanups, as the REST API shows them.
 * @property {object[]} [cleanups] In the same entries: the cleanup tasks, each with its `op` and the task that it is `of`.
 * @property {object} [market] In the same entries: the `state` of the `Market`, if the scenario has a seller.
 *
 * @typedef {{ kind: string, index: number, detail: string }} Violation Its kind begins with its guarantee.
 */

/** @returns {Violation} */
export const violation = (kind, { index }, detail) => ({ kind, index, detail });

export class History {
  #continuations = [];

  constructor(scenario, log) {
    this.scenario = scenario;
    this.entries = log.map((entry, index) => ({ ...entry, index }));
    this.operations = flatten(scenario.handler);
    /** Each task as it was last seen. An expired conversation's tasks lose their warnings, and the input that names their handler. */
    this.tasks = new Map();
    for (const task of log.flatMap(({ tasks = [] }) => tasks)) {
      const earlier = this.tasks.get(task.id);
      const isEmptied = earlier?.handler !== undefined && task.handler === undefined;
      const kept = isEmptied ? { handler: earlier.handler, warnings: earlier.warnings, isEmptied } : {};
      this.tasks.set(task.id, { ...task, ...kept });
    }
    /** Each cleanup task as it was last seen. Retention deletes cleanups, so no single snapshot has them all. */
    this.cleanups = this.cleanupsUpTo({ index: log.length });
    this.#addImpliedRetryPoints();
  }

  /**
   * A plain retry of a task with undone steps begins at the earliest of those steps. Its entry therefore gets that step as
   * `from`, and `isImplied`. A child that its parent's retry continues has no entry, so it gets one with `isContinued`.
   */
  #addImpliedRetryPoints() {
    for (const { id, retry_of } of this.tasks.values()) {
      const isUndone = (op) => op.undo && this.cleanups.some((one) => one.of === retry_of && one.op === op.id);
      const [earliest, request] = [this.operations.find(isUndone), this.retryThatMade(id)];
      if (!earliest || request?.from) continue;
      const first = this.entries.find(({ task, tasks }) => task === id || tasks?.some((one) => one.id === id));
      const point = { from: earliest.id, isImplied: true };
      if (request && request.index < first.index) Object.assign(request, point);
      else this.#continuations.push({ type: "retry", created: id, index: first.index, isContinued: true, ...point });
    }
  }

  all(...types) {
    const entries = this.entries.filter(({ type }) => types.includes(type));
    return types.includes("retry") ? [...this.#continuations, ...entries].sort((a, b) => a.index - b.index) : entries;
  }

  /** The cleanup tasks that had been seen up to an entry, each in its latest state. */
  cleanupsUpTo({ index }) {
    const seen = this.entries.slice(0, index + 1).flatMap(({ cleanups = [] }) => cleanups);
    const latest = new Map(seen.map((cleanup) => [cleanup.id, cleanup]));
    return [...latest.values()].map((cleanup) => ({ ...cleanup, op: cleanup.op ?? this.#printedOperation(cleanup) }));
  }

  /** An erased task's cleanup loses its input once it has completed, so only its worker's lines still name its operation. */
  #printedOperation({ id }) {
    return this.entries.find(({ type, task }) => type === "returned" && task === id)?.op.split("/")[0];
  }

  /** A task in the first snapshot after an entry. It is undefined if the task was deleted, or if the run ended first. */
  taskAfter(id, { index }) {
    const snapshot = this.all("settled").find((one) => one.index > index);
    return snapshot?.tasks.find((task) => task.id === id);
  }

  /** The operation with this id, or the one that an id such as "catch1/fallback" is a part of. */
  operation(id) {
    return this.operations.find((op) => op.id === id.split("/")[0]);
  }

  kindOf(id) {
    const part = id.split("/")[1];
    return part === "fallback" || part === "otherwise" ? "step" : (part ?? this.operation(id)?.kind);
  }

  #chain(id, field) {
    return id ? [id, ...this.#chain(this.tasks.get(id)?.[field], field)] : [];
  }

  /** The task's id, followed by those of the tasks above it. */
  ancestry(id) {
    return this.#chain(id, "parent_task_id");
  }

  /** The task's id, followed by those of the tasks that it retries. */
  lineage(id) {
    return this.#chain(id, "retry_of");
  }

  /** The request that created a task, if a caller retried it. */
  retryThatMade(id) {
    return this.all("retry").find(({ created }) => created === id);
  }

  /** Whether a retry of `handler` from `from` may run an operation again. What runs beside `from` may go either way. */
  mayRepeat(handler, from, id) {
    const op = this.operation(id);
    if (from === "start") return !this.operation(handler) || op.id === handler || isInside(op, handler);
    const point = this.operation(from);
    const outermost = point.around.find(
      (outer) => PARALLEL.has(outer.kind) && this.operation(outer.id).handler === handler,
    );
    const placeOf = (one) => this.operations.findIndex((other) => other.id === one.id);
    return isInside(point, op.id) || placeOf(op) >= placeOf(outermost ?? point);
  }

  /** The task's id, followed by those of the tasks from which it has kept the outcome of an operation. */
  lineageKeeping(id, op) {
    const lineage = this.lineage(id);
    const repeats = (one) => {
      const from = this.retryThatMade(one)?.from;
      return from && this.mayRepeat(op.handler, from, op.id);
    };
    const place = lineage.findIndex(repeats);
    return place < 0 ? lineage : lineage.slice(0, place + 1);
  }

  /** Whether a task has failed with the error of one of its children. */
  passesErrorOn({ id, error }) {
    // A retry replays the failures of the children of the tasks that it retries.
    const parents = this.lineage(id);
    const isSource = (child) => parents.includes(child.parent_task_id) && child.error?.type === error.type;
    return [...this.tasks.values()].some(isSource);
  }

  /** Whether the attempt that printed a line was strict by then, as every attempt is that has used an undo. */
  isStrictAt(line) {
    const hasUsedUndo = ({ type, op }) => type === "returned" && this.operation(op)?.undo;
    return Boolean(this.scenario.setup.strict) || this.attemptBefore(line.task, line).some(hasUsedUndo);
  }

  /** What a task's latest attempt had printed before an entry. */
  attemptBefore(task, { index }) {
    const lines = this.entries.slice(0, index).filter((entry) => entry.task === task && entry.attempt);
    return lines.filter(({ attempt }) => attempt === lines.at(-1).attempt);
  }

  /** The operations that a task had begun and not ended before an entry, without the losers of races. */
  openOperations(task, entry) {
    const last = new Map(this.attemptBefore(task, entry).map(({ op, type }) => [op, type]));
    const hasEnded = ({ id }) => ["returned", "raised"].includes(last.get(id));
    return this.operations.filter((op) => last.has(op.id) && ![op, ...op.around].some(hasEnded));
  }

  /** Each task in the first snapshot in which `matches` is true of it, with that snapshot and the one before. */
  *firstSeen(matches) {
    const seen = new Set();
    let previous = { index: -1, tasks: [] };
    for (const snapshot of this.all("settled")) {
      for (const task of snapshot.tasks.filter((one) => !seen.has(one.id) && matches(one))) {
        seen.add(task.id);
        yield { task, snapshot, previous };
      }
      previous = snapshot;
    }
  }

  /** The kinds of the actions between two entries, without those that only consist of other actions. */
  actionsBetween(first, last) {
    return this.all("action")
      .filter(({ index, kind }) => !["reach", "advance"].includes(kind) && index > first.index && index < last.index)
      .map(({ kind }) => kind);
  }

  /** Whether workers in two languages had run this task, or those that it retries, up to an entry. */
  changedLanguage(task, { index }) {
    const lineage = this.lineage(task);
    const lines = this.all("begun").filter((line) => line.index <= index && lineage.includes(line.task));
    return new Set(lines.map(({ language }) => language)).size > 1;
  }
}
