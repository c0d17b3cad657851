// G21: a replay that does not match holds its task, until matching code continues the task or somebody ends it.

import { isOpen, isTurn, languageNamedBy } from "../lib/scenario.mjs";
import { causesOfMismatch, lackOfCause } from "./causes.mjs";
import { overdue, violation } from "./history.mjs";

/** Each held task in each snapshot. */
function heldTasks(history) {
  const heldIn = (snapshot) => snapshot.tasks.filter(({ hold }) => hold).map((task) => ({ task, snapshot }));
  return history.all("settled").flatMap(heldIn);
}

export function* holds(history) {
  for (const { task, snapshot } of heldTasks(history)) {
    const found = (kind) => violation(kind, snapshot, `${task.handler}: ${JSON.stringify(task.hold)}`);
    const { reason, step, message, since } = task.hold;
    if (task.status !== "pending" || reason !== "replay_diverged" || !message || !since)
      yield found("G21 a hold lacks its status, reason, message or time");
    if (history.scenario.setup.strict) yield found("G21 a strict worker held a task");
    yield* lackOfCause(history, task, snapshot);

    const { isDeployed, isPorted, isInherent } = causesOfMismatch(history, task.id, snapshot);
    if (isDeployed && !isPorted && !isInherent && !step) yield found("G21 a hold does not name its step");
    const lines = history.all("begun").filter((line) => line.task === task.id && line.index < snapshot.index);
    if (!isPorted && !task.retry_of && new Set(lines.map(({ worker }) => worker)).size === 1)
      yield found("G21 a task was held by the process that wrote all of its records");
  }
  for (const entry of history.all("hold shown").filter(({ value }) => Object.keys(value).join() !== "since"))
    yield violation("G7 an end user saw why a turn is held", entry, JSON.stringify(entry.value));
}

export function* workWhileHeld(history) {
  for (const { task, snapshot } of heldTasks(history)) {
    const previous = history.snapshotBefore(snapshot);
    const before = previous?.tasks.find(({ id }) => id === task.id);
    if (!before) continue;
    const between = history.entries.slice(previous.index, snapshot.index);
    const lines = between.filter((entry) => entry.task === task.id);

    // An unfinished step runs again in every replay, with the same key.
    const isNew = (effect) => history.all("effect").find(({ key }) => key === effect.key) === effect;
    const effect = lines.find((line) => line.type === "effect" && isNew(line));
    if (effect && before.hold?.since === task.hold.since)
      yield violation("G21 a held task did something new", effect, effect.op);

    const hasFailed = lines.some(({ type, run }) => type === "raised" && run !== lines.at(-1).run);
    const mayBeLost = history.all("cluster").length > 0 || between.some(({ type }) => type === "killed");
    if (task.tries > before.tries && !hasFailed && !mayBeLost)
      yield violation("G21 a hold used a try", snapshot, task.handler);
  }
}

/** Whether one of the running workers can replay a held task. Of two releases, the one that has not just failed can. */
function hasMatchingWorker(history, task, snapshot) {
  if (causesOfMismatch(history, task.id, snapshot).isInherent) return false;
  const last = history.runBefore(task.id, snapshot).at(-1);
  const named = languageNamedBy(task);
  const matches = ({ language, release }) =>
    named ? language === named : language === last?.language && release !== last.release;
  return snapshot.workers.some((worker) => matches(worker) && worker.version >= (task.version ?? 0));
}

export function* endsOfHolds(history) {
  for (const { task, snapshot } of heldTasks(history)) {
    const found = (kind) => overdue(kind, snapshot, task.handler);
    // A reassigned task is only for the workers of one agent.
    const isBlocked = snapshot.isLimited || task.held_by || history.wasReassigned(task.id);
    if (!isBlocked && hasMatchingWorker(history, task, snapshot))
      yield found("G21 matching code did not continue a held task");
    // An open question pauses the deadline, and ends the task by its own expiry.
    if (!task.input_needed && Date.parse(task.deadline_at) < snapshot.at)
      yield found("G21 a held task outlived its deadline");

    const isSinceHold = (entry) =>
      entry.index < snapshot.index &&
      history.snapshotBefore(entry)?.tasks.some(({ id, hold }) => id === task.id && hold?.since === task.hold.since);
    if (isTurn(task) && history.all("said").some((said) => said.ok && isSinceHold(said)))
      yield found("G21 a new message did not supersede a held turn");
  }
  for (const snapshot of history.all("settled")) {
    for (const { id, handler } of snapshot.tasks.filter(isOpen)) {
      const isItsRetry = ({ task, wasHeld, created }) => task === id && wasHeld && created && created !== id;
      if (history.all("retry").some((retry) => retry.index < snapshot.index && isItsRetry(retry)))
        yield overdue("G21 a held task stayed open beside its retry", snapshot, handler);
    }
  }
}

export function* retriesOfHeldTasks(history) {
  for (const entry of history.all("retry").filter(({ wasHeld, from }) => wasHeld && from === "start")) {
    // The retry of a child or a turn can be refused because of the tasks around it.
    const task = history.tasks.get(entry.task);
    if (entry.refusal && !task.parent_task_id && !isTurn(task))
      yield violation("G21 a held task could not start over", entry, entry.refusal);
  }
}
