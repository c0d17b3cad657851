// G1, G2 and G9: what a handler has once been given stays the same, unless a caller asks for it to be repeated.

import { isDeepStrictEqual } from "node:util";
import { isInside, isPlainRequest, PARALLEL, violation } from "./history.mjs";

const WITH_STABLE_VALUE = new Set([
  "step",
  "call",
  "receive",
  "callback",
  "ask",
  "race",
  "url",
  "deal",
  "vote",
  "message",
]);
/** A child with the date in its input may be bought again, on the terms that children.mjs checks. */
const dependsOnDate = (op) => Boolean(op) && [op, ...op.around].some(({ reference }) => reference === "date");

/** What each piece of work has seen. A task shares this memory with its children, and with retries without `from`. */
class Memories {
  #byTask = new Map();

  constructor(history) {
    this.history = history;
  }

  of(id) {
    if (!this.#byTask.has(id)) {
      const { parent_task_id, retry_of } = this.history.tasks.get(id);
      const source = [parent_task_id, retry_of].find((other) => this.history.tasks.has(other));
      this.#byTask.set(id, source ? this.of(source) : new Map());
    }
    return this.#byTask.get(id);
  }

  retry({ from, created }) {
    const { history } = this;
    // The server may continue a later retry of the task that the caller has named.
    const task = history.tasks.get(created)?.retry_of;
    if (!task || this.#byTask.has(created)) return;
    const [memory, { handler, parent_task_id }] = [this.of(task), history.tasks.get(task)];
    const repeats = ({ op }) => history.mayRepeat(handler, from, op);
    // A further branch owes nothing to what the task's other retries have done.
    const isOwn = (entry) => !history.ancestry(entry.task).some((id) => history.lineage(id).indexOf(task) > 0);
    this.#byTask.set(
      created,
      from ? new Map([...memory].filter(([, entry]) => isOwn(entry) && !repeats(entry))) : memory,
    );
    // A later retry of the parent may continue either branch of this child.
    if (from && parent_task_id) for (const [name, entry] of memory) if (repeats(entry)) memory.delete(name);
  }
}

export function* recordedValues(history) {
  const memories = new Memories(history);
  for (const entry of history.all("retry", "effect", "returned")) {
    if (entry.type === "retry") memories.retry(entry);
    if (entry.type === "retry" || !history.tasks.has(entry.task)) continue;
    const { op, task, value } = entry;
    if (dependsOnDate(history.operation(op))) continue;
    const memory = memories.of(task);
    const [result, effect] = [memory.get(`returned ${op}`), memory.get(`effect ${op}`)];
    const found = (kind) =>
      violation(
        history.ancestry(task).some((id) => history.changedLanguage(id, entry))
          ? "G9 another language misread the records"
          : kind,
        entry,
        op,
      );
    const wasDeleted = ({ task: id }) => history.all("deleted").some((one) => history.ancestry(id).includes(one.task));
    if ([result, effect].some((earlier) => earlier && wasDeleted(earlier))) continue;
    const where = (earlier) => (earlier.task === task ? "a replay" : "a retry");
    if (entry.type === "effect") {
      if (result) yield found(`G1 ${where(result)} repeated a recorded step`);
      else if (effect && effect.key !== entry.key) yield found(`G1 ${where(effect)} changed an idempotency key`);
    } else {
      // A branch's value counts only once its race has been decided.
      if (!WITH_STABLE_VALUE.has(history.kindOf(op)) || history.operation(op).around.at(-1)?.kind === "race") continue;
      if (result && !isDeepStrictEqual(result.value, value))
        yield found(`G2 ${where(result)} changed an earlier result`);
    }
    memory.set(`${entry.type} ${op}`, entry);
  }
}

