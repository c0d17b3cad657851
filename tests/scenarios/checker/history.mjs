// Look-ups in the log of a run. The checker knows only what handlers and callers saw, and never reads step records.

import { flatten, idIn, successorOf } from "../lib/scenario.mjs";
import { splitAtRestarts } from "./restarts.mjs";

/** A cleanup waits this long for the steps of its task, and a turn for the cleanups of the previous turn. */
export const PATIENCE_MS = 60_000;
/** The run and the nodes read the same clock, but round its readings differently. */
export const ROUNDING_MS = 50;
export const PARALLEL = new Set(["all", "race", "map"]);
export const isInside = (op, id) => op.around.some((outer) => outer.id === id);
/** Whether a caller asked for a retry without naming a retry point. */
export const isPlainRequest = (retry) => Boolean(retry) && !retry.isContinued && (!retry.from || retry.isImplied);
export const isUnsuccessful = (task) => ["failed", "cancelled"].includes(task?.status);
export const hasWarning = (task, code) => Boolean(task?.warnings?.some((warning) => warning.code === code));

/**
 * @typedef {object} Entry
 * @property {string} type Handlers print "begun", "returned", "raised", "effect" and "landed". The run writes all others.
 * @property {number} at The time on the shared clock.
 * @property {string} [task]
 * @property {number} [attempt]
 * @property {string} [worker] The name of the process that printed the line, or that was "signalled" or has "drained".
 * @property {"old" | "new"} [release] The code of the process that printed the line.
 * @property {string} [run] Names the run of the handler that printed the line. `History` adds it.
 * @property {string} [op]
 * @property {unknown} [value]
 * @property {object[]} [tasks] In "settled", "stuck" and "glimpse": all tasks except cleanups, as the REST API shows them.
 * @property {object[]} [cleanups] In the same entries: the cleanup tasks, each with its `op` and the task that it is `of`.
 * @property {object} [market] In "settled" and "stuck": the `state` of the `Market`, if the scenario has a seller.
 * @property {object[]} [workers] In the same entries: the `version`, `language` and `release` of the owner's running workers.
 * @property {boolean} [isLimited] In the same entries: whether a rule may keep a task from running.
 *
 * @typedef {object} Violation
 * @property {string} kind It begins with its guarantee.
 * @property {number} index
 * @property {string} detail
 * @property {boolean} [isOverdue] The snapshot lacks something that the server may do in a later transaction.
 */

/** @returns {Violation} */
export const violation = (kind, { index }, detail) => ({ kind, index, detail });

/** @returns {Violation} */
export const overdue = (kind, snapshot, detail) => ({ ...violation(kind, snapshot, detail), isOverdue: true });

/** A worker that has kept a parked task in memory continues the same run of its handler under a new attempt number. */
function markRuns(entries) {
  const runByAttempt = new Map();
  const lastStarts = new Map();
  for (const line of entries.filter(({ task, attempt }) => task && attempt)) {
    const attempt = `${line.task} ${line.attempt}`;
    if (!runByAttempt.has(attempt)) {
      const isStart = line.type === "begun" && line.op.endsWith("/handler");
      const lastStart = lastStarts.get(line.task);
      const resumes = !isStart && lastStart && lastStart.worker === line.worker;
      runByAttempt.set(attempt, resumes ? lastStart.run : attempt);
      if (isStart) lastStarts.set(line.task, line);
    }
    line.run = runByAttempt.get(attempt);
  }
}

export class History {
  #continuations = [];

