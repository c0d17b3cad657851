// Runs SQLite's WebAssembly build on a virtual file system in which each database is a `PageFile`. A `PageFile` tracks
// its changed pages, so the host can send a write to Muster without scanning the database.

import { randomFillSync } from "node:crypto";
import type { Database, Sqlite3Static } from "@sqlite.org/sqlite-wasm";
import { PAGE_BYTES, type PageFile } from "./page-file.js";

const VFS = "muster";
/** The Unix epoch on SQLite's clock, which counts milliseconds from the start of the Julian day calendar. */
const UNIX_EPOCH_MS = 210_866_760_000_000n;

/**
 * With the journal in memory and cache spilling off, SQLite writes to the file only when it commits. The file therefore
 * never contains half a transaction.
 */
const SETTINGS = { page_size: PAGE_BYTES, journal_mode: "MEMORY", cache_spill: "OFF", temp_store: "MEMORY" };
/** The page cache is small, because the file is in memory anyway and all instances share one WebAssembly heap. */
const CACHE_PAGES = 32;

/** Queries may not change these pragmas. The list includes the heap limits, because all instances share one heap. */
const FIXED_PRAGMAS = [
  ...Object.keys(SETTINGS),
  "max_page_count",
  "hard_heap_limit",
  "soft_heap_limit",
  "writable_schema",
];
/**
 * Lower limits for SQL features that SQLite evaluates recursively. The default limits could overflow WebAssembly's
 * small stack.
 */
const LIMITS = {
  SQLITE_LIMIT_LIKE_PATTERN_LENGTH: 1_000,
  SQLITE_LIMIT_EXPR_DEPTH: 500,
  SQLITE_LIMIT_COMPOUND_SELECT: 500,
  SQLITE_LIMIT_TRIGGER_DEPTH: 100,
};
/** The exit code after a crash inside WebAssembly. 70 is the conventional code for an internal error (EX_SOFTWARE). */
const EXIT_TRAPPED = 70;

/** @internal */
export let sqlite: Sqlite3Static;
/** Whether the statement that is being prepared comes from a Durable Object's code. */
let isRestricted = false;
let hasDeniedTransaction = false;
let loading: Promise<void> | undefined;
/**
 * The file that `openDatabase` is opening. SQLite cannot open any other file, so no query can reach another instance's
 * database.
 */
let fileToOpen: PageFile | undefined;

/**
 * Loads SQLite once per process. Call it before any instance starts, because loading is asynchronous and queries are
 * not.
 */
export function loadEngine(): Promise<void> {
  loading ??= import("@sqlite.org/sqlite-wasm").then(async ({ default: initialize }) => {
    sqlite = await initialize();
    // Silence SQLite's warning about each failed query, because the failure is also thrown as an error.
    Object.assign(sqlite.config, { warn: () => undefined });
    installFileSystem();
  });
  return loading;
}

export function openDatabase(file: PageFile, bytesMax: number): Database {
  fileToOpen = file;
  const database = new sqlite.oo1.DB("agent", "c", VFS);
  try {
    const { capi } = sqlite;
    const settings = {
      ...SETTINGS,
      max_page_count: Math.floor(bytesMax / PAGE_BYTES),
      cache_size: CACHE_PAGES,
      foreign_keys: "ON",
      // A deleted row that stays in its page keeps the files that it names. `ON` would also rewrite every freed page.
      secure_delete: "FAST",
    };

    for (const [name, value] of Object.entries(settings)) database.exec(`PRAGMA ${name} = ${value}`);

    for (const [name, value] of Object.entries(LIMITS)) {
      capi.sqlite3_limit(database, capi[name as keyof typeof LIMITS], value);
    }

    capi.sqlite3_limit(database, capi.SQLITE_LIMIT_LENGTH, Math.min(2 * bytesMax, 1e9));
    for (const quoted of [capi.SQLITE_DBCONFIG_DQS_DML, capi.SQLITE_DBCONFIG_DQS_DDL]) {
      capi.sqlite3_db_config(database, quoted, 1, 0);
    }

    capi.sqlite3_set_authorizer(database, authorize, 0);
    return database;
  } catch (error) {
    database.close();
    throw error;
  }
}

export function isInTransaction(database: Database): boolean {
  // The package exports this function, but does not declare it.
  const capi = sqlite.capi as unknown as { sqlite3_get_autocommit: (database: Database) => number };
  return capi.sqlite3_get_autocommit(database) === 0;
}

/**
 * Exits the process if the error is a WebAssembly trap (a crash inside SQLite). A trap leaves SQLite in an unknown
 * state, and all instances share that one engine. After the exit, the instances restart from their stored data on
 * another host.
 */
export function exitIfTrapped(error: unknown): void {
  if (!(error instanceof Error) || !(error.name === "RuntimeError" || error.message.startsWith("Maximum call stack"))) {
    return;
  }
  console.error("muster-agents: SQLite has crashed, so this host exits:", error);
  process.exit(EXIT_TRAPPED);
}

