// An actor is one Durable Object or facet (a child object) in memory, from its construction until it is aborted or its
// instance stops. Its input gate delivers events to the object one at a time.
//
// The object can keep other events out by calling `blockConcurrencyWhile` or by opening a transaction. Such a period is
// called a critical section. Until the section ends, the gate admits only the events that the section's own code has
// caused.

import { setMaxListeners } from "node:events";
import type { Database } from "../sql/database.js";
import { AcceptedSockets } from "./accepted-sockets.js";
import type { Alarm } from "./alarm.js";
import { type DurableObjectId, exemptSdkAgent } from "./ids.js";
import { InputGate, type CriticalSection } from "./input-gate.js";
import type { ObjectRun } from "./object-run.js";
import { currentScope, enter, scopes } from "./scope.js";
import { DurableObjectState } from "./state.js";
import { env } from "./workers.js";

const BLOCK_MS_MAX = 30_000;

export type ObjectClass = new (ctx: DurableObjectState, env: object) => object;
export type Handlers = Partial<
  Record<"fetch" | "alarm" | "webSocketMessage" | "webSocketClose" | "webSocketError", (...args: unknown[]) => unknown>
>;

export interface ActorOptions {
  Class: ObjectClass;
  id: DurableObjectId | string;
  props?: unknown;
  database: Database;
  /** The facet's path within its instance. It is empty for the instance's top-level object. */
  path: string;
  onAbort?: () => void;
  /**
   * The alarm and the sockets belong to the running instance, not to the actor. They therefore survive if the actor is
   * aborted and recreated. A facet (a child object) has neither.
   */
  alarm?: Alarm;
  sockets?: AcceptedSockets;
}

export class Actor {
  readonly gate = new InputGate();
  readonly sockets: AcceptedSockets;
  readonly #controller = new AbortController();
  readonly #rejecters = new Set<(reason: unknown) => void>();
  #object: Handlers = {};

  constructor(
    readonly run: ObjectRun,
    readonly options: ActorOptions,
  ) {
    setMaxListeners(0, this.signal);
    this.sockets = options.sockets ?? new AcceptedSockets(() => this);
    exemptSdkAgent(options.Class, options.id);
    const construct = () => void (this.#object = new options.Class(new DurableObjectState(this), env));
    this.deliver(construct).catch((error: unknown) => this.abort(error));
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get database(): Database {
    this.signal.throwIfAborted();
    const { database } = this.options;

    // While one handler has a transaction open, other handlers must not use the database. Their writes would become
    // part of that transaction, and a rollback would undo them.
    if (database.isInTransaction && !this.gate.admits(currentScope().section)) {
      throw new Error(
        "This Durable Object's storage is locked, because another handler has an open transaction. Wait for " +
          "that transaction to finish.",
      );
    }

    return database;
  }

  /** Runs an event handler as soon as the input gate admits it. */
  deliver<T>(event: (object: Handlers) => T | PromiseLike<T>, section?: CriticalSection): Promise<T> {
    const run = () => enter({ run: this.run, actor: this, section }, () => event(this.#object));
    return this.#track((resolve, reject) =>
      this.gate.wait(section, () => {
        try {
          const result = run();
          // Create no promise if the handler returned nothing. A promise would double the cost of a short handler.
          if (result === undefined) resolve(result);
          else Promise.resolve(result).then(resolve, reject);
        } catch (error) {
          reject(error);
        }
      }),
    );
  }

  /**
   * Waits for `work`, and keeps the instance busy meanwhile. If the actor is aborted, the returned promise rejects
   * without waiting any longer.
   */
  unlessAborted<T>(work: Promise<T>): Promise<T> {
    return this.#track((resolve, reject) => void Promise.resolve(work).then(resolve, reject));
  }

  #track<T>(start: (resolve: (value: T) => void, reject: (reason: unknown) => void) => void): Promise<T> {
    return new Promise((resolve, reject) => {
      this.signal.throwIfAborted();
      const withCleanup =
        <V>(settle: (value: V) => void) =>
        (value: V) => {
          if (this.#rejecters.delete(fail)) this.run.leave();
          settle(value);
        };

      const fail: (reason: unknown) => void = withCleanup(reject);
      this.#rejecters.add(fail);
      this.run.enter();
      start(withCleanup(resolve), fail);
    });
  }

  /** Runs `work`, and admits no other events until it has finished. */
  async block<T>(work: () => T | PromiseLike<T>): Promise<T> {
    const section = { parent: currentScope().section };
    await this.gate.begin(section);
    const deadline = setTimeout(
      () => this.abort(new Error("blockConcurrencyWhile() took over 30 seconds, so the Durable Object was reset.")),
      BLOCK_MS_MAX,
    );

    try {
      return await this.unlessAborted(scopes.run({ run: this.run, actor: this, section }, () => Promise.try(work)));
    } finally {
      clearTimeout(deadline);
      this.gate.end(section);
    }
  }

  /**
   * Rejects the actor's pending events and closes its sockets. Any code that is still running in the actor receives no
   * more input, and cannot store anything.
   */
  abort(reason: unknown): void {
    if (this.signal.aborted) return;
    this.gate.close();
    this.#controller.abort(reason);
    this.options.database.close();
    this.options.onAbort?.();
    this.sockets.closeAll();
    for (const reject of this.#rejecters) reject(reason);
  }
}
