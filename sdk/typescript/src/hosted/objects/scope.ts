// What the running code of a project belongs to, and how its input and output pass that object's gates.

import { AsyncLocalStorage } from "node:async_hooks";
import { RESTART, RESTART_REASON, type Sink } from "../tunnels.js";
import type { Actor } from "./actor.js";
import type { Section } from "./input-gate.js";
import type { ObjectRun } from "./object-run.js";

/** The default export has no actor, and on the host's own port no run either. */
export interface Scope {
  run?: ObjectRun;
  actor?: Actor;
  section?: Section | undefined;
}

export const scopes = new AsyncLocalStorage<Scope>();
export const currentScope = (): Scope => scopes.getStore() ?? {};

/** An event must not see what the program's own AsyncLocalStorage holds for the code that caused it. */
const withoutContext = AsyncLocalStorage.snapshot();

export const enter = <T>(scope: Scope, work: () => T): T => withoutContext(() => scopes.run(scope, work));

/** Runs `work` as a new event. */
export function deliver<T>(scope: Scope, work: () => T | PromiseLike<T>): Promise<T> {
  return scope.actor?.deliver(work, scope.section) ?? Promise.resolve().then(() => enter(scope, work));
}

/** Settles like `input` once the object may take it, and never if that has ended. */
export function throughInputGate<T>(input: Promise<T>): Promise<T> {
  const { actor, section } = currentScope();
  if (!actor) return input;
  return input
    .finally(actor.run.delaySleep())
    .finally(() => new Promise<void>((resolve) => actor.gate.wait(section, resolve)));
}

/** No event is let in until `work` has settled. */
export function withGateClosed<T>(work: Promise<T>): Promise<T> {
  return work.finally(currentScope().actor?.gate.close());
}

/** Holds messages back until the writes before them are stored, and closes with the run. */
export function throughOutputGate(sink: Sink, run: ObjectRun | undefined): Sink {
  if (!run) return sink;
  const abort = () => sink.close(RESTART, RESTART_REASON);
  let last: Promise<unknown> | undefined;
  const inOrder = (output: () => unknown): unknown => {
    const stored = run.sync();
    if (!stored && !last) return output();
    const sent = (last = Promise.all([last, stored]).then(output).catch(abort));
    return sent.then(() => last === sent && (last = undefined));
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

/** What `waitUntil` was given outside any instance. */
export const unfinishedWork = new Set<Promise<unknown>>();

export function waitUntil(work: Promise<unknown>): void {
  const { run, actor } = currentScope();
  const tracked = actor?.unlessAborted(work) ?? run?.track(work) ?? Promise.resolve(work);
  const logged = tracked.catch((error: unknown) => (run ? run.log(error) : console.error(error)));
  if (run) return;
  unfinishedWork.add(logged);
  void logged.then(() => unfinishedWork.delete(logged));
}
