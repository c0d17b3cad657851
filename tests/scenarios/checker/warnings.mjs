// G15 and G16: a warning is stored and has a cause, and exactly the strict runs stop because of it.

import { hasWarning, violation } from "./history.mjs";

/** The operations whose body runs inside a step. */
const STEPS = ["group", "race"];

const hasDate = ({ reference }) => reference === "date";
/** For each warning that stops a strict worker: whether an operation can cause it. */
const CAUSES = {
  step_after_failure: ({ kind }) => kind === "rethrow" || kind === "finally",
  child_input_changed: hasDate,
  // A child with an earlier date is never replayed again.
  step_not_replayed: hasDate,
  // A step's function runs again after every wait, so it can defer a cleanup that it has withdrawn.
  cleanup_withdrawn: ({ kind, around }) => kind === "hold" && around.some((outer) => STEPS.includes(outer.kind)),
};

const operationsOf = (history, task) => history.operations.filter(({ handler }) => handler === task.handler);

export function* storedWarnings(history) {
  for (const { task, snapshot } of history.firstSeen(({ warnings }) => warnings?.some(isIncomplete)))
    yield violation("G15 a warning lacks its code, sentence or remedy", snapshot, JSON.stringify(task.warnings));

  for (const [code, canCause] of Object.entries(CAUSES)) {
    for (const { task, snapshot } of history.firstSeen((one) => one.handler && hasWarning(one, code))) {
      const { message } = task.warnings.find((warning) => warning.code === code);
      if (!operationsOf(history, task).some(canCause))
        yield violation(
          `G15 the warning ${code} has no cause in its scenario`,
          snapshot,
          `${task.handler}: ${message}`,
        );
    }
    if (!history.scenario.setup.strict) continue;
    for (const { task, snapshot } of history.firstSeen((one) => one.status === "completed" && hasWarning(one, code)))
      yield violation("G16 a strict worker went on after a warning", snapshot, `${task.handler}: ${code}`);
  }
}

function isIncomplete({ code, message, remedy }) {
  return !code || !message || !remedy;
}

export function* strictStops(history) {
  for (const { task, snapshot } of history.firstSeen(
    ({ error, handler }) => handler && error?.type === "strict_stop",
  )) {
    if (history.passesErrorOn(task)) continue;
    const found = (kind) => violation(kind, snapshot, `${task.handler}: ${task.error.message}`);
    if (!hasWarning(task, task.error.details?.warning)) yield found("G15 the warning of a strict stop was not stored");
    if (!history.scenario.setup.strict && !operationsOf(history, task).some(({ undo }) => undo))
      yield found("G16 a worker that is not strict stopped a task");
  }
}
