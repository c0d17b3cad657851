// Locks that somebody holds in psql.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";

/** Locks rows such as `tasks WHERE id = …` in an open transaction. Returns a function that releases them. */
export async function lockRows({ psql, url }, rows) {
  const session = spawn(psql, ["-qAt", "--set=ON_ERROR_STOP=1", url], { stdio: ["pipe", "pipe", "inherit"] });
  session.stdin.write(`BEGIN; SELECT count(*) FROM (SELECT FROM ${rows} FOR UPDATE) AS locked;\n`);
  const [count] = await Promise.race([once(session.stdout, "data"), once(session.stdout, "end")]);
  assert.ok(Number(count) > 0, "a row is locked");
  return () => void session.kill();
}
