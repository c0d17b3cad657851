// The rows of a query.

import type { QueryResult } from "./statement.js";

/** The value of a column. */
export type SqlValue = string | number | bigint | ArrayBuffer | null;
/** The value of a query's parameter. */
export type SqlBinding = SqlValue | boolean | ArrayBufferView | undefined;
/** A result row, keyed by column name. */
export type SqlRow = Record<string, SqlValue>;

/** An iterator over the result rows of a query. */
export class SqlCursor<Row = SqlRow> implements IterableIterator<Row> {
  readonly columnNames: string[];
  /**
   * The estimated number of rows read. The estimate is based on the rows that the query returned and the rows that
   * SQLite visited in full table scans.
   */
  readonly rowsRead: number;
  /** The number of rows written, excluding index entries. */
  readonly rowsWritten: number;
  readonly #rows: IterableIterator<SqlValue[]>;

  /** @hidden */
  constructor({ columnNames, rows, rowsRead, rowsWritten }: QueryResult) {
    this.columnNames = columnNames;
    this.rowsRead = rowsRead;
    this.rowsWritten = rowsWritten;
    this.#rows = rows.values();
  }

  /** Returns the next row. */
  next(): IteratorResult<Row, undefined> {
    const row = this.#rows.next();
    if (row.done) return { done: true, value: undefined };
    return {
      done: false,
      value: Object.fromEntries(this.columnNames.map((name, column) => [name, row.value[column]])) as Row,
    };
  }

  [Symbol.iterator](): this {
    return this;
  }

  /** Always "SqlCursor". This value stops the library from serializing a cursor as if it were a plain object. */
  get [Symbol.toStringTag](): string {
    return "SqlCursor";
  }

  /** Returns the remaining rows. */
  toArray(): Row[] {
    return [...this];
  }

  /** Returns the only row of the result. Throws an error if the result does not have exactly one row. */
  one(): Row {
    const rows = this.toArray();
    if (rows.length !== 1) {
      throw new Error(
        `Expected exactly one result from SQL query, but got ${rows.length === 0 ? "no" : "multiple"} results.`,
      );
    }
    return rows[0]!;
  }

  /** Returns the remaining rows as arrays of column values. */
  raw(): IterableIterator<SqlValue[]> & { toArray(): SqlValue[][] } {
    return Object.assign(this.#rows, { toArray: () => [...this.#rows] });
  }
}
