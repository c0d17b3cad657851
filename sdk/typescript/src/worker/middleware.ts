// Runs a worker's middleware around a handler, or around one try of a step.

import type { Attempt } from "./attempt.js";
import { awaitedLater, Fatal, Interrupted, RetryLater } from "./errors.js";
import type { WorkerTask } from "./task.js";

/** What a middleware is wrapping. */
export interface MiddlewareCall {
  kind: "handler" | "step";
  /** The capability, or the step's name. */
  name: string;
  task: WorkerTask;
}

/**
 * Wraps handlers and steps. `next` runs the wrapped code, and rejects if that fails. If the task is parked, cancelled or
 * handed over instead, `next` resolves to `undefined`. A middleware that returns nothing leaves the outcome unchanged.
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
    // A second run would write its output again, and take other step records than a replay does.
    if (inner) throw new Fatal("a middleware may call next() only once; to repeat a step, give it `retries`");
    return (inner = awaitedLater(runChain(rest, call, work)));
  });
  if (result !== undefined) return result;
  if (!inner) throw new Fatal(`a middleware neither called next() nor returned a result for '${call.name}'`);
  return inner;
}

/** @internal */
export async function withMiddleware(
  attempt: Attempt,
  chain: readonly Middleware[],
  call: MiddlewareCall,
  work: () => unknown,
): Promise<unknown> {
  const scope = attempt.scope();
  const { generation } = scope;
  // A `catch` block catches everything, so what is not a failure is thrown only after the middleware has returned.
  let hidden: { error: unknown } | undefined;
  const result = await runChain(chain, call, async () => {
    try {
      attempt.throwIfEnded(scope);
      if (scope.generation !== generation) throw new Interrupted();
      return await attempt.runIn(scope, work);
    } catch (error) {
      const failure = attempt.failure ?? attempt.fault;
      if (failure) throw failure;
      if (!(attempt.hasEnded || scope.isAborted || error instanceof Interrupted || error instanceof RetryLater))
        throw error;
      hidden = { error };
      return undefined;
    }
  });
  if (hidden) throw hidden.error;
  return result;
}
