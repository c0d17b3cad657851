// SQLite's WebAssembly build with a file system of PageFiles, so that a write costs its own pages and no scan of the database.

import { randomFillSync } from "node:crypto";
import type { Database, Sqlite3Static } from "@sqlite.org/sqlite-wasm";
import { PAGE_BYTES, type PageFile, PAGES_MAX } from "./page-file.js";

const VFS = "muster";
/** The start of 1970 in milliseconds of the Julian day count, which is SQLite's clock. */
const UNIX_EPOCH_MS = 210_866_760_000_000n;

/** With the journal in memory and no spilling, the file is written only by a commit: it never holds half a transaction. */
const SETTINGS = { page_size: PAGE_BYTES, max_page_count: PAGES_MAX, journal_mode: "MEMORY", cache_spill: "OFF", temp_store: "MEMORY" };
/** The file is in memory anyway, and all instances share one WebAssembly heap. */
const CACHE_PAGES = 32;

let sqlite: Sqlite3Static;
let loading: Promise<void> | undefined;
/** The only file that can be opened, so that no query reaches another instance's. */
let opening: PageFile | undefined;

/** Once in a process, before any instance starts: loading is asynchronous and `sql` is not. */
export function loadEngine(): Promise<void> {
  return (loading ??= import("@sqlite.org/sqlite-wasm").then(async ({ default: initialize }) => {
    sqlite = await initialize();
    // It would print each failed query, which is thrown anyway.
    Object.assign(sqlite.config, { warn: () => undefined });
    installFileSystem();
  }));
}

export function openDatabase(file: PageFile): Database {
  opening = file;
  const database = new sqlite.oo1.DB("agent", "c", VFS);
  try {
    for (const [name, value] of Object.entries({ ...SETTINGS, cache_size: CACHE_PAGES, foreign_keys: "ON" })) database.exec(`PRAGMA ${name} = ${value}`);
    sqlite.capi.sqlite3_set_authorizer(database, authorize, 0);
    return database;
  } catch (error) {
    database.close();
    throw error;
  }
}

export function isInTransaction(database: Database): boolean {
  // The package exports this function, but does not declare it.
  return (sqlite.capi as unknown as { sqlite3_get_autocommit: (database: Database) => number }).sqlite3_get_autocommit(database) === 0;
}

function authorize(_context: number, action: number, name: string | 0, value: string | 0): number {
  const { SQLITE_PRAGMA, SQLITE_ATTACH, SQLITE_DENY, SQLITE_OK } = sqlite.capi;
  if (action === SQLITE_PRAGMA && value && Object.hasOwn(SETTINGS, String(name).toLowerCase())) return SQLITE_DENY;
  // An attached database would not be stored. VACUUM attaches one without a name.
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
  // An open file is nothing but the pointer to its methods.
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
        xSectorSize: () => PAGE_BYTES,
        xDeviceCharacteristics: () => 0,
      },
    },
    vfs: {
      struct: vfs,
      name: VFS,
      methods: {
        xOpen(_vfs, _name, file, flags, resultFlags) {
          if (!opening) return capi.SQLITE_CANTOPEN;
          files.set(file, opening);
          opening = undefined;
          if (resultFlags) output(resultFlags, flags);
          return output(file, io.pointer);
        },
        xFullPathname(_vfs, name, length, result) {
          wasm.cstrncpy(result, name, length);
          return capi.SQLITE_OK;
        },
        xAccess: (_vfs, _name, _flags, result) => output(result, 0),
        xDelete: () => capi.SQLITE_OK,
        xRandomness: (_vfs, length, result) => randomFillSync(memory(result, length)).length,
        xCurrentTimeInt64: (_vfs, result) => output(result, UNIX_EPOCH_MS + BigInt(Date.now())),
      },
    },
  });
}