  constructor(scenario, log) {
    this.scenario = scenario;
    this.entries = splitAtRestarts(log).map((entry, index) => ({ ...entry, index }));
    markRuns(this.entries);
    this.operations = flatten(scenario.handler);
    /**
     * Each task as it was last seen. The tasks of an expired or deleted conversation lose their warnings, and the input
     * that names their handler.
     */
    this.tasks = new Map();
    for (const task of this.entries.flatMap(({ tasks = [] }) => tasks)) {
      const earlier = this.tasks.get(task.id);
      const isEmptied = earlier?.handler !== undefined && task.handler === undefined;
      const kept = isEmptied ? { handler: earlier.handler, warnings: earlier.warnings, isEmptied } : {};
      // A retry loses its link when its original is deleted.
      this.tasks.set(task.id, { ...task, retry_of: task.retry_of ?? earlier?.retry_of, ...kept });
    }
    /** Each cleanup task as it was last seen. Retention deletes cleanups, so no single snapshot has them all. */
    this.cleanups = this.cleanupsUpTo({ index: log.length });
    this.#addImpliedRetryPoints();
  }

  /** The operations of a task's handler that an undo has reversed: its own steps, and the calls of completed children. */
  undoneOperations(id) {
    const reversedBy = ({ of, after, op }) => {
      if (of === id) return op;
      const ancestry = this.ancestryAtEndOf(after, of);
      const child = this.tasks.get(ancestry[ancestry.indexOf(id) - 1]);
      // The undos of a task that failed by itself may be from long before.
      const isUndone = child?.status === "completed" && this.tasks.get(of).status !== "failed";
      return isUndone ? child.handler : undefined;
    };
    const undone = this.cleanups.filter(({ op }) => op && this.operation(op).undo).map(reversedBy);
    return this.operations.filter((op) => undone.includes(op.id));
  }

  /**
   * A plain retry of a task with undone steps begins at the earliest of those steps. Its entry therefore gets that step as
   * `from`, and `isImplied`. A child that its parent's retry continues has no entry, so it gets one with `isContinued`.
   */
  #addImpliedRetryPoints() {
    for (const { id, retry_of } of this.tasks.values()) {
      // A completed child runs again only because of its parent's retry point.
      if (!retry_of || this.tasks.get(retry_of)?.status === "completed") continue;
      const [[earliest], request] = [this.undoneOperations(retry_of), this.retryThatMade(id)];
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

  /**
   * The cleanup tasks that had been seen up to an entry, each in its latest state. `of` is the task that registered a cleanup,
   * and `after` the task whose end started it.
   */
  cleanupsUpTo({ index }) {
    const seen = this.entries.slice(0, index + 1).flatMap(({ cleanups = [] }) => cleanups);
    const latest = new Map(seen.map((cleanup) => [cleanup.id, cleanup]));
    return [...latest.values()].map((cleanup) => {
      const op = cleanup.op ?? this.#printedOperation(cleanup);
      return { ...cleanup, op, of: this.#registrant(cleanup, op) ?? cleanup.of, after: cleanup.of };
    });
  }

  /** The undo of a completed child runs after an ancestor's end, and names that ancestor. This returns the child. */
  #registrant({ of, outcome }, op) {
    const key = outcome?.undoing?.key;
    const effects = this.all("effect").filter((effect) => effect.key === key);
    const handler = key && this.operation(op).handler;
    if (!handler || this.tasks.get(of)?.handler === handler) return undefined;

    const isBelow = ({ id }) => this.ancestry(id).some((above) => this.lineage(of).includes(above));
    const hasKey = ({ id }) => effects.some(({ task }) => this.lineage(id).includes(task));
    const children = [...this.tasks.values()].filter((task) => task.handler === handler && isBelow(task));
    const registrants = children.filter(hasKey);
    return (registrants.findLast(({ status }) => status === "completed") ?? registrants.at(-1))?.id;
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
    return this.operations.find((op) => op.id === idIn(id));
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

  /**
   * A task's ancestry when the task `ended` above it came to its end. A child that a client has retried by itself keeps its
   * parent's id, but passes to that parent's retry.
   */
  ancestryAtEndOf(ended, id) {
    if (!id) return [];
    const parent = this.tasks.get(id)?.parent_task_id;
    const hasAdopted = (other) => this.lineage(other).includes(parent) && this.ancestry(other).includes(ended);
    const adopter = this.wasRequested(id) ? [...this.tasks.keys()].findLast(hasAdopted) : undefined;
    return [id, ...this.ancestryAtEndOf(ended, adopter ?? parent)];
  }

  /** The task's id, followed by those of the tasks that it retries. */
  lineage(id) {
    return this.#chain(id, "retry_of");
  }

  /** The request that created a task, if a caller retried it. */
  retryThatMade(id) {
    return this.all("retry").find(({ created }) => created === id);
  }

  /** Whether a client has retried this task by itself, which takes a child out of its parent's hands. */
  wasRequested(id) {
    const retry = this.retryThatMade(id);
    return Boolean(retry) && !retry.isContinued;
  }

  /** Whether a retry of `handler` from `from` may run an operation again. What runs beside `from` may go either way. */
  mayRepeat(handler, from, id) {
    const op = this.operation(id);
    if (from === "start") return !this.operation(handler) || op.id === handler || isInside(op, handler);
    // What only one release runs can have been recorded after operations that follow it in the handler.
    if (op.handler === handler && ["add", "remove", "reword"].includes(op.change)) return true;

    const point = this.operation(from);
    const outermost = point.around.find(
      (outer) => PARALLEL.has(outer.kind) && this.operation(outer.id).handler === handler,
    );
    return isInside(point, op.id) || this.#placeOf(op) >= this.#placeOf(this.#swappedWith(outermost ?? point));
  }

  #placeOf(op) {
    return this.operations.findIndex(({ id }) => id === op.id);
  }

  /** The operation that the new release swaps with this later one, or else the same operation. */
  #swappedWith(op) {
    const swaps = this.operations.filter(({ change }) => change === "swap");
    return swaps.find((first) => successorOf(this.scenario.handler, first).id === op.id) ?? op;
  }

