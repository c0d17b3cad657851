// Stops a worker that is shutting down from starting steps that it might have to interrupt. The supervisor then
// releases the task, which hands it over to another worker.

import type { Attempt } from "../attempt/attempt.js";
import type { Scope } from "../replay/scope.js";

const isStep = ({ operation }: Scope): boolean => operation.kind === "step";

/** Whether the function of a step below this scope has started, and would be repeated after a handover. */
export const hasRunningStep = ({ open }: Scope): boolean =>
  [...open].some((inner) => (isStep(inner) ? inner.isExecuting : hasRunningStep(inner)));

export function mustHandOver({ isDraining, replay }: Attempt, { parent }: Scope): boolean {
  // Work inside a running step continues, because a handover would repeat that step.
  if (!isDraining || parent?.path.some(isStep)) return false;
  if (!parent?.participant) return true;
  // A branch that waited here for other work to finish could lose its race because of the drain.
  const isBusyBranch = (scope: Scope): boolean =>
    scope.operation.kind === "branch" && !replay.listening.includes(scope);
  return !hasRunningStep(replay.root) && ![...replay.working].some(isBusyBranch);
}

/** Waits for the task to be released. It never resolves, and rejects when the attempt or the scope's race ends. */
export function awaitHandover(attempt: Attempt, scope: Scope): Promise<void> {
  return attempt.wait(scope, { isHandover: true }, () => false);
}

export const awaitsHandover = ({ isDraining, replay }: Attempt): boolean =>
  isDraining && replay.waits.some(({ isHandover }) => isHandover);
