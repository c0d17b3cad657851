// The SQLite database of one instance.

import type { Database as Handle } from "@sqlite.org/sqlite-wasm";
import { errorText } from "../encoding.js";
import { type SqlBinding, SqlCursor } from "./cursor.js";
import { isInTransaction, openDatabase } from "./engine.js";
import { PageFile } from "./page-file.js";

export class SqlError extends Error {
  override name = "SqlError";

  constructor(
    readonly query: string,
    cause: unknown,
  ) {
    super(`SQL query failed: ${errorText(cause)}`, { cause });
  }
}

/** The binding takes every whole number for a 64-bit integer, and would wrap a larger one around. Columns convert its text. */
const bindable = (value: SqlBinding) => (typeof value === "number" && Number.isFinite(value) && Math.abs(value) >= 2 ** 63 ? value.toExponential() : (value ?? null));

export class Database {
  readonly file = new PageFile();
  readonly #onChange: () => void;
  #handle: Handle | undefined;
  #depth = 0;

  /** @param onChange Called once the code that committed something has yielded. */
  constructor(onChange: () => void) {
    this.#onChange = onChange;
  }

  exec<Row>(sql: string, bindings: SqlBinding[] = []): SqlCursor<Row> {
    const handle = (this.#handle ??= openDatabase(this.file));
    const wasChanged = this.file.isChanged;
    try {
      const columnNames: string[] = [];
      const changesBefore = handle.changes(true);
      const rows = handle.exec({ sql, bind: bindings.map(bindable), columnNames, rowMode: "array", returnValue: "resultRows" });
      // Other handlers would write into it, and confirm to their clients what is not committed.
      if (this.#depth === 0 && isInTransaction(handle)) throw new Error("a transaction cannot stay open; use ctx.storage.transactionSync()");
      const values = rows.map((row) => row.map((value) => (ArrayBuffer.isView(value) ? (value.buffer as ArrayBuffer) : value)));
      return new SqlCursor(columnNames, values, handle.changes(true) - changesBefore);
    } catch (error) {
      if (this.#depth === 0 && isInTransaction(handle)) handle.exec("ROLLBACK");
      throw new SqlError(sql, error);
    } finally {
      if (!wasChanged && this.file.isChanged) queueMicrotask(this.#onChange);
    }
  }

  transaction<T>(work: () => T): T {
    this.#depth += 1;
    try {
      this.exec("SAVEPOINT work");
      const result = work();
      if (result instanceof Promise) throw new TypeError("The function of transactionSync must be synchronous");
      this.exec("RELEASE work");
      return result;
    } catch (error) {
      // After some errors, such as a full database, SQLite has rolled back by itself.
      if (this.#handle && isInTransaction(this.#handle)) this.exec(this.#depth === 1 ? "ROLLBACK" : "ROLLBACK TO work; RELEASE work");
      throw error;
    } finally {
      this.#depth -= 1;
    }
  }

  close(): void {
    this.#handle?.close();
  }
}
