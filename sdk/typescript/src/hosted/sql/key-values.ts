// Implements `ctx.storage.kv`, which stores keys and values in a table of the instance's database.

import { deserializeData, serializeData } from "../clone.js";
import type { Database } from "./database.js";

/** The options that select which keys `list` returns. */
export interface ListOptions {
  start?: string | undefined;
  startAfter?: string | undefined;
  end?: string | undefined;
  prefix?: string | undefined;
  reverse?: boolean | undefined;
  limit?: number | undefined;
}

/** The synchronous key-value store of an instance. */
export class KeyValues {
  readonly #database: () => Database;
  readonly #table: string;

  /**
   * @hidden The table's name begins with `_cf_`, because programs written for Cloudflare skip such tables when they
   * list their own.
   */
  constructor(database: () => Database, table = "_cf_KV") {
    this.#database = database;
    this.#table = table;
  }

  #databaseIfTableExists(): Database | undefined {
    const database = this.#database();
    return database.hasTable(this.#table) ? database : undefined;
  }

  /** Returns the value of a key. */
  get<T = unknown>(key: string): T | undefined {
    const [row] =
      this.#databaseIfTableExists()?.run<{ value: string }>(
        `SELECT value FROM ${this.#table} WHERE key = ?`,
        String(key),
      ) ?? [];
    return row && (deserializeData(row.value) as T);
  }

  /** Stores a value. */
  put(key: string, value: unknown): void {
    const text = serializeData(value);
    const database = this.#database();
    database.createTable(this.#table, "(key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID");
    database.run(`INSERT OR REPLACE INTO ${this.#table} VALUES (?, ?)`, String(key), text);
  }

  /** Deletes a key, and returns whether it existed. */
  delete(key: string): boolean {
    return (
      this.#databaseIfTableExists()?.run(`DELETE FROM ${this.#table} WHERE key = ?`, String(key)).rowsWritten === 1
    );
  }

  /** Returns the keys and their values, sorted by the UTF-8 bytes of the keys. */
  list<T = unknown>({
    start,
    startAfter,
    end,
    prefix,
    reverse,
    limit,
  }: ListOptions = {}): IterableIterator<[string, T]> {
    if (start !== undefined && startAfter !== undefined) {
      throw new TypeError("list() cannot be called with both start and startAfter values.");
    }
    if (limit !== undefined && !(limit >= 1)) throw new TypeError("List limit must be positive.");

    // The last two conditions select the keys that start with the prefix. The upper bound is the prefix plus the
    // byte 255. That bound is above all such keys, because UTF-8 never contains this byte.
    const bounds = [
      ["key >= ?", start],
      ["key > ?", startAfter],
      ["key < ?", end],
      ["key >= ?", prefix],
      ["key < (? || x'ff')", prefix],
    ];

    const activeBounds = bounds.filter(([, bound]) => bound !== undefined);
    const conditions = activeBounds.map(([condition]) => condition).join(" AND ") || "true";

    const sql = `SELECT key, value FROM ${this.#table} WHERE ${conditions} ORDER BY key ${reverse ? "DESC" : "ASC"} LIMIT CAST(? AS INTEGER)`;
    const rows =
      this.#databaseIfTableExists()?.run<{ key: string; value: string }>(
        sql,
        ...activeBounds.map(([, bound]) => String(bound)),
        limit ?? -1,
      ) ?? [];

    return Array.from(rows, ({ key, value }): [string, T] => [key, deserializeData(value) as T]).values();
  }
}
