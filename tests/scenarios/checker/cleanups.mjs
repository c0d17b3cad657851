// G1 and G3 for cleanups: each one that is due is submitted exactly once, and no other is submitted.

import { DAY_MS, DEFAULT_DEADLINE_DAYS, DEFERS, enclosing, isInStep, isOpen, PLANNED } from "../lib/scenario.mjs";
import { isPlainRequest, isUnsuccessful, overdue, PARALLEL, PATIENCE_MS, violation } from "./history.mjs";
import { isLifeOf } from "./restarts.mjs";

/**
 * Whether the undos of a completed task are due because a task above it has failed or was cancelled. The answer is
 * undefined for a child that a client has retried by itself.
 */
function isUndoneWithParent(history, task, known) {
  const parent = known.get(task.parent_task_id);
  if (!parent) return false;
  if (history.wasRequested(task.id) || parent.isUncertain) return undefined;
  // The undo of a step around a call is responsible for the child's work. A started child outlives that step.
  const operation = history.operation(task.handler);
  if (operation.kind !== "start" && enclosing(operation).some(({ undo }) => undo)) return false;
  return isUnsuccessful(parent) || (parent.status === "completed" && isUndoneWithParent(history, parent, known));
}

/** The statuses that a task may have ended with, if a deletion removed the task before it was seen to end. */
function statusesAtDeletion(history, id) {
  const end = history.runBefore(id, { index: Infinity }).findLast(({ op }) => op.endsWith("/handler"));
  return ["cancelled", ...({ returned: ["completed"], raised: ["failed"] }[end?.type] ?? [])];
}

/**
 * Whether an ended task owes the cleanup of `op`, judging by what its handler printed. The answer is undefined if the task
 * ended during a request to defer or withdraw, or before its replay showed what a retry had kept.
 */
function isDue(history, op, task, known) {
  const [own, lineage] = [[task.id], history.sinceStart(task.id)];
  const printed = (tasks, type, id) => history.all(type).some((line) => line.op === id && tasks.includes(line.task));
  if (!printed(lineage, "begun", op.id)) return false;
  if (op.undo || op.when === "unsuccessful") {
    if (task.isUncertain) return undefined;
    const isOwed = task.status !== "completed" || (Boolean(op.undo) && isUndoneWithParent(history, task, known));
    if (isOwed !== true) return isOwed;
  }
  if (op.undo) return printed(own, "effect", op.id) ? true : undefined;

  const body = `${op.id}/body`;
  if (op.kind === "hold" && isInStep(op)) {
    // Each try of the step registers the cleanup anew, so the last try decides.
    const isOwn = (line) => line.task === task.id && [op.id, body].includes(line.op);
    const lines = history.all("begun", "returned", "raised").filter(isOwn);
    const lastTry = lines.slice(lines.findLastIndex(({ type, op: id }) => type === "begun" && id === op.id));
    if (lastTry.some(({ type, op: id }) => type === "raised" && id === body)) return true;
    if (printed(own, "returned", op.id) && lastTry.at(-1).type === "begun") return undefined;
  }
  // A replayed step does not print the operations inside it.
  const hasReturned = [op, ...op.around].some(({ id }) => printed(own, "returned", id));
  if (hasReturned) return op.kind === "defer";
  if (!printed(own, "begun", body) || printed(own, "returned", body)) return undefined;
  // A retry may have kept an earlier withdrawal, unless it has run a step that comes before that.
  const isInBody = (line) => line.task === task.id && history.operation(line.op).around.some(({ id }) => id === op.id);
  return !printed(lineage, "returned", body) || history.all("effect").some(isInBody) ? true : undefined;
}

const formerLivesOf = (history, task) => history.lineage(task).filter((id) => id !== task && isLifeOf(task, id));

/** Whether each registration of a cleanup is due. A task that starts over keeps the cleanups that it has deferred. */
function registrationsOf(history, op, task, known) {
  if (isOpen(task) || (task.isFormerLife && !op.undo)) return [false];
  const formerLives = op.undo ? [] : formerLivesOf(history, task.id);
  // The new run may withdraw what a former one has registered.
  const wasDue = (id) => isDue(history, op, { ...task, id }, known) && (op.kind === "defer" || undefined);
  return [isDue(history, op, task, known), ...formerLives.map(wasDue)];
}

/** Each run of a step may create a resource of its own, and defer a cleanup whose input names that resource. */
function resourcesOf(history, op, task) {
  if (!op.reference || op.kind !== "defer" || !isInStep(op)) return 1;
  const lineage = history.sinceStart(task.id);
  const runs = history.all("begun").filter((line) => line.op === op.id && lineage.includes(line.task));
  const inputs = new Set(runs.map((line) => (op.reference === "release" ? line.release : line)));
  return Math.max(inputs.size, 1);
}

