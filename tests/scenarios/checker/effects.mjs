// G13 and G19: no effect is doubled. A service drops a request with a key that it knows, so a second key is a second
// effect. So is a second child.

import { nameOf } from "../lib/scenario.mjs";
import { violation } from "./history.mjs";
import { contradiction, withMemories } from "./memories.mjs";

export function* keys(history) {
  for (const { entry, effect, result } of withMemories(history)) {
    if (entry.type !== "effect" || !effect || effect.key === entry.key) continue;
    // A replay has to reach only finished steps, so an unfinished step under a new name counts as a new step.
    const op = history.operation(entry.op);
    if (!result && nameOf(op, effect.release) !== nameOf(op, entry.release)) continue;
    yield contradiction(history, "G19", "doubled an effect under a new key", entry, effect);
  }
}

/** The tasks with this handler that continue no earlier task. */
const originalsOf = (history, handler) =>
  [...history.tasks.values()].filter((task) => task.handler === handler && !task.retry_of);

/** Without any retry point, each run of a handler creates each of its children and posts once. */
export function* surplusChildren(history) {
  if (history.all("retry").some(({ from }) => from)) return;
  for (const op of history.operations.filter(({ kind }) => ["call", "start", "item", "post"].includes(kind))) {
    if (op.kind === "item" ? op.around.at(-1).reference : op.reference) continue;
    const surplus = originalsOf(history, op.id)[originalsOf(history, op.handler).length];
    const begun = history.all("begun").find(({ task }) => task === surplus?.id);
    if (!begun) continue;
    const isMisread = [...history.tasks.keys()].some((id) => history.changedLanguage(id, begun));
    yield violation(
      isMisread ? "G9 another language misread the records" : "G19 a child or post was created twice",
      begun,
      op.id,
    );
  }
}

export function* childrenWithNewInputs(history) {
  for (const op of history.operations.filter(({ reference }) => reference)) {
    const children = originalsOf(history, op.kind === "map" ? op.body[0].id : op.id);
    for (const [place, child] of children.entries()) {
      const parents = history.lineageKeeping(child.parent_task_id, op);
      if (!children.slice(0, place).some(({ parent_task_id }) => parents.includes(parent_task_id))) continue;

      const first = history.entries.find(
        ({ task, tasks }) => task === child.id || tasks?.some(({ id }) => id === child.id),
      );
      const isOwnId = ["id", "text", "stable"].includes(op.reference);
      const kind = isOwnId ? "G13 a retry's new id made a new child" : "G19 a new input made a second child";
      yield violation(kind, first, `${op.id} with the ${op.reference}`);
    }
  }
}
