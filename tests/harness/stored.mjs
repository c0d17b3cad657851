// What a node's store holds, read without the node.

import { execFile } from "node:child_process";
import { readFile, stat } from "node:fs/promises";
import path from "node:path";
import { promisify } from "node:util";
import { muster, scratch } from "./cli.mjs";
import { storedCopies } from "./packed.mjs";

const run = async (command, args) =>
  (await promisify(execFile)(command, args, { maxBuffer: 1 << 28, encoding: "latin1" })).stdout;

let interpreter;

/** `python3` may be the shim of a version manager, which costs several times what these scripts do. */
async function runPython(script, ...args) {
  interpreter ??= promisify(execFile)("python3", ["-c", "import sys; print(sys.executable)"]);
  return run((await interpreter).stdout.trim(), ["-S", "-c", script, ...args]);
}

/** A value that spans pages is in pieces in the file. */
const PRINT_VALUES = `
import sqlite3, sys, zlib
database = sqlite3.connect(sys.argv[1])
database.text_factory = bytes
for (data,) in database.execute("SELECT data FROM stream_segments"): sys.stdout.buffer.write(zlib.decompress(data))
for (table,) in database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall():
    for row in database.execute("SELECT * FROM " + table.decode()):
        sys.stdout.buffer.write(b" ".join([table] + [value for value in row if isinstance(value, bytes)]) + b"\\n")`;

const PRINT_ROWS = `
import sqlite3, sys
with sqlite3.connect(sys.argv[1], timeout=30) as database:
    database.create_function("unhex", 1, bytes.fromhex)  # SQLite has its own only since 3.41.
    database.execute("PRAGMA cache_size = -500000")
    for row in database.execute(sys.argv[2]): print(*row, sep="|")`;

export const urlOf = (server) => server.launch.env.MUSTER_STORE_URL;
const fileOf = (server) => path.join(server.dataDir, "muster.db");

export async function pgDump(url) {
  return (await run("pg_dump", ["--data-only", url])).replace(/\\\\x([0-9a-f]+)/g, (_, hex) =>
    Buffer.from(hex, "hex").toString("latin1"),
  );
}

/** The text of a `pg_dump` or of a backup, both as it is and decoded. */
export async function dump(server) {
  const rows = async (sql) =>
    (await query(server, sql))
      .split("\n")
      .filter(Boolean)
      .map((line) => line.split("|"));
  if (urlOf(server)) return (await pgDump(urlOf(server))) + JSON.stringify(await storedCopies(rows));
  const folder = await scratch();
  try {
    const { code, stderr } = await muster(["backup", folder.file("backup"), "--data-dir", server.dataDir]);
    if (code !== 0) throw new Error(stderr);
    return (await runPython(PRINT_VALUES, folder.file("backup"))) + (await readFile(folder.file("backup"), "latin1"));
  } finally {
    await folder.remove();
  }
}

export async function query(server, sql) {
  const rows = urlOf(server)
    ? run("psql", ["--no-psqlrc", "-Atc", sql, urlOf(server)])
    : runPython(PRINT_ROWS, fileOf(server), sql);
  return (await rows).trim();
}

export async function storeBytes(server) {
  return urlOf(server)
    ? Number(await query(server, "SELECT pg_database_size(current_database())"))
    : (await stat(fileOf(server))).size;
}

/** A record's id as a literal of the store's SQL. */
export const idIn = (server, { id }) => (urlOf(server) ? `'${id}'` : `x'${id.replaceAll("-", "")}'`);

/** SQL for an id that was made at the time `ms`, and ends in `number`. Both are SQL too. */
export const idAt = (server, ms, number) =>
  urlOf(server)
    ? `(lpad(to_hex(${ms}), 12, '0') || lpad(to_hex(${number}), 20, '0'))::uuid`
    : `unhex(printf('%012x%020x', ${ms}, ${number}))`;

/** SQL that defines the table `numbers`, whose column `n` counts from 0. */
export const numbersBelow = (count) =>
  `WITH RECURSIVE numbers (n) AS (SELECT CAST(0 AS bigint) UNION ALL SELECT n + 1 FROM numbers WHERE n + 1 < ${count})`;

/** Takes the last byte from a column of the rows that meet the condition. */
export const cut = (server, table, column, condition) =>
  query(server, `UPDATE ${table} SET ${column} = substr(${column}, 1, length(${column}) - 1) WHERE ${condition}`);
