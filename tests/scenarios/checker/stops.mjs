// G16: a task fails with a stop only if its scenario has a cause for that stop, and only if the task cannot be held.

import { failedToMatch } from "../lib/scenario.mjs";
import { causesOfMismatch, lackOfCause } from "./causes.mjs";
import { violation } from "./history.mjs";

const mayReverse = ({ kind, reversesNothing }) => ["rethrow", "finally"].includes(kind) && !reversesNothing;
const operationsOf = (history, id) => history.operations.filter((op) => op.handler === history.tasks.get(id)?.handler);

/** Whether another process than that of a task's latest run has certainly written one of the task's own records. */
function hasOtherWriter(history, id, snapshot) {
  const { worker } = history.runBefore(id, snapshot).at(-1) ?? {};
  const isRecorded = (effect) => history.all("returned").some(({ value }) => value === effect.value);
  return history.all("effect").some((effect) => effect.task === id && effect.worker !== worker && isRecorded(effect));
}

export function* stops(history) {
  const isStop = ({ error, handler }) => handler && ["strict_stop", "replay_diverged"].includes(error?.type);
  for (const { task, snapshot } of history.firstSeen(isStop)) {
    if (history.passesErrorOn(task) || history.wasEndedInHold(task.id)) continue;
    const found = (kind) => violation(kind, snapshot, `${task.handler}: ${task.error.message}`);
    if (!failedToMatch(task)) {
      // No scenario sends a message that could repeat, awaits a wait from outside a race, or writes much in a step.
      const { warning } = task.error.details ?? {};
      if (warning !== "step_after_failure" || !operationsOf(history, task.id).some(mayReverse))
        yield found(`G16 the stop ${warning} has no cause in its scenario`);
      continue;
    }

    yield* lackOfCause(history, task, snapshot);
    const mayFail =
      causesOfMismatch(history, task.id, snapshot).isInherent && !hasOtherWriter(history, task.id, snapshot);
    if (!history.scenario.setup.strict && !mayFail) yield found("G21 a mismatch failed its task instead of holding it");
  }
}

export function* refusedRetries(history) {
  if (history.operations.some((op) => mayReverse(op) || op.kind === "cleanup")) return;
  for (const entry of history.all("retry").filter(({ refusal }) => /ran after the failure/.test(refusal)))
    yield violation("G16 a retry was refused because of a step that reverses nothing", entry, entry.refusal);
}