/** A step may have used everything before it. Whoever is given its recorded result must have seen the same before it. */
export function* consistentPast(history) {
  const outcomesBefore = (entry) => {
    const beside = history.operation(entry.op).around.filter(({ kind }) => PARALLEL.has(kind));
    const isComparable = ({ op: id, type }) => {
      if (!["returned", "raised"].includes(type) || !["map", ...WITH_STABLE_VALUE].includes(history.kindOf(id)))
        return false;
      const op = history.operation(id);
      const isBeside = (outer) => history.operation(outer.id).handler === op.handler && isInside(op, outer.id);
      // A `finally` step is kept although the failed step before it runs again, which caught-errors.mjs checks.
      const isBeforeFinally = entry.op.startsWith("finally") && isInside(op, history.operation(entry.op).id);
      return op.around.at(-1)?.kind !== "race" && !beside.some(isBeside) && !isBeforeFinally && !dependsOnDate(op);
    };
    const lines = history.attemptBefore(entry.task, entry).filter(isComparable);
    return new Map(lines.map(({ op, type, value }) => [op, type === "raised" ? type : JSON.stringify(value)]));
  };
  for (const entry of history.all("returned")) {
    const effect = history.all("effect").find(({ value }) => value === entry.value);
    if (!effect) continue;
    if (effect.op !== entry.op) yield violation("G2 a step got the result of another", entry, entry.op);
    const now = outcomesBefore(entry);
    for (const [op, then] of outcomesBefore(effect)) {
      if (now.has(op) && now.get(op) !== then) {
        yield violation("G2 a kept step follows an outcome that has changed", entry, `${entry.op} after ${op}`);
      }
    }
  }
}

export function* caughtFailures(history) {
  for (const acted of history.all("returned").filter(({ op }) => /^catch\d+\/fallback$/.test(op))) {
    const [failed] = history.operation(acted.op).body;
    if (failed.kind === "approach") continue;
    for (const entry of history.all("returned").filter(({ op, index }) => op === failed.id && index > acted.index)) {
      const lineage = history.lineage(entry.task);
      const retries = lineage.slice(0, lineage.indexOf(acted.task)).map((id) => history.retryThatMade(id));
      const asks = (retry) =>
        retry?.from && history.mayRepeat(history.operation(failed.id).handler, retry.from, failed.id);
      if (lineage.includes(acted.task) && !retries.some(asks)) {
        yield violation("G2 a failure that the handler had acted on became a success", entry, failed.id);
      }
    }
  }
}

export function* singleLineOfWork(history) {
  const tasks = [...history.tasks.values()];
  for (const task of tasks.filter(({ retry_of }) => retry_of)) {
    const [retry, first] = [history.retryThatMade(task.id), tasks.find(({ retry_of }) => retry_of === task.retry_of)];
    if (isPlainRequest(retry) && first !== task)
      yield violation("G1 a second retry started a second line of work", retry, task.handler);
  }
  for (const retry of history.all("retry").filter(({ created, matches }) => created && matches > 1)) {
    yield violation("G1 an ambiguous retry point was accepted", retry, retry.from);
  }
  if (history.all("retry").some(({ from }) => from)) return;
  const originals = (handler) => tasks.filter((task) => task.handler === handler && !task.retry_of);
  for (const op of history.operations.filter(({ kind }) => ["call", "start", "item", "post"].includes(kind))) {
    // children.mjs checks the children whose input varies.
    if (op.kind === "item" ? op.around.at(-1).reference : op.reference) continue;
    const surplus = originals(op.id)[originals(op.handler).length];
    const begun = history.all("begun").find(({ task }) => task === surplus?.id);
    if (!begun || history.all("deleted").length > 0) continue;
    const isMisread = tasks.some(({ id }) => history.changedLanguage(id, begun));
    yield violation(
      isMisread ? "G9 another language misread the records" : "G1 a child or post was created twice",
      begun,
      op.id,
    );
  }
}

export function* versions(history) {
  const isRecorded = (effect) => history.all("returned").some(({ value }) => value === effect.value);
  for (const effect of history.all("effect").filter(isRecorded)) {
    const older = history.all("begun").find((line) => {
      const lineage = history.lineage(line.task);
      const place = lineage.indexOf(effect.task);
      const hasRecord = place >= 0 && !lineage.slice(0, place).some((id) => history.retryThatMade(id)?.from);
      return line.index > effect.index && line.version < effect.version && hasRecord;
    });
    if (older) yield violation("G9 an older version got a task that a newer one had continued", older, effect.op);
  }
}
