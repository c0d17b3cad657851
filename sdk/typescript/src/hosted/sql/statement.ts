// Runs SQL through SQLite's C functions. The package's own `exec` is not used, because it truncates text at U+0000 and
// binds NULL for missing parameters.

import { toBuffer } from "../encoding.js";
import type { SqlValue } from "./cursor.js";
import { sqlite } from "./engine.js";

export type Bindable = string | number | bigint | ArrayBuffer | ArrayBufferView | null;

export interface QueryResult {
  columnNames: string[];
  rows: SqlValue[][];
  rowsRead: number;
  rowsWritten: number;
}

type FunctionName =
  | `bind_${"parameter_count" | "null" | "double" | "int64" | "text" | "blob"}`
  | `column_${"count" | "name" | "type" | "double" | "blob" | "bytes"}`
  | "prepare_v2"
  | "step"
  | "finalize"
  | "stmt_status"
  | "total_changes"
  | "extended_errcode";
type Functions = Record<`sqlite3_${FunctionName}`, (...args: (number | bigint)[]) => number> & {
  sqlite3_column_int64: (statement: number, column: number) => bigint;
};

/** SQLITE_TRANSIENT, which makes SQLite copy a bound value. */
const TRANSIENT = -1;

const functions = () => sqlite.wasm.exports as Functions;
/** Returns a view of the WebAssembly heap, which is valid only until the heap grows. */
const memory = (pointer: number, length: number) => Buffer.from(sqlite.wasm.heap8u().buffer, pointer, length);

/** Copies data into the heap, followed by a zero byte, and frees it after `work`. */
function withCopy<T>(data: string | Buffer, work: (pointer: number, length: number) => T): T {
  const length = Buffer.byteLength(data);
  const pointer = sqlite.wasm.alloc(length + 1);
  try {
    const target = memory(pointer, length + 1);
    if (typeof data === "string") target.write(data);
    else data.copy(target);
    target[length] = 0;
    return work(pointer, length);
  } finally {
    sqlite.wasm.dealloc(pointer);
  }
}

function lastError(database: number): Error {
  const { capi } = sqlite;
  const code = functions().sqlite3_extended_errcode(database);
  const offset = capi.sqlite3_error_offset(database);
  const extended = code > 0xff ? ` (extended: ${capi.sqlite3_js_rc_str(code)})` : "";
  return new Error(
    `${capi.sqlite3_errmsg(database)}${offset < 0 ? "" : ` at offset ${offset}`}: ${capi.sqlite3_js_rc_str(code & 0xff)}${extended}`,
  );
}

function bind(statement: number, position: number, value: Bindable): number {
  const native = functions();
  if (value === null) return native.sqlite3_bind_null(statement, position);
  if (typeof value === "number") return native.sqlite3_bind_double(statement, position, value);
  if (typeof value === "bigint") return native.sqlite3_bind_int64(statement, position, value);
  if (typeof value === "string") {
    return withCopy(value, (pointer, length) =>
      native.sqlite3_bind_text(statement, position, pointer, length, TRANSIENT),
    );
  }

  return withCopy(toBuffer(value), (pointer, length) =>
    native.sqlite3_bind_blob(statement, position, pointer, length, TRANSIENT),
  );
}

function readColumn(statement: number, column: number, hasBigInts: boolean): SqlValue {
  const native = functions();
  const { SQLITE_NULL, SQLITE_INTEGER, SQLITE_TEXT, SQLITE_BLOB } = sqlite.capi;
  const type = native.sqlite3_column_type(statement, column);
  if (type === SQLITE_NULL) return null;
  if (type === SQLITE_TEXT || type === SQLITE_BLOB) {
    const bytes = memory(native.sqlite3_column_blob(statement, column), native.sqlite3_column_bytes(statement, column));
    return type === SQLITE_TEXT ? bytes.toString() : new Uint8Array(bytes).buffer;
  }

  const number = native.sqlite3_column_double(statement, column);
  return hasBigInts && type === SQLITE_INTEGER && !Number.isSafeInteger(number)
    ? native.sqlite3_column_int64(statement, column)
    : number;
}

function run(database: number, statement: number, bindings: Bindable[], hasBigInts: boolean): QueryResult {
  const native = functions();
  const { capi, wasm } = sqlite;
  if (bindings.some((value, index) => bind(statement, index + 1, value) !== capi.SQLITE_OK)) throw lastError(database);

  const columns = Array.from({ length: native.sqlite3_column_count(statement) }, (_, column) => column);
  const changesBefore = native.sqlite3_total_changes(database);
  const rows: SqlValue[][] = [];

  for (;;) {
    const code = native.sqlite3_step(statement);
    if (code === capi.SQLITE_DONE) break;
    if (code !== capi.SQLITE_ROW) throw lastError(database);
    rows.push(columns.map((column) => readColumn(statement, column, hasBigInts)));
  }

  // SQLite counts how often a table scan moves to the next row. A scan of 10 rows therefore has 9 steps.
  const scanSteps = native.sqlite3_stmt_status(statement, capi.SQLITE_STMTSTATUS_FULLSCAN_STEP, 0);
  return {
    columnNames: columns.map((column) => wasm.cstrToJs(native.sqlite3_column_name(statement, column)) ?? ""),
    rows,
    rowsRead: Math.max(rows.length, scanSteps && scanSteps + 1),
    rowsWritten: native.sqlite3_total_changes(database) - changesBefore,
  };
}

/** Prepares the next statement, and returns pointers to it (0 if there is none) and to the rest of the SQL text. */
function prepare(database: number, text: number): { statement: number; rest: number } {
  return withCopy(Buffer.alloc(8), (results) => {
    if (functions().sqlite3_prepare_v2(database, text, -1, results, results + 4) !== sqlite.capi.SQLITE_OK) {
      throw lastError(database);
    }
    const written = memory(results, 8);
    return { statement: written.readUInt32LE(0), rest: written.readUInt32LE(4) };
  });
}

/** Runs all statements in the text. The bindings apply to the last statement, whose result is returned. */
export function query(database: number, sql: string, bindings: Bindable[], hasBigInts: boolean): QueryResult {
  return withCopy(sql, (start, length) => {
    for (let text = start; ;) {
      const { statement, rest } = prepare(database, text);
      if (statement === 0) return { columnNames: [], rows: [], rowsRead: 0, rowsWritten: 0 };
      try {
        const isLast = hasNoStatement(memory(rest, start + length - rest));
        const parameterCount = functions().sqlite3_bind_parameter_count(statement);
        if (!isLast && parameterCount > 0) {
          throw new Error("If a query has several SQL statements, only the last statement can have parameters.");
        }
        if (isLast && parameterCount !== bindings.length) {
          throw new Error("Wrong number of parameter bindings for SQL query.");
        }
        const result = run(database, statement, isLast ? bindings : [], hasBigInts);
        if (isLast) return result;
      } finally {
        functions().sqlite3_finalize(statement);
      }

      text = rest;
    }
  });
}

function hasNoStatement(sql: Buffer): boolean {
  for (let offset = 0; offset < sql.length; offset += 1) {
    const next = sql.toString("latin1", offset, offset + 2);
    const commentEnd = { "--": "\n", "/*": "*/" }[next];
    if (commentEnd) {
      const found = sql.indexOf(commentEnd, offset + 2);
      offset = found < 0 ? sql.length : found + commentEnd.length - 1;
    } else if (!/^[\s;]/.test(next)) {
      return false;
    }
  }

  return true;
}