/**
 * Runs `work` with restrictions. Its queries cannot access the library's internal tables, and cannot begin
 * transactions.
 */
export function restricted<T>(work: () => T): T {
  isRestricted = true;
  hasDeniedTransaction = false;
  try {
    return work();
  } catch (error) {
    throw hasDeniedTransaction
      ? new Error("Use ctx.storage.transaction() or transactionSync() instead of BEGIN or SAVEPOINT.")
      : error;
  } finally {
    isRestricted = false;
  }
}

function isReserved(action: number, name: string | 0, value: string | 0): boolean {
  const { SQLITE_TRANSACTION, SQLITE_SAVEPOINT, SQLITE_READ, SQLITE_UPDATE, SQLITE_ANALYZE } = sqlite.capi;
  if (action === SQLITE_ANALYZE) return false;
  if (action === SQLITE_TRANSACTION || action === SQLITE_SAVEPOINT) {
    hasDeniedTransaction = true;
    return true;
  }
  const tables = action === SQLITE_READ || action === SQLITE_UPDATE ? [name] : [name, value];
  return tables.some((table) => /^_cf_/i.test(String(table)));
}

function authorize(_context: number, action: number, name: string | 0, value: string | 0): number {
  const { SQLITE_PRAGMA, SQLITE_ATTACH, SQLITE_DENY, SQLITE_OK } = sqlite.capi;
  if (isRestricted && isReserved(action, name, value)) return SQLITE_DENY;
  if (action === SQLITE_PRAGMA && value && FIXED_PRAGMAS.includes(String(name).toLowerCase())) return SQLITE_DENY;
  // Deny ATTACH, because Muster would not store the attached database. An empty name is allowed, because VACUUM
  // attaches an unnamed temporary database.
  return action === SQLITE_ATTACH && name !== "" ? SQLITE_DENY : SQLITE_OK;
}

function installFileSystem(): void {
  const { capi, wasm } = sqlite;
  const files = new Map<number, PageFile>();
  const memory = (pointer: number, length: number) => wasm.heap8u().subarray(pointer, pointer + length);

  const output = (pointer: number, value: number | bigint) => {
    const heap = new DataView(wasm.heap8u().buffer);
    if (typeof value === "bigint") heap.setBigInt64(pointer, value, true);
    else heap.setInt32(pointer, value, true);
    return capi.SQLITE_OK;
  };

  const io = Object.assign(new capi.sqlite3_io_methods(), { $iVersion: 1 });
  // SQLite's file structure needs only four bytes, for the pointer to its methods.
  const vfs = Object.assign(new capi.sqlite3_vfs(), { $iVersion: 2, $szOsFile: 4, $mxPathname: 64 });
  sqlite.vfs.installVfs({
    io: {
      struct: io,
      methods: {
        xRead: (file, target, length, offset) =>
          files.get(file)!.read(memory(target, length), Number(offset)) ? capi.SQLITE_OK : capi.SQLITE_IOERR_SHORT_READ,
        xWrite(file, source, length, offset) {
          files.get(file)!.write(memory(source, length), Number(offset));
          return capi.SQLITE_OK;
        },
        xTruncate(file, bytes) {
          files.get(file)!.truncate(Number(bytes));
          return capi.SQLITE_OK;
        },
        xClose(file) {
          files.delete(file);
          return capi.SQLITE_OK;
        },
        xFileSize: (file, result) => output(result, BigInt(files.get(file)!.bytes)),
        xCheckReservedLock: (_file, result) => output(result, 0),
        xSync: () => capi.SQLITE_OK,
        xLock: () => capi.SQLITE_OK,
        xUnlock: () => capi.SQLITE_OK,
        xFileControl: () => capi.SQLITE_NOTFOUND,
        // The cast is needed because the package's types wrongly say that this function returns a result code. The same
        // applies to `xRandomness`.
        xSectorSize: () => PAGE_BYTES as never,
        xDeviceCharacteristics: () => 0,
      },
    },
    vfs: {
      struct: vfs,
      name: VFS,
      methods: {
        xOpen(_vfs, _name, file, flags, resultFlags) {
          if (!fileToOpen) return capi.SQLITE_CANTOPEN;
          files.set(file, fileToOpen);
          fileToOpen = undefined;
          if (resultFlags) output(resultFlags, flags);
          return output(file, io.pointer);
        },
        xFullPathname(_vfs, name, length, result) {
          wasm.cstrncpy(result, name, length);
          return capi.SQLITE_OK;
        },
        xAccess: (_vfs, _name, _flags, result) => output(result, 0),
        xDelete: () => capi.SQLITE_OK,
        xRandomness: (_vfs, length, result) => randomFillSync(memory(result, length)).length as never,
        xCurrentTimeInt64: (_vfs, result) => output(result, UNIX_EPOCH_MS + BigInt(Date.now())),
      },
    },
  });
}
