// The errors with which an attempt stops its task before an effect would be repeated or skipped.

import { ReplayDiverged, StrictStop } from "./errors.js";

const NAMES_MAX = 10;
/** The stops that other code may not have, so that the server holds the task. */
const MISMATCH_CODES = ["child_input_changed", "step_not_replayed"];

/** Whether an error says that the handler's code does not match the task's records. */
export function isMismatch(error: unknown): error is Error {
  return error instanceof StrictStop ? MISMATCH_CODES.includes(error.details.warning) : error instanceof ReplayDiverged;
}

export function childInputChanged(target: string): StrictStop {
  return new StrictStop(
    `The replay passes a new input to '${target}', so that work would be done twice. Compute values that change, ` +
      "such as the time, in a step. If the code has changed, roll it back, or give the handler a new `version`.",
    { warning: "child_input_changed", step: target },
  );
}

export function stepNotReplayed(records: { name: string }[]): StrictStop {
  const quotedNames = records.slice(0, NAMES_MAX).map(({ name }) => `'${name}'`);
  return new StrictStop(
    `The replay did not reach the recorded operations ${quotedNames.join(", ")}, so their work would be repeated ` +
      "or missing. If you renamed a step, set `formerly` to its former name. For other changes, roll the code back, " +
      "and deploy it as a new `version`. If the order of the steps can vary, give each an `id`.",
    { warning: "step_not_replayed", step: records[0]?.name },
  );
}

export function stepAfterFailure(name: string, failedStep: string | undefined, cause: { message: string }): StrictStop {
  return new StrictStop(
    `The step '${name}' ran after a failure and may have reversed earlier steps, which another try would not ` +
      "repeat. If the step reverses work, use `undo` or throw Fatal after it. If it only notifies, set its option " +
      `\`reversesNothing\`. The failure was: ${cause.message}`,
    { warning: "step_after_failure", step: failedStep, cause },
  );
}

export function stepStillRunning(name: string): StrictStop {
  return new StrictStop(
    `The function of the step '${name}' is still running a minute after its try ended, so another try could double ` +
      "its effect. Pass `task.stepSignal()` and `task.idempotencyKey()` to the step's requests.",
    { warning: "step_still_running", step: name },
  );
}

export function raceUncertain(branch: string): StrictStop {
  return new StrictStop(
    `The branch '${branch}' may have awaited a wait that began outside its race, so the winner is uncertain. Start ` +
      "each wait inside the branch that needs its result.",
    { warning: "race_uncertain", step: branch },
  );
}

export function outputNotReplayed(name: string): StrictStop {
  return new StrictStop(
    `The step '${name}' streamed more output than its record can store, so the stream would lack that output. ` +
      "Retry the task from that step.",
    { warning: "output_not_replayed", step: name },
  );
}
