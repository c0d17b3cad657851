// Implements the handover of a task from a worker that is shutting down (draining) to another worker. The draining
// worker does not start new steps, because it might have to interrupt them. Once the running steps have ended, the
// supervisor releases the task.

import type { Attempt } from "../attempt/attempt.js";
import type { Scope } from "../replay/scope.js";

const isStep = ({ operation }: Scope): boolean => operation.kind === "step";

/**
 * Whether a step inside this scope is running its function. If the task moved to another worker now, that function
 * would run a second time.
 */
export const hasRunningStep = ({ open }: Scope): boolean =>
  [...open].some((inner) => (isStep(inner) ? inner.isExecuting : hasRunningStep(inner)));

/** Whether the scope's operation must be left to the next worker, because this worker is shutting down. */
export function mustHandOver({ isDraining, replay }: Attempt, { parent }: Scope): boolean {
  // An operation that is nested in a running step may still start here. Handing over now would make the next worker
  // repeat the whole enclosing step.
  if (!isDraining || parent?.path.some(isStep)) return false;
  if (!parent?.participant) return true;
  // Inside a race, hand over only if no other branch is working. Otherwise this branch could lose the race merely
  // because it was stopped here.
  const isBusyBranch = (scope: Scope): boolean =>
    scope.operation.kind === "branch" && !replay.listening.includes(scope);
  return !hasRunningStep(replay.root) && ![...replay.working].some(isBusyBranch);
}

/**
 * Waits for the task to be released. The promise never resolves. It rejects when the attempt ends, or when the scope
 * loses its race.
 */
export function awaitHandover(attempt: Attempt, scope: Scope): Promise<void> {
  return attempt.wait(scope, { isHandover: true }, () => false);
}

export const awaitsHandover = ({ isDraining, replay }: Attempt): boolean =>
  isDraining && replay.waits.some(({ isHandover }) => isHandover);
