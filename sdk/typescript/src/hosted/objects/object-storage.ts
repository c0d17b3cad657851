// The parts of `ctx.storage` that only a Durable Object has: the alarm and asynchronous transactions.

import { Storage } from "../storage.js";
import type { Actor } from "./actor.js";
import { behaviour } from "./behaviour.js";
import type { Facets } from "./facets.js";
import { withGateClosed } from "./scope.js";

const TRANSACTION_METHODS = ["get", "put", "delete", "list", "getAlarm", "setAlarm", "deleteAlarm"] as const;

export type Transaction = Pick<ObjectStorage, (typeof TRANSACTION_METHODS)[number]> & { rollback(): void };

export class ObjectStorage extends Storage {
  readonly #actor: Actor;
  readonly #facets: Facets;

  constructor(actor: Actor, facets: Facets) {
    super(() => actor.database);
    this.#actor = actor;
    this.#facets = facets;
  }

  transaction<T>(work: (transaction: Transaction) => T | PromiseLike<T>): Promise<T> {
    return this.#actor.block(async () => {
      const { database, signal } = this.#actor;
      let isOpen = true;
      const rollback = () => {
        if (isOpen && !signal.aborted) database.rollBack();
        isOpen = false;
      };

      const whileOpen =
        (name: (typeof TRANSACTION_METHODS)[number]) =>
        (...args: unknown[]) =>
          isOpen
            ? (this[name] as (...args: unknown[]) => unknown)(...args)
            : Promise.reject(new Error(`Cannot ${name}() on a transaction that has ended`));

      database.begin();
      try {
        const methods = Object.fromEntries(TRANSACTION_METHODS.map((name) => [name, whileOpen(name)]));
        const result = await work({ ...methods, rollback } as Transaction);
        if (isOpen) this.#actor.database.commit();
        isOpen = false;
        return result;
      } finally {
        rollback();
      }
    });
  }

  /** Deletes the object's data, and also the data of its facets (child objects). */
  override deleteAll(): Promise<void> {
    return Promise.try(() => {
      const { alarm } = this.#actor.options;
      const preservedAlarm = behaviour.deleteAllDeletesAlarm ? undefined : alarm?.get();
      this.#actor.database.clear();
      this.#facets.deleteAll();
      if (preservedAlarm) alarm?.set(preservedAlarm);
      else alarm?.delete();
    });
  }

  /**
   * Waits until all writes are durable. No other event runs during the wait, as with any storage call. Cloudflare's
   * Agents SDK depends on this when it recovers a chat. If other events could run, that SDK would store the start of an
   * answer twice.
   */
  async sync(): Promise<void> {
    await withGateClosed(Promise.resolve(this.#actor.run.sync()));
  }

  getAlarm(): Promise<number | null> {
    return Promise.try(() => this.#actor.options.alarm?.get() ?? null);
  }

  setAlarm(time: number | Date): Promise<void> {
    return Promise.try(() => {
      const { options, signal } = this.#actor;
      signal.throwIfAborted();
      if (!options.alarm) {
        throw new Error(
          "A facet (a child object created with ctx.facets.get()) cannot set an alarm. Call setAlarm() in the " +
            "top-level Durable Object instead.",
        );
      }

      if (!(new Date(Number(time)).getTime() > 0)) throw new TypeError("setAlarm() needs a valid time after 1970.");
      options.alarm.set(Math.max(Math.floor(Number(time)), Date.now()));
    });
  }

  deleteAlarm(): Promise<void> {
    return Promise.try(() => {
      this.#actor.signal.throwIfAborted();
      this.#actor.options.alarm?.delete();
    });
  }
}
