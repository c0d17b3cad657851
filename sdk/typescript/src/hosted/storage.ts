// Implements `ctx.storage`. Every method does its work synchronously, so no other event can run between a read and the
// following write.

import { isClassInstance, isPlain } from "./clone.js";
import type { SqlBinding, SqlCursor, SqlRow } from "./sql/cursor.js";
import type { Database } from "./sql/database.js";
import { KeyValues, type ListOptions } from "./sql/key-values.js";

/** The instance's SQLite database. */
interface Sql {
  /**
   * Runs a query. The query can contain several SQL statements. In that case, the parameter values in `bindings` apply
   * only to the last statement, and the method returns the rows of that statement.
   */
  exec<Row = SqlRow>(query: string, ...bindings: SqlBinding[]): SqlCursor<Row>;
  /** The size of the database in bytes. */
  readonly databaseSize: number;
}

/** The type of `this.ctx.storage`. It provides the SQL database and the key-value store of an instance. */
export class Storage {
  readonly sql: Sql;
  readonly kv: KeyValues;
  readonly #database: () => Database;

  /** @hidden @param database Throws once the instance has stopped. */
  constructor(database: () => Database) {
    this.#database = database;
    this.kv = new KeyValues(database);
    this.sql = {
      exec: (query, ...bindings) => database().exec(query, bindings),
      get databaseSize() {
        return database().file.bytes;
      },
    };
  }

  /** Runs `work` in a transaction. The transaction is rolled back if `work` throws an error. */
  transactionSync = <T>(work: () => T): T => this.#database().transaction(work);

  /** Returns the value of one key, or a map of values for an array of keys. */
  get<T = unknown>(key: string): Promise<T | undefined>;
  get<T = unknown>(keys: string[]): Promise<Map<string, T>>;
  get(keys: string | string[]): Promise<unknown> {
    return Promise.try(() => {
      if (!Array.isArray(keys)) return this.kv.get(keys);
      const sorted = keys.map(String).sort((a, b) => Buffer.from(a).compare(Buffer.from(b)));
      return new Map(sorted.map((key) => [key, this.kv.get(key)] as const).filter(([, value]) => value !== undefined));
    });
  }

  /** Stores one key-value pair, or all entries of an object. */
  put(key: string, value: unknown): Promise<void>;
  put(entries: Record<string, unknown>): Promise<void>;
  put(key: string | Record<string, unknown>, value?: unknown): Promise<void> {
    return Promise.try(() => {
      if (typeof key === "object") {
        if (!isPlain(key) && !isClassInstance(key)) {
          throw new TypeError("Call put(key, value) with a string key, or call put() with an object of entries.");
        }
        const entries = Object.entries(key).filter(([, entryValue]) => entryValue !== undefined);
        return this.transactionSync(() => entries.forEach((entry) => this.kv.put(...entry)));
      }
      if (value === undefined) throw new TypeError("put() called with undefined value.");
      this.kv.put(key, value);
    });
  }

  /**
   * Deletes a key, and returns whether it existed. If you pass an array of keys, returns the number of keys deleted.
   */
  delete(key: string): Promise<boolean>;
  delete(keys: string[]): Promise<number>;
  delete(keys: string | string[]): Promise<boolean | number> {
    return Promise.try(() =>
      Array.isArray(keys) ? keys.filter((key) => this.kv.delete(key)).length : this.kv.delete(keys),
    );
  }

  /** Returns the keys and their values, sorted by the UTF-8 bytes of the keys. */
  list<T = unknown>(options?: ListOptions): Promise<Map<string, T>> {
    return Promise.try(() => new Map(this.kv.list<T>(options)));
  }

  /** Deletes all keys and all tables. */
  deleteAll(): Promise<void> {
    return Promise.try(() => this.#database().clear());
  }
}
