// G11 and G12: once a handler has acted on a failure, every replay takes the same branch, and the failure stays one.
// G16 covers a handler that raises the error again: it gets another try only if its step in between reverses nothing.

import { CATCHES } from "../lib/scenario.mjs";
import { isInside, violation } from "./history.mjs";

const isBranchOf = (op, line) => [`${op.id}/fallback`, `${op.id}/otherwise`].includes(line.op);

/** The lines of a handler that a later line builds on, because no retry has asked to repeat `op` in between. */
function linesKeptAt(history, op, entry) {
  const lineage = history.lineageKeeping(entry.task, op);
  return history.entries.slice(0, entry.index).filter(({ task, attempt }) => attempt && lineage.includes(task));
}

/** The last effect with which a handler acted on a failure in the body of `op`. A `finally` step also runs without one. */
function reactionBefore(history, op, entry) {
  const followsFailure = (effect) =>
    history.runBefore(effect.task, effect).some((line) => line.type === "raised" && line.op === op.body[0].id);
  const effects = linesKeptAt(history, history.operation(op.body[0].id), entry).filter(
    (line) => line.type === "effect" && isBranchOf(op, line),
  );
  return effects.findLast(followsFailure);
}

/** The lines which show that the body of `op` is running, or has succeeded. A child may also run because of its own retry. */
function runsOfBody(history, op) {
  const [body] = op.body;
  const isOwnEffect = ({ type, op: id }) => {
    const step = history.operation(id);
    return type === "effect" && step.handler === op.handler && isInside(step, op.id);
  };
  return history.all("effect", "returned").filter((line) => isOwnEffect(line) || line.op === body.id);
}

/** The last line with which `op` raised an error between two entries, and the lines of its branches in that attempt. */
function lastRaise(history, op, reaction, entry) {
  const lineage = history.lineage(entry.task);
  const isRaise = (line) => line.op === op.id && lineage.includes(line.task);
  const raise = history
    .all("raised")
    .findLast((line) => isRaise(line) && line.index > reaction.index && line.index < entry.index);
  const branchLines = raise ? history.runBefore(raise.task, raise).filter((line) => isBranchOf(op, line)) : [];
  return { raise, branchLines };
}

/** Whether the body of `op` had succeeded between a reaction and a later line, which then only replays that success. */
function replaysSuccess(history, op, reaction, entry) {
  const isSuccess = (line) => line.type === "returned" && line.op === op.body[0].id;
  const kept = linesKeptAt(history, history.operation(op.body[0].id), entry);
  return isSuccess(entry) && kept.some((line) => isSuccess(line) && line.index > reaction.index);
}

export function* reopenedFailures(history) {
  for (const op of history.operations.filter(({ kind }) => CATCHES.includes(kind))) {
    for (const entry of runsOfBody(history, op)) {
      const reaction = reactionBefore(history, op, entry);
      if (!reaction || replaysSuccess(history, op, reaction, entry)) continue;
      const { raise, branchLines } = lastRaise(history, op, reaction, entry);
      const found = (kind) => violation(kind, entry, op.body[0].id);

      const raisesAgain = op.kind === "rethrow" || op.kind === "finally";
      if (op.reversesNothing && raise) continue;
      if (raisesAgain && raise && branchLines.at(-1)?.type === "returned") {
        yield found(`G16 ${raise.task === entry.task ? "another try" : "a plain retry"} followed a possible rollback`);
      } else if (op.only && raise && branchLines.length === 0) {
        yield found("G11 the copy of an error was not caught, and the failed step ran again");
      } else if (op.body[0].kind === "approach") {
        yield found("G12 a rejection that the handler had acted on became a success");
      } else {
        yield found("G12 a caught failure was reopened");
      }
    }
  }
}

export function* branches(history) {
  for (const op of history.operations.filter(({ only }) => only)) {
    for (const entry of history.all("effect").filter((line) => isBranchOf(op, line))) {
      const reaction = reactionBefore(history, op, entry);
      if (reaction && reaction.op !== entry.op)
        yield violation("G11 the copy of an error took another branch", entry, `${entry.op} after ${reaction.op}`);
    }
  }
}
