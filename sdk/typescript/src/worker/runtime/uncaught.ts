// Keeps one handler's uncaught exception, unhandled rejection or call of `process.exit` from ending the whole worker.
//
// Node reports each of these in the async context in which it occurred, and that context identifies the handler. Errors
// from elsewhere in the program have their usual effect.

import { inspect } from "node:util";
import { type Attempt, currentContext, warn } from "../attempt/attempt.js";
import { Interrupted } from "../errors.js";
import { abortWith } from "../attempt/supervisor.js";

let isContaining = false;

const isInterruption = (error: unknown): boolean =>
  error instanceof Interrupted || (error instanceof Error && error.cause instanceof Interrupted);

function reportBackgroundError(attempt: Attempt, error: unknown): void {
  warn(
    `task ${attempt.task.id}: the handler started background work without awaiting it, and that work ` +
      `threw ${inspect(error)}`,
  );
  if (!attempt.hasEnded) attempt.warn("background_error");
}

/** Fails the attempt that the error came from. Returns false if it did not come from a worker's handler. */
function contain(error: unknown): boolean {
  const context = currentContext.getStore();
  if (!context?.attempt.transport.containsUncaught) return false;
  if (isInterruption(error)) return true;

  const { attempt, scope, generation } = context;
  // An error from abandoned code causes a warning, and nothing more. Code is abandoned if the attempt has ended, if the
  // step (`scope`) was aborted, or if the step has begun a new try (`generation`).
  if (attempt.hasEnded || scope.isAborted || scope.generation !== generation) {
    reportBackgroundError(attempt, error);
  } else {
    attempt.unstoppedSteps.noteUncaught(scope);
    abortWith(attempt, error instanceof Error ? error : new Error(inspect(error)), "lost");
  }

  return true;
}

/**
 * If the program has its own listener for unhandled rejections, that listener decides what happens. The task then only
 * gets a warning.
 */
function onUnhandledRejection(reason: unknown): void {
  if (isInterruption(reason)) return;

  if (process.listenerCount("unhandledRejection") === 1) {
    if (!contain(reason)) throw reason;
    return;
  }

  const attempt = currentContext.getStore()?.attempt;
  if (attempt?.transport.containsUncaught && !attempt.hasEnded) reportBackgroundError(attempt, reason);
}

/**
 * Keeps unhandled `Interrupted` rejections from ending the process. When a handler is interrupted, all its pending
 * operations reject with that error, including operations that the handler never awaits.
 */
export function tolerateInterruptions(): void {
  process.off("unhandledRejection", onUnhandledRejection).on("unhandledRejection", onUnhandledRejection);
}

export function containUncaught(): void {
  tolerateInterruptions();
  if (isContaining) return;
  isContaining = true;

  // An `uncaughtException` listener keeps the process alive. Add one only for an exception that came from a handler, so
  // that other exceptions still end the process.
  process.on("uncaughtExceptionMonitor", (error) => {
    if (contain(error)) process.once("uncaughtException", () => {});
  });

  // Turn a handler's `process.exit` into an exception, because a handler can call it by accident. For example, a
  // model's tool may use an argument parser such as commander or yargs, which exits on bad arguments.
  const exit = process.exit.bind(process);
  process.exit = (...args): never => {
    const attempt = currentContext.getStore()?.attempt;
    // If the handler has already thrown an uncaught exception, this call probably comes from the application's
    // `uncaughtException` listener. Let that call exit. An exception thrown inside that listener would end the process
    // anyway, but with the wrong exit code.
    const hasCrashed = attempt?.failure && attempt.stopReason === "lost";
    if (attempt?.transport.containsUncaught && attempt.isRunningCode && !hasCrashed) {
      throw new Error(`the handler called process.exit(${args[0] ?? ""}); to end the worker, call worker.stop()`);
    }
    return exit(...args);
  };
}
