// Tells the developer, in the worker's log, when code that cleans up cannot do its work.

import { type Attempt, currentContext, warn } from "../attempt/attempt.js";

const attemptsWithLateStep = new WeakSet<Attempt>();

/** Call this when the application asks for a step. A task that has ended cannot store a warning. */
export function logIfStepIsTooLate(attempt: Attempt, name: string): void {
  const hasTaskEnded = attempt.stopReason === "cancelled" || attempt.stopReason === "deadline";
  // A nested step only continues the work of the step around it.
  const context = currentContext.getStore();
  const isNested = context?.attempt === attempt && context.scope.parent;
  if (!hasTaskEnded || attemptsWithLateStep.has(attempt) || isNested) return;

  attemptsWithLateStep.add(attempt);
  warn(
    `task ${attempt.task.id}: The step '${name}' does not run, because the task was cancelled or has missed its ` +
      "deadline. If the step reverses earlier work, replace it with an `undo` or with `task.defer`.",
  );
}

/** Call this for a sticky handler. Its workers may share a disk, so the task gets no warning. */
export function logIfCleanupHasMoved({ hasMoved, task }: Attempt): void {
  if (!hasMoved || !task.outcome) return;
  warn(
    `task ${task.id}: This sticky cleanup has moved to another worker, so it cannot remove files from the previous ` +
      "worker's disk.",
  );
}
