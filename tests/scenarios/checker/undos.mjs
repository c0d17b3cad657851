// G17 and G18: an undo knows its step, a retry repeats what was undone, and steps, cleanups and retries keep their order.
// cleanups.mjs checks that each undo is submitted once, and that undos run in reverse order.

import { isOpen, isTurn, ROOT } from "../lib/scenario.mjs";
import { hasWarning, PARALLEL, PATIENCE_MS, ROUNDING_MS, violation } from "./history.mjs";

const undosIn = (history) => history.cleanups.filter(({ op }) => history.operation(op).undo);
const linesOf = (history, type, task, op) => history.all(type).filter((line) => line.task === task && line.op === op);
const firstLineOf = (history, task) => history.all("begun").find((line) => line.task === task);

/** Whether the worker that printed a line was killed or lost its node before an entry, so that it could report nothing. */
function wasCutOff(history, { worker }, { index }) {
  const isKill = (entry) => entry.worker === worker && entry.signal === "SIGKILL" && entry.index < index;
  return history.all("cluster").length > 0 || history.all("signalled").some(isKill);
}

export function* undoArguments(history) {
  for (const { id, of, op } of undosIn(history)) {
    const [report] = linesOf(history, "returned", id, `${op}/undoing`);
    const effects = linesOf(history, "effect", of, op);
    if (!report || effects.length === 0) continue;
    const { key, result } = report.value;
    if (effects.some((effect) => effect.key !== key)) yield violation("G17 an undo got a wrong key", report, op);

    // Rust drops a step when a parallel branch wins or fails, so the step's value may never become its result.
    const isParallel = history.operation(op).around.some(({ kind }) => PARALLEL.has(kind));
    const mayBeDropped = (line) => line.language === "rust" && isParallel;
    const isReported = (line) => !mayBeDropped(line) && !wasCutOff(history, line, report);
    const landed = linesOf(history, "landed", of, op).find(isReported);
    const finished = linesOf(history, "returned", of, op)[0] ?? landed;
    if (result !== null && result !== effects.at(-1).value)
      yield violation("G17 an undo got a wrong result", report, op);
    else if (result === null && finished)
      yield violation("G17 an undo did not get the result of its finished step", report, op);
  }
}

export function* retriesAfterUndos(history) {
  for (const { of, op, status } of undosIn(history)) {
    const undone = linesOf(history, "effect", of, op);
    const retries = [...history.tasks.values()].filter(({ id }) => history.lineage(id).indexOf(of) > 0);
    for (const retry of retries) {
      const reused = linesOf(history, "effect", retry.id, op).find(({ key }) => undone.some((one) => one.key === key));
      if (reused) yield violation("G17 a retry used the key of an undone step", reused, op);

      const lineage = history.lineage(retry.id);
      const sinceUndo = lineage.slice(0, lineage.indexOf(of));
      const hasRunAgain = sinceUndo.some((id) => linesOf(history, "effect", id, op).length > 0);
      const end = history.all("returned").find((line) => line.task === retry.id && line.op.endsWith("/handler"));
      if (end && !hasRunAgain) yield violation("G17 a retry kept an undone step", end, op);

      const effect = history.all("effect").find(({ task }) => task === retry.id);
      if (status === "failed" && effect && retry.retry_of === of && history.retryThatMade(retry.id)?.isImplied)
        yield violation("G17 a plain retry went on after an undo had failed", effect, op);
    }
  }
}

/** The cleanups that must wait for a step: those of the cancelled tasks from the step's own task up to the caller's target. */
function cleanupsBehind(history, effect, cancel) {
  const ancestry = history.ancestry(effect.task);
  const tasks = ancestry.slice(0, ancestry.indexOf(cancel.task) + 1);
  const areCancelled = tasks.every((id) => history.tasks.get(id)?.status === "cancelled");
  return areCancelled ? history.cleanups.filter(({ after }) => tasks.includes(after)) : [];
}

export function* cleanupsAfterSteps(history) {
  for (const released of history.all("released")) {
    const effect = history.all("effect").find(({ op }) => op === released.op);
    const cancel = history.all("cancel").find(({ ok, index }) => ok && index > effect.index && index < released.index);
    if (!cancel || wasCutOff(history, effect, cancel)) continue;

    const [landed] = linesOf(history, "landed", effect.task, effect.op);
    for (const { id, after, op } of cleanupsBehind(history, effect, cancel)) {
      const begun = firstLineOf(history, id);
      // Lines of two workers can be read out of order, so the run's own entry stands for the end of a step that landed.
      if (!begun || (landed && begun.index > released.index)) continue;
      const found = (kind) => violation(kind, begun, `${op} during ${effect.op}`);
      const task = history.taskAfter(after, begun);
      const informed = [task, ...history.cleanups.filter((cleanup) => cleanup.after === after)];
      if (begun.index < released.index && begun.at - cancel.at < PATIENCE_MS - ROUNDING_MS)
        yield found("G18 a cleanup began while a step was still running");
      else if (task && !informed.some((one) => hasWarning(one, "cleanup_started_early")))
        yield found("G15 a cleanup stopped waiting for a step without a warning");
    }
  }
}

export function* retriesAfterCleanups(history) {
  for (const { id, handler } of history.tasks.values()) {
    const [begun, retried] = [firstLineOf(history, id), history.lineage(id).slice(1)];
    if (!begun) continue;
    for (const cleanup of history.cleanups.filter(({ after }) => retried.includes(after))) {
      if (Date.parse(cleanup.completed_at) > begun.at + ROUNDING_MS)
        yield violation("G18 a retry began before a cleanup had ended", begun, `${handler} before ${cleanup.op}`);
    }
  }

  for (const snapshot of history.all("settled")) {
    for (const task of snapshot.tasks.filter(isOpen)) {
      const retried = history.lineage(task.id).slice(1);
      const awaited = (snapshot.cleanups ?? []).filter(({ of }) => retried.includes(of));
      if (awaited.some(isOpen) && !awaited.some(({ id }) => id === task.waiting_for_cleanup?.task_id))
        yield violation("G18 a retry does not name the cleanup that it waits for", snapshot, task.handler);
    }
  }
}

export function* turnsAfterCleanups(history) {
  const turns = [...history.tasks.values()].filter(isTurn);
  // A regenerated first turn has no previous turn.
  for (const { id, handler } of turns.filter((turn) => turn.handler !== ROOT && !turn.retry_of)) {
    const begun = firstLineOf(history, id);
    const ended = turns.filter(({ completed_at }) => Date.parse(completed_at) <= begun?.at);
    const previous = ended.toSorted((a, b) => a.completed_at.localeCompare(b.completed_at)).at(-1);
    if (!previous || begun.at - Date.parse(previous.completed_at) > PATIENCE_MS - ROUNDING_MS) continue;
    for (const { op, completed_at } of history.cleanups.filter(({ after }) => after === previous.id)) {
      if (Date.parse(completed_at) > begun.at + ROUNDING_MS)
        yield violation(
          "G18 a turn began before the previous turn's cleanup had ended",
          begun,
          `${handler} before ${op}`,
        );
    }
  }
}

export function* failedCleanups(history) {
  for (const entry of history.all("listed")) {
    if (entry.value !== "failed") yield violation("G18 a client cannot see that a cleanup has failed", entry, entry.op);
    const task = history.taskAfter(entry.task, entry);
    if (task && !hasWarning(task, "cleanup_failed"))
      yield violation("G15 a failed cleanup left no warning", entry, entry.op);
  }
}
