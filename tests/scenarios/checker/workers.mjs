// What holds when work passes between worker processes: drains repeat no step, and sticky tasks stay or say that they moved.

import { violation } from "./history.mjs";

/** A worker whose node is killed may lose its claims, and counts as absent until it has reconnected. */
const losesConnections = (history) => history.all("cluster").length > 0;

/** Whether only the loss of its worker can make a step run twice in one task. */
const isUndisturbed = ({ fault = "drain", tokens, around }) =>
  fault === "drain" && !tokens && !around.some(({ kind }) => kind === "all");

export function* drains(history) {
  if (losesConnections(history)) return;
  const [drained, effects] = [history.all("drained").map(({ worker }) => worker), history.all("effect")];
  for (const { task, op, index } of effects.filter(({ worker }) => drained.includes(worker))) {
    const again = effects.find((other) => other.task === task && other.op === op && other.index > index);
    if (again && isUndisturbed(history.operation(op))) yield violation("G1 a drain repeated a step", again, op);
  }
}

export function* moves(history) {
  for (const entry of history.all("returned").filter(({ op }) => history.kindOf(op) === "moved")) {
    const last = history.all("begun").find(({ task, attempt }) => task === entry.task && attempt === entry.attempt - 1);
    if (!last) continue;
    const hasMoved = last.worker !== entry.worker;
    if (entry.value !== hasMoved)
      yield violation("G6 a handler was misinformed about its move", entry, `${entry.value}`);
    if (!hasMoved || !history.scenario.setup.sticky || losesConnections(history)) continue;
    const isParked = ({ id, attempt, waiting_for }) =>
      id === last.task && attempt === last.attempt && waiting_for?.length;
    const wasParked = history.all("settled").some(({ tasks }) => tasks.some(isParked));
    const hasLeft = history.all("signalled").some(({ worker, index }) => worker === last.worker && index < entry.index);
    // A skip of the clock is longer than any task waits for its worker.
    if (wasParked && !hasLeft && !history.actionsBetween(last, entry).includes("skip"))
      yield violation("G6 a sticky task left a worker that was connected", entry, entry.op);
  }
}
