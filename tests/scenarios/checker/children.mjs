// G13: a child whose input differs between runs is not bought again, unless the task has a warning and is not strict.

import { hasWarning, violation } from "./history.mjs";

export function* repeatedChildren(history) {
  if (history.all("deleted").length > 0) return;
  for (const op of history.operations.filter(({ reference }) => reference)) {
    const handler = op.kind === "map" ? op.body[0].id : op.id;
    // A child that continues an earlier one names that child in `retry_of`.
    const children = [...history.tasks.values()].filter((task) => task.handler === handler && !task.retry_of);
    for (const [place, child] of children.entries()) {
      const parents = history.lineageKeeping(child.parent_task_id, op);
      if (!children.slice(0, place).some(({ parent_task_id }) => parents.includes(parent_task_id))) continue;

      const first = history.entries.find(
        ({ task, tasks }) => task === child.id || tasks?.some(({ id }) => id === child.id),
      );
      const begun = history.all("begun").findLast((line) => line.op === op.id && line.index < first.index);
      const found = (kind) => violation(kind, first, `${op.id} with the ${op.reference}`);
      if (op.reference !== "date") yield found("G13 a retry's new id made a new child");
      else if (history.isStrictAt(begun)) yield found("G16 a strict worker bought a child again");
      else if (!hasWarning(history.tasks.get(child.parent_task_id), "child_input_changed"))
        yield found("G13 a child was bought again without a warning");
    }
  }
}
