// The SQLite database of one hosted agent or Durable Object instance.

import type { Database as Handle } from "@sqlite.org/sqlite-wasm";
import { errorText } from "../encoding.js";
import { type SqlBinding, SqlCursor } from "./cursor.js";
import { exitIfTrapped, isInTransaction, openDatabase, restricted } from "./engine.js";
import { PageFile } from "./page-file.js";
import { type Bindable, query } from "./statement.js";

/**
 * The SQLite `application_id` that marks newer databases. In a newer database, a JavaScript integer in a query
 * parameter is bound as a float, as on Cloudflare.
 *
 * Older databases lack this id, and must keep binding integers as integers. Their TEXT columns already contain values
 * such as "5". A float would be compared as "5.0", and would not match.
 */
const APPLICATION_ID = 0x4d_53_54_52;
const BEGIN = "SAVEPOINT _cf_work";

/** A SQLite query failed. `query` contains the SQL text. */
export class SqlError extends Error {
  override name = "SqlError";

  constructor(
    readonly query: string,
    cause: unknown,
  ) {
    super(`SQL query failed: ${errorText(cause)}`, { cause });
  }
}

/**
 * The SQL features that a database supports. The `object` dialect matches Cloudflare's Durable Objects exactly. The
 * `agent` dialect adds bigints, booleans (stored as 0 and 1), and `BEGIN … COMMIT` within one query.
 */
export type Dialect = "agent" | "object";

function bindable(value: SqlBinding, dialect: Dialect): Bindable {
  if (value === undefined || value === null) return null;
  if (
    typeof value === "string" ||
    typeof value === "number" ||
    value instanceof ArrayBuffer ||
    ArrayBuffer.isView(value)
  ) {
    return value;
  }

  if (dialect === "object" && typeof value !== "bigint") return String(value);
  if (typeof value === "boolean") return BigInt(value);
  if (dialect === "agent" && typeof value === "bigint" && BigInt.asIntN(64, value) === value) return value;
  throw new TypeError(`This ${typeof value} cannot be bound as a SQL parameter`);
}

export class Database {
  readonly file = new PageFile();
  readonly #dialect: Dialect;
  readonly #onChange: () => void;
  #handle: Handle | undefined;
  #depth = 0;
  #bindsIntegers = false;
  readonly #afterTransaction: (() => void)[] = [];
  /** The library's internal tables that are known to exist. */
  readonly #tables = new Set<string>();

  /** @param onChange Called when a commit changes a file that had no unsent changes before. */
  constructor(
    dialect: Dialect,
    readonly bytesMax: number,
    onChange: () => void,
  ) {
    this.#dialect = dialect;
    this.#onChange = onChange;
  }

