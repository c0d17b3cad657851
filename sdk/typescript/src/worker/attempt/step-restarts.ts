// Reports the steps that parking a task interrupts.
//
// A parked task is replayed, so a step that encloses the wait runs again from its first line. The library cannot see
// whether the step's function had an effect before the wait. It only sees whether the function awaited something else
// before it first used the task. That is probably a request, so a strict worker stops. A later delay may come from the
// task itself, for example from `acquire`, so it is only reported. So is a slow stretch of code before or between
// operations, which is the only sign of a blocking call.

import { beginStretch, type Scope, type StepTry } from "../replay/scope.js";
import { type Attempt, currentContext } from "./attempt.js";
import { stepRestarted, timeoutRestarted } from "./warnings.js";

/** Notes that the caller's step begins to run the application's code. */
export function watchCurrentStep(hasTimeout = false): StepTry {
  const stepTry = {
    hasTimeout,
    hasUsedTask: false,
    hasAwaitedOtherWork: false,
    hasDelayedOperation: false,
    runningAgentCount: 0,
    stretchBeganAt: performance.now(),
    hasSlowStretch: false,
  };
  const context = currentContext.getStore();
  if (context) context.scope.stepTry = stepTry;
  return stepTry;
}

/** Call this just before the step's function. The check runs before any I/O or timer can have finished. */
export function watchForOtherWork(stepTry: StepTry): void {
  queueMicrotask(() => process.nextTick(() => (stepTry.hasAwaitedOtherWork = !stepTry.hasUsedTask)));
}

/** Runs an adapter's AI agent. Its requests and tools are steps, so a restart repeats none of them. */
export async function runningAgent<Result>(work: () => Promise<Result>): Promise<Result> {
  const scope = currentContext.getStore()?.scope;
  const stepTry = scope?.stepTry;
  if (!scope || !stepTry) return work();

  // Creating an agent and its model's client is slow, but has no effect.
  stepTry.stretchBeganAt = undefined;
  stepTry.runningAgentCount += 1;
  try {
    return await work();
  } finally {
    stepTry.runningAgentCount -= 1;
    beginStretch(scope);
  }
}

/** Call this before the task is parked. A strict attempt may end. */
export function warnOfRestarts(attempt: Attempt, outer: Scope = attempt.replay.root): void {
  for (const scope of outer.open) {
    // A step without open operations waits for its next try or for capacity.
    if (scope.stepTry && scope.open.size > 0) warnOfRestart(attempt, scope, scope.stepTry);
    warnOfRestarts(attempt, scope);
  }
}

function warnOfRestart(attempt: Attempt, scope: Scope, stepTry: StepTry): void {
  const { hasTimeout, hasAwaitedOtherWork, hasDelayedOperation, hasSlowStretch } = stepTry;
  if (hasTimeout) attempt.warn(timeoutRestarted(scope.label));
  if (scope.state.idempotency_key) return;

  const hasInnerStep = attempt.replay.records.inside(scope.key).some(({ kind }) => kind === "step");
  if (hasAwaitedOtherWork || hasDelayedOperation || hasSlowStretch || !hasInnerStep) {
    attempt.warn(stepRestarted(scope.label, hasAwaitedOtherWork));
  }
}
