// The rows of a query.

export type SqlValue = string | number | bigint | ArrayBuffer | null;
export type SqlBinding = SqlValue | boolean | Uint8Array | undefined;
export type SqlRow = Record<string, SqlValue>;

export class SqlCursor<Row = SqlRow> implements IterableIterator<Row> {
  readonly #rows: IterableIterator<SqlValue[]>;

  constructor(
    readonly columnNames: string[],
    rows: SqlValue[][],
    readonly rowsWritten: number,
  ) {
    this.#rows = rows.values();
  }

  next(): IteratorResult<Row, undefined> {
    const row = this.#rows.next();
    if (row.done) return { done: true, value: undefined };
    return { done: false, value: Object.fromEntries(this.columnNames.map((name, column) => [name, row.value[column]])) as Row };
  }

  [Symbol.iterator](): this {
    return this;
  }

  toArray(): Row[] {
    return [...this];
  }

  /** Throws unless there is exactly one row. */
  one(): Row {
    const rows = this.toArray();
    if (rows.length !== 1) throw new Error(`Expected one row, but the query has ${rows.length}`);
    return rows[0]!;
  }

  /** The remaining rows as arrays. */
  raw(): IterableIterator<SqlValue[]> & { toArray(): SqlValue[][] } {
    return Object.assign(this.#rows, { toArray: () => [...this.#rows] });
  }
}