export function* submissions(history) {
  const known = new Map();
  for (const snapshot of history.all("settled", "glimpse")) {
    // An open task leaves the list only when a deletion cancels it.
    for (const [id, task] of known) {
      if (!isOpen(task)) continue;
      const isUncertain = statusesAtDeletion(history, id).includes("completed");
      known.set(id, { ...task, status: "cancelled", isUncertain });
    }
    for (const { id, status } of snapshot.tasks) known.set(id, { ...history.tasks.get(id), status });
    if (snapshot.type === "glimpse") continue;

    const cleanups = history.cleanupsUpTo(snapshot);
    for (const op of history.operations.filter(({ kind, undo }) => undo || DEFERS.includes(kind))) {
      for (const task of [...known.values()].filter(({ handler }) => handler === op.handler)) {
        const count = cleanups.filter((cleanup) => cleanup.of === task.id && cleanup.op === op.id).length;
        const registrations = registrationsOf(history, op, task, known);
        const due = registrations.includes(true);
        const countMax = registrations.filter((isOwed) => isOwed !== false).length;
        const found = (kind) => violation(kind, snapshot, `${op.id} of a ${task.status} task`);
        const surplus = op.undo ? "G17 an undo" : "G1 a cleanup";
        const lost = op.undo ? "G17 an undo" : "G3 a cleanup";
        if (count > Math.max(countMax, 1) * resourcesOf(history, op, task))
          yield found(`${surplus} was submitted twice`);
        if (count === 0 && due && op.undo && task.status === "completed")
          yield overdue("G22 the undo of a completed child was not submitted", snapshot, op.id);
        else if (count === 0 && due) yield found(`${lost} that was due was not submitted`);
        if (count > 0 && countMax === 0) yield found(`${surplus} was submitted that was not due`);
      }
    }
  }
}

/** Whether a worker that had run a task, or a task below it, was killed before an entry. */
function lostWorkerBefore(history, id, { index }) {
  const lines = history.all("begun").filter(({ task }) => history.ancestry(task).includes(id));
  const workers = new Set(lines.map(({ worker }) => worker));
  const kills = history.all("signalled").filter((entry) => entry.signal === "SIGKILL" && entry.index < index);
  return kills.some(({ worker }) => workers.has(worker));
}

/**
 * A cleanup has the default deadline, so it rightly expires if no worker is there for that whole time. Only in its first
 * minute may it leave a worker unused, while it waits for a killed worker's report.
 */
function expiredWithoutWorker(history, cleanup) {
  const created = Date.parse(cleanup.created_at);
  if (cleanup.error?.type !== "deadline_exceeded") return false;
  if (Date.parse(cleanup.completed_at) - created < DEFAULT_DEADLINE_DAYS * DAY_MS) return false;

  const awaitsReport = (snapshot) =>
    snapshot.at - created < PATIENCE_MS && lostWorkerBefore(history, cleanup.after, snapshot);
  const sightings = history.all("settled").filter(({ cleanups }) => cleanups?.some(({ id }) => id === cleanup.id));
  const end = sightings.findIndex(({ cleanups }) => !isOpen(cleanups.find(({ id }) => id === cleanup.id)));
  return end >= 0 && sightings.slice(0, end + 1).every((one) => one.workers.length === 0 || awaitsReport(one));
}

export function* runs(history) {
  const [end] = history.all("finished");
  if (!end) return;
  const cleanups = history.cleanupsUpTo(end);
  const reportOf = ({ id }) => history.all("returned").findLast(({ task }) => task === id);
  const placeOf = ({ op }) => history.operations.indexOf(history.operation(op));
  const isRepeated = ({ of }) => formerLivesOf(history, of).length > 0;
  const isSequential = ({ op }) => !history.operation(op).around.some(({ kind }) => kind === "all");
  // The places of the operations in several tasks give their order only if all ran one after another, in every release.
  const isReordered = history.operations.some(({ change }) => change);
  const isInLine = (cleanup) =>
    !isRepeated(cleanup) &&
    !history.operation(cleanup.op).around.some(({ kind }) => PARALLEL.has(kind) || kind === "start");
  const areOrdered = (one, other) => one.of === other.of || (!isReordered && isInLine(one) && isInLine(other));
  for (const cleanup of cleanups) {
    if (expiredWithoutWorker(history, cleanup)) continue;
    const [report, task] = [reportOf(cleanup), history.tasks.get(cleanup.of)];
    const { undo, cleanupFault } = history.operation(cleanup.op);
    const isOfSameEnd = (other) => other.after === cleanup.after && areOrdered(cleanup, other);
    const later = cleanups.filter((other) => isOfSameEnd(other) && placeOf(other) > placeOf(cleanup));
    if (
      isSequential(cleanup) &&
      !isRepeated(cleanup) &&
      later.some((other) => other.completed_at > cleanup.completed_at)
    )
      yield violation(`${undo ? "G17 undos" : "G3 cleanups"} did not run in reverse order`, report ?? end, cleanup.op);
    if (cleanupFault === "fatal" && cleanup.error?.message === PLANNED) continue;
    if (cleanup.status !== "completed" || !report) {
      yield violation("G3 a cleanup did not complete", end, `${cleanup.op}: ${cleanup.error?.type ?? cleanup.status}`);
      continue;
    }
    // A rushed deletion can remove a task that was never listed.
    if (undo || !task) continue;
    const [id, status] = report.value ?? [];
    const statuses = isOpen(task) ? statusesAtDeletion(history, task.id) : [task.status];
    if (id !== task.id || !statuses.includes(status))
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
