// A failover of PostgreSQL: a standby follows the primary, confirms every commit, and takes its place and its address.

import { execFile } from "node:child_process";
import { rmSync } from "node:fs";
import path from "node:path";
import { promisify } from "node:util";
import { sleep, until } from "../harness/server.mjs";
import { Child, environment, find } from "./child.mjs";

const run = promisify(execFile);

/** How long the standby confirms what is committed before it has to take over, ms. */
const FOLLOWS_MS = 2_000;
/** The port a standby has until then. */
const STANDBY_PORT = 5433;

/** A copy of the running server, in a folder beside its own, that follows it. */
async function follow(postgres, network) {
  const [program, server] = [find("pg_basebackup", [path.dirname(postgres.server)]), postgres.server];
  if (!program) throw new Error("pg_basebackup is not installed");
  const data = path.join(postgres.place, `data-${Date.now()}`);
  const source = `host=${postgres.address} port=${postgres.port} user=muster password=${postgres.password}`;
  const copy = new Child({
    name: "pg_basebackup",
    command: program,
    user: postgres.user,
    cwd: postgres.place,
    log: postgres.log,
    wrap: postgres.host.wrap,
    args: ["--pgdata", data, "--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--dbname", source],
  });
  const { code } = await copy.exited;
  if (code !== 0) throw new Error(`pg_basebackup failed; see ${postgres.log}`);
  const port = await network.port(STANDBY_PORT);
  const child = new Child({
    name: "standby",
    command: server,
    user: postgres.user,
    cwd: postgres.place,
    log: postgres.log,
    wrap: postgres.host.wrap,
    deathSignal: "QUIT",
    args: ["-D", data, ...postgres.settings({ port })],
  });
  return { data, child };
}

/**
 * Has another server take the place of this one, under whatever load there is: the old one ends without a farewell once every
 * commit is confirmed by the new one, which is promoted and then found at the old one's address.
 */
export async function failover(postgres, network) {
  const standby = await follow(postgres, network);
  try {
    await postgres.query("ALTER SYSTEM SET synchronous_standby_names = '*'");
    await postgres.query("SELECT pg_reload_conf()");
    await until(
      "the standby confirms commits",
      async () => (await postgres.query("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'")).length === 1,
      60_000,
    );
    await sleep(FOLLOWS_MS);
  } catch (error) {
    await standby.child.end("SIGQUIT");
    throw error;
  }
  await postgres.kill();
  const control = find("pg_ctl", [path.dirname(postgres.server)]);
  const user = postgres.user
    ? [find("setpriv"), `--reuid=${postgres.user}`, `--regid=${postgres.user}`, "--clear-groups"]
    : [];
  const words = [...user, control, "promote", "--wait", "--silent", "--pgdata", standby.data];
  await run(words[0], words.slice(1), { env: environment(), timeout: 60_000, cwd: postgres.place });
  // An address cannot be given to a process that runs.
  await standby.child.end("SIGINT");
  rmSync(postgres.data, { recursive: true, force: true });
  postgres.data = standby.data;
}
