// Pairs each effect and result with the earlier one that it must agree with, because no caller has asked for a repeat.

import { violation } from "./history.mjs";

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
    // A background child whose steps were undone runs them again, even if it was started before the retry point.
    const undoneStarts = history.undoneOperations(task).filter(({ kind }) => kind === "start");
    const undoneChildren = [...history.tasks.values()].filter((one) =>
      undoneStarts.some(({ id }) => id === one.handler),
    );
    const isUndone = (op) =>
      undoneChildren.some((child) => {
        const [earliest] = history.undoneOperations(child.id);
        const isInChild = history.operation(op).around.some(({ id }) => id === child.handler);
        return earliest && isInChild && history.mayRepeat(child.handler, earliest.id, op);
      });
    const repeats = ({ op }) => history.mayRepeat(handler, from, op) || isUndone(op);
    // A further branch owes nothing to what the task's other retries have done.
    const isOwn = (entry) => !history.ancestry(entry.task).some((id) => history.lineage(id).indexOf(task) > 0);
    this.#byTask.set(
      created,
      from ? new Map([...memory].filter(([, entry]) => isOwn(entry) && !repeats(entry))) : memory,
    );
    if (!from || !parent_task_id) return;
    // A later retry of the parent may continue either branch of this child. A child that was itself continued from an undone
    // step no longer shares its parent's memory.
    const known = history.ancestry(task).filter((id) => history.tasks.has(id));
    for (const earlier of known.map((id) => this.of(id))) {
      for (const [name, entry] of earlier) if (repeats(entry)) earlier.delete(name);
    }
  }
}

/** The name under which a line's value is kept. The two wordings of a question without an id are separate questions. */
export function subjectOf(history, { op, release }) {
  const { kind, change } = history.operation(op);
  return kind === "ask" && change === "reword" ? `${op} ${release}` : op;
}

/** Yields each "effect" or "returned" line as `entry`, with the same operation's last `effect` and `result`. */
export function* withMemories(history) {
  const memories = new Memories(history);
  for (const entry of history.all("retry", "effect", "returned")) {
    if (entry.type === "retry") memories.retry(entry);
    if (entry.type === "retry" || !history.tasks.has(entry.task) || !history.operation(entry.op)) continue;
    const [memory, subject] = [memories.of(entry.task), subjectOf(history, entry)];
    yield { entry, effect: memory.get(`effect ${subject}`), result: memory.get(`returned ${subject}`) };
    memory.set(`${entry.type} ${subject}`, entry);
  }
}

/** The violation of a line that contradicts an earlier one. `what` follows "a replay" or "a retry". */
export function contradiction(history, guarantee, what, entry, earlier) {
  if (history.ancestry(entry.task).some((id) => history.changedLanguage(id, entry)))
    return violation("G9 another language misread the records", entry, entry.op);
  return violation(`${guarantee} ${earlier.task === entry.task ? "a replay" : "a retry"} ${what}`, entry, entry.op);
}
