// Tracks which Durable Object the current async code belongs to. The code's input and output go through that object's
// two gates. The input gate admits events one at a time. The output gate holds messages back until earlier storage
// writes are durable.

import { AsyncLocalStorage } from "node:async_hooks";
import { RESTART, RESTART_REASON, type Sink } from "../tunnels.js";
import type { Actor } from "./actor.js";
import type { CriticalSection } from "./input-gate.js";
import type { ObjectRun } from "./object-run.js";

/**
 * Identifies the code that is running. `actor` is absent in the project's default export, which runs outside any
 * Durable Object. `run` is also absent if the request came directly to this process's HTTP port instead of through
 * Muster.
 */
export interface ObjectContext {
  run?: ObjectRun;
  actor?: Actor;
  section?: CriticalSection | undefined;
}

export const scopes = new AsyncLocalStorage<ObjectContext>();
export const currentScope = (): ObjectContext => scopes.getStore() ?? {};

/**
 * Runs a function in an empty async context, so that an event does not inherit the program's `AsyncLocalStorage` values
 * from the code that caused it.
 */
const withoutContext = AsyncLocalStorage.snapshot();

export const enter = <T>(scope: ObjectContext, work: () => T): T => withoutContext(() => scopes.run(scope, work));

/** Runs `work` as a new event. */
export function deliver<T>(scope: ObjectContext, work: () => T | PromiseLike<T>): Promise<T> {
  return scope.actor?.deliver(work, scope.section) ?? Promise.resolve().then(() => enter(scope, work));
}

/**
 * Returns the outcome of `input`, but delays it until the input gate lets the object continue. If the object has been
 * aborted, the returned promise never settles.
 */
export function throughInputGate<T>(input: Promise<T>): Promise<T> {
  const { actor, section } = currentScope();
  if (!actor) return input;
  return input
    .finally(actor.run.delaySleep())
    .finally(() => new Promise<void>((resolve) => actor.gate.wait(section, resolve)));
}

/** Admits no event until `work` has settled. */
export function withGateClosed<T>(work: Promise<T>): Promise<T> {
  return work.finally(currentScope().actor?.gate.close());
}

/**
 * Wraps a sink, so that messages wait until earlier storage writes are durable. The sink is closed when the instance
 * stops.
 */
export function throughOutputGate(sink: Sink, run: ObjectRun | undefined): Sink {
  if (!run) return sink;
  const abort = () => sink.close(RESTART, RESTART_REASON);
  let lastOutput: Promise<unknown> | undefined;

  const inOrder = (output: () => unknown): unknown => {
    const stored = run.sync();
    if (!stored && !lastOutput) return output();

    const sent = Promise.all([lastOutput, stored]).then(output).catch(abort);
    lastOutput = sent;
    return sent.then(() => lastOutput === sent && (lastOutput = undefined));
  };

  run.signal.addEventListener("abort", abort);
  return {
    send: (message) => inOrder(() => sink.send(message)),
    close(code, reason) {
      run.signal.removeEventListener("abort", abort);
      inOrder(() => sink.close(code, reason));
    },
  };
}

/** The promises that were passed to `waitUntil` outside any instance. */
export const unfinishedWork = new Set<Promise<unknown>>();

export function waitUntil(work: Promise<unknown>): void {
  const { run, actor } = currentScope();
  const tracked = actor?.unlessAborted(work) ?? run?.track(work) ?? Promise.resolve(work);
  const logged = tracked.catch((error: unknown) => (run ? run.log(error) : console.error(error)));
  if (run) return;
  unfinishedWork.add(logged);
  void logged.then(() => unfinishedWork.delete(logged));
}
