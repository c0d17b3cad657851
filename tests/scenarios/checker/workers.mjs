// What holds when work passes between worker processes: waits and drains repeat no step, a step's tries do not overlap,
// and sticky tasks stay or say that they moved.

import { WAITS } from "../lib/scenario.mjs";
import { isInside, violation } from "./history.mjs";

const WAITING = [...WAITS, "call", "map", "vote"];

/** A worker whose node is killed may lose its claims, and counts as absent until it has reconnected. */
const losesConnections = (history) => history.all("cluster").length > 0;

/** Whether only the loss of its worker can make a step run twice in one task. */
const isUndisturbed = ({ kind, fault = "drain", tokens, around }) =>
  kind !== "group" && fault === "drain" && !tokens && !around.some(({ kind }) => kind === "all");

export function* drains(history) {
  if (losesConnections(history)) return;
  const [drained, effects] = [history.all("drained").map(({ worker }) => worker), history.all("effect")];
  for (const { task, op, index } of effects.filter(({ worker }) => drained.includes(worker))) {
    const again = effects.find((other) => other.task === task && other.op === op && other.index > index);
    if (again && isUndisturbed(history.operation(op))) yield violation("G1 a drain repeated a step", again, op);
  }
}

export function* waitsInSteps(history) {
  if (losesConnections(history)) return;
  for (const snapshot of history.all("settled")) {
    for (const { id } of snapshot.tasks.filter(({ waiting_for, hold }) => waiting_for?.length > 0 && !hold)) {
      const open = history.openOperations(id, snapshot);
      // A step that postpones its task ends the attempt.
      if (open.some(({ fault }) => fault === "later")) continue;
      const waits = (step) => open.some((op) => WAITING.includes(op.kind) && isInside(op, step.id));
      const step = open.find((op) => op.kind === "group" && !op.repeatable && waits(op));
      if (!step || history.wasReassigned(id)) continue;

      const { worker } = history.runBefore(id, snapshot).at(-1);
      const next = history.entries.find(({ task, run, index }) => task === id && run && index > snapshot.index);
      if (next?.op.endsWith("/handler") && next.type === "begun" && !history.hasStopped(worker, next))
        yield violation("G1 a wait restarted its step", next, step.id);
    }
  }
}

export function* timeouts(history) {
  if (losesConnections(history)) return;
  for (const { id } of history.operations.filter(({ fault }) => fault === "timeout")) {
    const [first, ...later] = history.all("effect").filter(({ op }) => op === id);
    // The first try's function returns only after this entry.
    const released = history.all("released").find(({ op }) => op === id);
    const early = later.find(({ task, index }) => task === first.task && index < released?.index);
    if (early && !history.hasStopped(first.worker, early))
      yield violation("G1 a step's next try began before its function had returned", early, id);
  }
}

export function* moves(history) {
  for (const entry of history.all("returned").filter(({ op }) => history.kindOf(op) === "moved")) {
    // A kept handler goes on under a new attempt number, and still knows what it was told at its start.
    const begun = history.all("begun").filter(({ task }) => task === entry.task);
    const start = begun.find(({ run }) => run === entry.run) ?? entry;
    const last = begun.find(({ attempt }) => attempt === start.attempt - 1);
    if (!last || history.wasReassigned(entry.task)) continue;
    const hasMoved = last.worker !== entry.worker;
    if (entry.value !== hasMoved)
      yield violation("G6 a handler was misinformed about its move", entry, `${entry.value}`);
    if (!hasMoved || !history.scenario.setup.sticky || losesConnections(history)) continue;
    const isParked = ({ id, attempt, waiting_for, hold }) =>
      id === last.task && attempt === last.attempt && waiting_for?.length && !hold;
    const wasParked = history.all("settled").some(({ tasks }) => tasks.some(isParked));
    const hasLeft = history.hasStopped(last.worker, entry);
    // A skip of the clock is longer than any task waits for its worker.
    if (wasParked && !hasLeft && !history.actionsBetween(last, entry).includes("skip"))
      yield violation("G6 a sticky task left a worker that was connected", entry, entry.op);
  }
}
