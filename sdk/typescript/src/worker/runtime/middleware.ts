// Runs a worker's middleware around a handler, or around one try of a step.

import type { Attempt } from "../attempt/attempt.js";
import { awaitedLater, Interrupted, libraryFatal, RetryLater } from "../errors.js";
import type { WorkerTask } from "../task.js";

/** Describes the handler or step that a middleware is about to run. */
export interface MiddlewareCall {
  kind: "handler" | "step";
  /** The capability name for a handler, or the step name for a step. */
  name: string;
  task: WorkerTask;
}

/**
 * A function that runs your own code before and after each handler and step, for example to log its duration.
 *
 * A middleware calls its `next` argument to run the wrapped handler or step. The returned promise rejects if that code
 * fails. The promise resolves to `undefined` if the task is parked, cancelled or handed over to another worker. If the
 * middleware returns nothing, the result or error of the wrapped code is passed on unchanged.
 */
export type Middleware = (call: MiddlewareCall, next: () => Promise<unknown>) => unknown;

async function runChain(
  [first, ...rest]: readonly Middleware[],
  call: MiddlewareCall,
  work: () => Promise<unknown>,
): Promise<unknown> {
  if (!first) return work();
  let inner: Promise<unknown> | undefined;
  const result = await first(call, () => {
    // Reject a second call of `next`. If the wrapped code ran twice, it would write its output twice, and its steps
    // would no longer line up with their records in a replay.
    if (inner) {
      throw libraryFatal(
        "a middleware may call next() only once. To repeat a failed step, set the step's `retries` option",
      );
    }
    inner = awaitedLater(runChain(rest, call, work));
    return inner;
  });

  if (result !== undefined) return result;
  if (!inner) throw libraryFatal(`a middleware neither called next() nor returned a result for '${call.name}'`);
  return inner;
}

/** @internal */
export async function withMiddleware(
  attempt: Attempt,
  chain: readonly Middleware[],
  call: MiddlewareCall,
  work: () => unknown,
): Promise<unknown> {
  // The scope is the state of the running handler or step. Its `generation` changes when a try of the step is
  // abandoned, for example after a timeout.
  const scope = attempt.scope();
  const { generation } = scope;

  // A middleware's `catch` block would treat an interruption as a failure. Interruptions are therefore hidden from the
  // middleware, and rethrown after it has returned.
  let hidden: { error: unknown } | undefined;
  const result = await runChain(chain, call, async () => {
    try {
      attempt.throwIfEnded(scope);
      if (scope.generation !== generation) throw new Interrupted();
      return await attempt.runIn(scope, work);
    } catch (error) {
      const failure = attempt.failure ?? attempt.fatalError;
      if (failure) throw failure;

      const isInterruption =
        attempt.hasEnded || scope.isAborted || error instanceof Interrupted || error instanceof RetryLater;
      if (!isInterruption) throw error;
      hidden = { error };
      return undefined;
    }
  });

  if (hidden) throw hidden.error;
  return result;
}
