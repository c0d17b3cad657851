// Look-ups in the log of a run. The checker knows only what handlers and callers saw, and never reads step records.

import { flatten } from "../lib/scenario.mjs";

/**
 * @typedef {object} Entry
 * @property {string} type Handlers print "begun", "returned", "raised" and "effect". The run writes all others.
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
  constructor(scenario, log) {
    this.scenario = scenario;
    this.entries = log.map((entry, index) => ({ ...entry, index }));
    this.operations = flatten(scenario.handler);
    /** Each task as it was last seen. The tasks of an expired conversation lose the input that names their handler. */
    this.tasks = new Map();
    for (const task of log.flatMap(({ tasks = [] }) => tasks)) {
      this.tasks.set(task.id, { ...task, handler: task.handler ?? this.tasks.get(task.id)?.handler });
    }
  }

  all(...types) {
    return this.entries.filter(({ type }) => types.includes(type));
  }

  /** The operation with this id, or the one that an id such as "catch1/fallback" is a part of. */
  operation(id) {
    return this.operations.find((op) => op.id === id.split("/")[0]);
  }

  kindOf(id) {
    const part = id.split("/")[1];
    return part === "fallback" ? "step" : (part ?? this.operation(id)?.kind);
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
