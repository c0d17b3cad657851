// Implements `ctx.facets`. A facet is a child object of a Durable Object. Each facet has its own database, and the
// pages of that database are stored as rows in the instance's database.
//
// The instance (`run`) is the top-level Durable Object together with all its facets. An `Actor` is one of those objects
// in memory.

import { Database } from "../sql/database.js";
import { PAGE_BYTES } from "../sql/page-file.js";
import { Actor, type ActorOptions } from "./actor.js";
import { fetcherOf, localEndpoint } from "./endpoint.js";
import type { DurableObjectId } from "./ids.js";

const TABLE = "_cf_FACETS";

/** Maps each entry of `ctx.exports` to its Durable Object class and its `props` (the startup parameters). */
export const exportedClasses = new WeakMap<object, Pick<ActorOptions, "Class" | "props">>();

interface StartupOptions {
  class: object;
  id?: DurableObjectId | string;
}

interface Facet {
  stub: object;
  actor?: Actor;
  failure?: { reason: unknown };
}

export class Facets {
  readonly #parent: Actor;
  readonly #running = new Map<string, Facet>();

  constructor(parent: Actor) {
    this.#parent = parent;
    parent.signal.addEventListener("abort", () => this.#abortAll(parent.signal.reason));
  }

  get(name: string, startup: () => StartupOptions | Promise<StartupOptions>): object {
    this.#parent.signal.throwIfAborted();
    const running = this.#running.get(name);
    if (running && !running.failure && !running.actor?.signal.aborted) return running.stub;
    const starting = Promise.try(startup).then((options) => this.#start(facet, name, options));
    const facet: Facet = { stub: fetcherOf(localEndpoint(async (event) => (await starting).deliver(event))) };
    starting.catch((reason: unknown) => (facet.failure = { reason }));
    this.#running.set(name, facet);
    return facet.stub;
  }

  abort(
    name: string,
    reason: unknown = new Error("This facet (a child object of a Durable Object) was stopped by ctx.facets.abort()."),
  ): void {
    const facet = this.#running.get(name);
    if (!facet) return;
    this.#running.delete(name);
    facet.failure = { reason };
    facet.actor?.abort(reason);
  }

  delete(name: string): void {
    this.abort(name, new Error("Facet was deleted."));
    this.#deleteRows(this.#pathOf(name), ">=");
  }

  /** @internal */
  deleteAll(): void {
    this.#abortAll(new Error("Facet was deleted."));
    this.#deleteRows(this.#parent.options.path, ">");
  }

  #abortAll(reason: unknown): void {
    for (const name of this.#running.keys()) this.abort(name, reason);
  }

  /**
   * Returns a child facet's path. Each name is quoted, so that the path of facet "a" is not a prefix of the path of
   * "ab".
   */
  #pathOf(name: string): string {
    return this.#parent.options.path + JSON.stringify(name);
  }

  #deleteRows(path: string, from: ">" | ">="): void {
    this.#parent.signal.throwIfAborted();
    this.#write(
      (database) =>
        database.hasTable(TABLE) &&
        database.run(`DELETE FROM ${TABLE} WHERE path ${from} ?1 AND path < (?1 || x'ff')`, path),
    );
  }

  #start(facet: Facet, name: string, options: StartupOptions): Actor {
    if (facet.failure) throw facet.failure.reason;
    const exported = exportedClasses.get(options.class);
    if (!exported) {
      throw new TypeError(
        "The `class` that you give to ctx.facets.get() must come from ctx.exports, as in { class: " +
          "ctx.exports.MyClass }.",
      );
    }

    const { run } = this.#parent;
    const path = this.#pathOf(name);
    const database: Database = new Database("object", run.database.bytesMax, () => this.#save(facet.actor!));

    const pages = run.database.hasTable(TABLE)
      ? run.database.run<{ number: number; page: ArrayBuffer }>(
          `SELECT number, page FROM ${TABLE} WHERE path = ?`,
          path,
        )
      : [];

    for (const { number, page } of pages) database.file.loadPage(number, Buffer.from(page));

    facet.actor = new Actor(run, { ...exported, id: options.id ?? this.#parent.options.id, database, path });
    return facet.actor;
  }

  #save(facet: Actor): void {
    const {
      path,
      database: { file },
    } = facet.options;

    const savePages = (database: Database) => {
      database.createTable(
        TABLE,
        "(path TEXT NOT NULL, number INTEGER NOT NULL, page BLOB NOT NULL, PRIMARY KEY (path, number))",
      );
      database.run(`DELETE FROM ${TABLE} WHERE path = ? AND number >= ?`, path, file.bytes / PAGE_BYTES);

      for (const [number, page] of file.takeChanges()) {
        database.run(
          `INSERT INTO ${TABLE} VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET page = excluded.page`,
          path,
          number,
          page,
        );
      }
    };

    try {
      this.#write(savePages);
    } catch (error) {
      // The facet has already committed these changes in memory, but storing them failed. Abort the facet, so that it
      // does not continue with data that was never stored.
      facet.abort(error);
      throw error;
    }
  }

  /**
   * Writes a facet's changes to the instance's database. The facet has already committed these changes, so a rollback
   * in the instance must not undo them. If the instance has an open transaction, the write therefore waits until that
   * transaction ends.
   */
  #write(change: (database: Database) => unknown): void {
    const { run } = this.#parent;
    const { database } = run;
    if (!database.isInTransaction) return void database.transaction(() => change(database));

    // Hold back the instance's outgoing messages until the facet's changes have been written.
    const release = run.holdOutput();
    database.afterTransaction(() => {
      try {
        if (!run.hasEnded) this.#write(change);
        release();
      } catch (error) {
        run.fail(error);
      }
    });
  }
}