  /** The task's id, followed by those of the tasks whose records it may have kept. */
  sinceStart(id) {
    const lineage = this.lineage(id);
    const start = lineage.findIndex((one) => this.retryThatMade(one)?.from === "start");
    return start < 0 ? lineage : lineage.slice(0, start + 1);
  }

  /** Whether a client has given this task, or one that it retries, to a particular agent. */
  wasReassigned(id) {
    const isAccepted = ({ type, ok, isReassignment }) => (type === "reassign" ? ok : isReassignment);
    return this.all("reassign", "retry").some((entry) => isAccepted(entry) && this.lineage(id).includes(entry.task));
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

  /** Whether a retry with `from` or a new message has ended a task's hold, which may leave the task with any error. */
  wasEndedInHold(id) {
    const wasHeldBefore = (entry) => this.snapshotBefore(entry)?.tasks.some((task) => task.id === id && task.hold);
    const isRetried = this.all("retry").some(({ task, wasHeld, created }) => task === id && wasHeld && created);
    return isRetried || this.all("said").some(wasHeldBefore);
  }

  /** Whether a task has failed with the error of one of its children. */
  passesErrorOn({ id, error }) {
    // A retry replays the failures of the children of the tasks that it retries.
    const parents = this.lineage(id);
    const isSource = (child) => parents.includes(child.parent_task_id) && child.error?.type === error.type;
    return [...this.tasks.values()].some(isSource);
  }

  /** What the latest run of a task's handler had printed before an entry. */
  runBefore(task, { index }) {
    const lines = this.entries.slice(0, index).filter((entry) => entry.task === task && entry.run);
    return lines.filter(({ run }) => run === lines.at(-1).run);
  }

  /** The last snapshot before an entry. */
  snapshotBefore({ index }) {
    return this.all("settled").findLast((snapshot) => snapshot.index < index);
  }

  /** Whether a worker was killed or drained before an entry. */
  hasStopped(worker, { index }) {
    return this.all("signalled").some((entry) => entry.worker === worker && entry.index < index);
  }

  /** The operations that a task had begun and not ended before an entry, without the losers of races. */
  openOperations(task, entry) {
    const last = new Map(this.runBefore(task, entry).map(({ op, type }) => [op, type]));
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
