// G1 and G3 for cleanups: each one that is due is submitted exactly once, and no other is submitted.

import { DAY_MS, DEFAULT_DEADLINE_DAYS, DEFERS, isOpen, PLANNED } from "../lib/scenario.mjs";
import { isPlainRequest, violation } from "./history.mjs";

/** The task's id, followed by those of the tasks whose records it may have kept. */
function sinceStart(history, id) {
  const lineage = history.lineage(id);
  const start = lineage.findIndex((one) => history.retryThatMade(one)?.from === "start");
  return start < 0 ? lineage : lineage.slice(0, start + 1);
}

/**
 * Whether an ended task owes the cleanup of `op`, judging by what its handler printed. The answer is undefined if the task
 * ended during a request to defer or withdraw, or before its replay showed what a retry had kept.
 */
function isDue(history, op, task) {
  const [own, lineage] = [[task.id], sinceStart(history, task.id)];
  const printed = (tasks, type, id) => history.all(type).some((line) => line.op === id && tasks.includes(line.task));
  if ((op.undo || op.when === "unsuccessful") && task.status === "completed") return false;
  if (!printed(lineage, "begun", op.id)) return false;
  if (op.undo) return printed(own, "effect", op.id) ? true : undefined;
  // A replayed step does not print the operations inside it.
  const hasReturned = [op, ...op.around].some(({ id }) => printed(own, "returned", id));
  if (hasReturned) return op.kind === "defer";
  const body = `${op.id}/body`;
  if (!printed(own, "begun", body) || printed(own, "returned", body)) return undefined;
  // A retry may have kept an earlier withdrawal, unless it has run a step that comes before that.
  const isInBody = (line) => line.task === task.id && history.operation(line.op).around.some(({ id }) => id === op.id);
  return !printed(lineage, "returned", body) || history.all("effect").some(isInBody) ? true : undefined;
}

export function* submissions(history) {
  const known = new Map();
  for (const snapshot of history.all("settled")) {
    // An open task leaves the list only when an erasure cancels it.
    for (const [id, task] of known) if (isOpen(task)) known.set(id, { ...task, status: "cancelled" });
    for (const { id, status } of snapshot.tasks) known.set(id, { ...history.tasks.get(id), status });
    const cleanups = history.cleanupsUpTo(snapshot);
    for (const op of history.operations.filter(({ kind, undo }) => undo || DEFERS.includes(kind))) {
      for (const task of [...known.values()].filter(({ handler }) => handler === op.handler)) {
        const count = cleanups.filter((cleanup) => cleanup.of === task.id && cleanup.op === op.id).length;
        const due = !isOpen(task) && isDue(history, op, task);
        const found = (kind) => violation(kind, snapshot, `${op.id} of a ${task.status} task`);
        const surplus = op.undo ? "G17 an undo" : "G1 a cleanup";
        const lost = op.undo ? "G17 an undo" : "G3 a cleanup";
        if (count > 1) yield found(`${surplus} was submitted twice`);
        if (count === 0 && due) yield found(`${lost} that was due was not submitted`);
        if (count === 1 && due === false) yield found(`${surplus} was submitted that was not due`);
      }
    }
  }
}

/** Whether the scenario was keeping the agent's own workers away at the time of an entry. */
function areWorkersAway(history, { index }) {
  const movesWorkers = ({ type, kind, seller }) =>
    type === "finishing" || (["away", "back", "deploy"].includes(kind) && !seller);
  const last = history.all("action", "finishing").findLast((entry) => entry.index < index && movesWorkers(entry));
  return last?.kind === "away";
}

/** Whether a worker that had run a task, or a task below it, was killed before an entry. */
function lostWorkerBefore(history, id, { index }) {
  const lines = history.all("begun").filter(({ task }) => history.ancestry(task).includes(id));
  const workers = new Set(lines.map(({ worker }) => worker));
  const kills = history.all("signalled").filter((entry) => entry.signal === "SIGKILL" && entry.index < index);
  return kills.some(({ worker }) => workers.has(worker));
}

/** A cleanup has the default deadline, so a cleanup rightly expires if no worker is there for that whole time. */
function expiredWithoutWorker(history, cleanup) {
  if (cleanup.error?.type !== "deadline_exceeded") return false;
  if (Date.parse(cleanup.completed_at) - Date.parse(cleanup.created_at) < DEFAULT_DEADLINE_DAYS * DAY_MS) return false;

  for (const snapshot of history.all("settled")) {
    const seen = snapshot.cleanups?.find(({ id }) => id === cleanup.id);
    if (!seen) continue;
    // A cleanup that waits for a killed worker's report cannot use the workers that are there.
    if (isOpen(seen) && seen.attempt === 0 && lostWorkerBefore(history, cleanup.of, snapshot)) continue;
    if (!areWorkersAway(history, snapshot)) return false;
    if (!isOpen(seen)) return true;
  }
  return false;
}

export function* runs(history) {
  const [end] = history.all("finished");
  if (!end) return;
  const cleanups = history.cleanupsUpTo(end);
  const reportOf = ({ id }) => history.all("returned").findLast(({ task }) => task === id);
  const placeOf = ({ op }) => history.operations.indexOf(history.operation(op));
  const isSequential = ({ op }) => !history.operation(op).around.some(({ kind }) => kind === "all");
  for (const cleanup of cleanups) {
    if (expiredWithoutWorker(history, cleanup)) continue;
    const [report, task] = [reportOf(cleanup), history.tasks.get(cleanup.of)];
    const { undo, cleanupFault } = history.operation(cleanup.op);
    const later = cleanups.filter((other) => other.of === cleanup.of && placeOf(other) > placeOf(cleanup));
    if (isSequential(cleanup) && later.some((other) => other.completed_at > cleanup.completed_at))
      yield violation(`${undo ? "G17 undos" : "G3 cleanups"} did not run in reverse order`, report ?? end, cleanup.op);
    if (cleanupFault === "fatal" && cleanup.error?.message === PLANNED) continue;
    if (cleanup.status !== "completed" || !report) {
      yield violation("G3 a cleanup did not complete", end, `${cleanup.op}: ${cleanup.error?.type ?? cleanup.status}`);
      continue;
    }
    if (undo) continue;
    const [id, status] = report.value ?? [];
    if (id !== task?.id || status !== (isOpen(task) ? "cancelled" : task.status))
      yield violation("G3 a cleanup got a wrong outcome", report, `${cleanup.op}: ${status}`);
  }
}

/** Whether the undos of a task make its plain retry run every step and child again. */
function repeatsAllWork(history, handler, { from, isImplied }) {
  const work = history.operations.filter((op) => op.handler === handler && ["step", "call"].includes(op.kind));
  return Boolean(isImplied) && work.every(({ id }) => history.mayRepeat(handler, from, id));
}

/** A cleanup may have undone the steps that a retry would keep. */
export function* retriesAfterCleanup(history) {
  for (const { id, retry_of, handler } of history.tasks.values()) {
    const retry = history.retryThatMade(id);
    if (!isPlainRequest(retry) || history.entries.slice(0, retry.index).some(({ task }) => task === id)) continue;
    if (repeatsAllWork(history, handler, retry)) continue;
    if (history.cleanupsUpTo(retry).some(({ of, op }) => of === retry_of && !history.operation(op).undo))
      yield violation("G2 a retry went on after a cleanup without a retry point", retry, handler);
  }
}
