// G22: a task's tree ends as a whole. cleanups.mjs checks that the undos of completed children are submitted.

import { isOpen } from "../lib/scenario.mjs";
import { isUnsuccessful, overdue, ROUNDING_MS, violation } from "./history.mjs";

export function* openDescendants(history) {
  for (const snapshot of history.all("settled")) {
    const parentOf = ({ parent_task_id }) => snapshot.tasks.find(({ id }) => id === parent_task_id);
    const isBelowEnded = (task) => {
      const parent = parentOf(task);
      return Boolean(parent) && !history.wasRequested(task.id) && (isUnsuccessful(parent) || isBelowEnded(parent));
    };
    for (const task of snapshot.tasks.filter(isOpen)) {
      if (isBelowEnded(task))
        yield overdue("G22 a descendant outlived its failed or cancelled task", snapshot, task.handler);

      const isCall = task.handler && history.kindOf(task.handler) === "call" && !history.wasRequested(task.id);
      if (isCall && parentOf(task)?.status === "completed")
        yield overdue("G22 a call outlived its completed task", snapshot, task.handler);
    }
  }
}

/** Whether an effect came from a retry of a task above the one that was undone, or from a descendant of such a retry. */
function isInRetryAbove(history, effect, undone) {
  const above = history.ancestry(undone).slice(1);
  const retried = history.ancestry(effect.task).flatMap((id) => history.lineage(id).slice(1));
  return retried.some((id) => above.includes(id));
}

export function* undoneChildren(history) {
  const isOfChild = ({ of, op }) => history.operation(op).undo && history.tasks.get(of)?.status === "completed";
  for (const { of, after, op, completed_at } of history.cleanups.filter(isOfChild)) {
    const effects = history.all("effect").filter((effect) => effect.op === op);
    for (const effect of effects.filter((one) => isInRetryAbove(history, one, of))) {
      if (effects.some(({ task, key }) => task === of && key === effect.key))
        yield violation("G22 a retry used the key of an undone child's step", effect, op);
      if (Date.parse(completed_at) > effect.at + ROUNDING_MS)
        yield violation("G22 a retry ran a child again before its undo had ended", effect, op);
    }

    // A child's result is its id.
    const ancestry = history.ancestryAtEndOf(after, of);
    const place = ancestry.findIndex((id) => isUnsuccessful(history.tasks.get(id)));
    const isRetry = ({ task }) => history.lineage(task).indexOf(ancestry[place]) > 0;
    const hasOldResult = ({ op: id, value }) =>
      ["call", "map"].includes(history.kindOf(id)) && [value].flat().includes(ancestry[place - 1]);
    const kept = history.all("returned").find((line) => isRetry(line) && hasOldResult(line));
    if (kept) yield violation("G22 a retry kept an undone child", kept, kept.op);
  }
}
