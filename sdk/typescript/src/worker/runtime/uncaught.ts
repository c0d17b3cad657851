// Keeps one handler's uncaught exception, unhandled rejection or call of `process.exit` from ending the whole worker.
//
// Node reports these in the async context that they came from, which identifies the handler. Errors from elsewhere in the
// program have their usual effect.

import { inspect } from "node:util";
import { currentContext, warn } from "../attempt/attempt.js";
import { Interrupted } from "../errors.js";
import { abortWith } from "../attempt/supervisor.js";

let isContaining = false;

const isInterruption = (error: unknown): boolean =>
  error instanceof Interrupted || (error instanceof Error && error.cause instanceof Interrupted);

/** Fails the attempt that the error came from. Returns false if it did not come from a worker's handler. */
function contain(error: unknown): boolean {
  const context = currentContext.getStore();
  if (!context?.attempt.transport.containsUncaught) return false;
  if (isInterruption(error)) return true;

  const { attempt, scope, generation } = context;
  if (attempt.hasEnded || scope.isAborted || scope.generation !== generation) {
    warn(
      `task ${attempt.task.id}: the handler started background work without awaiting it, and that work ` +
        `threw ${inspect(error)}`,
    );
  } else {
    abortWith(attempt, error instanceof Error ? error : new Error(inspect(error)), "lost");
  }

  return true;
}

/** If the program has its own listener for unhandled rejections, that listener decides what happens. */
function onUnhandledRejection(reason: unknown): void {
  if (isInterruption(reason) || process.listenerCount("unhandledRejection") !== 1) return;
  if (!contain(reason)) throw reason;
}

/**
 * Ignores unhandled `Interrupted` rejections. A branch that nobody awaits is interrupted too, and that must not end the
 * process.
 */
export function tolerateInterruptions(): void {
  process.off("unhandledRejection", onUnhandledRejection).on("unhandledRejection", onUnhandledRejection);
}

export function containUncaught(): void {
  tolerateInterruptions();
  if (isContaining) return;
  isContaining = true;

  // A permanent listener would also keep the process alive after exceptions that are not a handler's.
  process.on("uncaughtExceptionMonitor", (error) => {
    if (contain(error)) process.once("uncaughtException", () => {});
  });

  // Tools that use argument parsers such as commander and yargs call `process.exit` if a model passes bad arguments.
  const exit = process.exit.bind(process);
  process.exit = (...args): never => {
    const attempt = currentContext.getStore()?.attempt;
    // Node ends the process anyway if a listener for uncaught exceptions throws, so such a listener keeps its exit code.
    const hasCrashed = attempt?.failure && attempt.stopReason === "lost";
    if (attempt?.transport.containsUncaught && attempt.isRunningCode && !hasCrashed) {
      throw new Error(`the handler called process.exit(${args[0] ?? ""}); to end the worker, call worker.stop()`);
    }
    return exit(...args);
  };
}