  /** Runs one of the application's queries. */
  exec<Row>(sql: string, bindings: SqlBinding[] = []): SqlCursor<Row> {
    try {
      return this.#run(
        String(sql),
        bindings.map((value) => bindable(value, this.#dialect)),
        this.#dialect === "object",
      );
    } catch (error) {
      throw this.#dialect === "agent" ? new SqlError(sql, error) : error;
    }
  }

  /** Runs one of the library's internal queries. */
  run<Row>(sql: string, ...bindings: Bindable[]): SqlCursor<Row> {
    return this.#run(sql, bindings, false);
  }

  #run<Row>(sql: string, bindings: Bindable[], isRestricted: boolean): SqlCursor<Row> {
    // Refuse to use a database that is over the size limit. If Muster received a write to such a database, it would
    // close the connection that all instances on this host share.
    if (this.file.bytes > this.bytesMax) {
      throw new Error(
        "The database is larger than limits.hosted_database_bytes_max. Ask the operator to increase that " +
          "server setting",
      );
    }

    this.#handle ??= this.#open();
    const handle = this.#handle;

    // After some errors, such as a full database, SQLite has rolled back by itself.
    if (this.#depth > 0 && !isInTransaction(handle)) {
      throw new Error("The transaction was rolled back because of an earlier error");
    }

    const wasChanged = this.file.isChanged;
    const wasEmpty = this.file.bytes === 0;
    if (this.#bindsIntegers) {
      bindings = bindings.map((value) => (Number.isSafeInteger(value) ? BigInt(value as number) : value));
    }

    try {
      const work = () => query(handle.pointer!, sql, bindings, this.#dialect === "agent");
      const result = isRestricted ? restricted(work) : work();

      // A query must not leave a transaction open. Other handlers would write into that transaction, and would report
      // uncommitted changes to their clients as saved.
      if (this.#depth === 0 && sql !== BEGIN && isInTransaction(handle)) {
        throw new Error(
          "a transaction cannot stay open after a SQL query returns. Instead of BEGIN or SAVEPOINT, use " +
            "ctx.storage.transactionSync()",
        );
      }

      return new SqlCursor(result);
    } catch (error) {
      exitIfTrapped(error);
      if (this.#depth === 0 && isInTransaction(handle)) handle.exec("ROLLBACK");
      throw error;
    } finally {
      if (wasEmpty && this.file.bytes > 0) handle.exec(`PRAGMA application_id = ${APPLICATION_ID}`);
      if (!wasChanged && this.file.isChanged) this.#onChange();
    }
  }

  #open(): Handle {
    const handle = openDatabase(this.file, this.bytesMax);
    this.#bindsIntegers =
      this.#dialect === "agent" &&
      this.file.bytes > 0 &&
      handle.selectValue("PRAGMA application_id") !== APPLICATION_ID;
    return handle;
  }

  /**
   * Whether an internal table exists. Code that only reads checks this instead of creating the table, so that an
   * instance that never writes has nothing to store.
   */
  hasTable(name: string): boolean {
    if (this.file.bytes === 0 && this.#depth === 0) return false;
    if (!this.#tables.has(name) && !this.run("SELECT 1 FROM sqlite_schema WHERE name = ?", name).next().done) {
      this.#tables.add(name);
    }
    return this.#tables.has(name);
  }

  createTable(name: string, definition: string): void {
    if (!this.hasTable(name)) this.run(`CREATE TABLE ${name} ${definition}`);
  }

  get isInTransaction(): boolean {
    return this.#depth > 0;
  }

  afterTransaction(work: () => void): void {
    this.#afterTransaction.push(work);
  }

  /** Starts a transaction, which may be nested. It must end with `rollBack` or a successful `commit`. */
  begin(): void {
    this.run(BEGIN);
    this.#depth += 1;
  }

  commit(): void {
    this.run("RELEASE _cf_work");
    this.#setDepth(this.#depth - 1);
  }

  rollBack(): void {
    if (this.#depth === 0) return;
    if (this.#handle && isInTransaction(this.#handle)) {
      this.run(this.#depth === 1 ? "ROLLBACK" : "ROLLBACK TO _cf_work; RELEASE _cf_work");
    }
    this.#tables.clear();
    this.#setDepth(this.#depth - 1);
  }

  #setDepth(depth: number): void {
    this.#depth = depth;
    if (depth === 0) for (const work of this.#afterTransaction.splice(0)) work();
  }

  transaction<T>(work: () => T): T {
    this.begin();
    try {
      const result = work();
      if (result instanceof Promise && this.#dialect === "agent") {
        throw new TypeError("The callback passed to transactionSync must be synchronous");
      }
      this.commit();
      return result;
    } catch (error) {
      this.rollBack();
      throw error;
    }
  }

  /** Deletes all tables and frees their space. */
  clear(): void {
    if (this.isInTransaction) throw new Error("Cannot call deleteAll() within a transaction");
    this.close();
    this.file.truncate(0);
    this.#onChange();
  }

  /** Closes the database and rolls back uncommitted changes. The next query reopens it. */
  close(): void {
    this.#handle?.close();
    this.#handle = undefined;
    this.#tables.clear();
    this.#setDepth(0);
  }
}
