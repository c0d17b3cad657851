// Failovers of PostgreSQL: a streaming standby follows the primary, and then takes its place.
//
// If the server has a `sparePort`, the nodes know both ports, and the promoted standby keeps running on the other one. Otherwise
// the standby is stopped after its promotion, and the caller launches the server again at the old address.

import { execFile } from "node:child_process";
import { rmSync, writeFileSync } from "node:fs";
import path from "node:path";
import { promisify } from "node:util";
import { sleep, until } from "../harness/server.mjs";
import { Child, environment, find } from "./child.mjs";

const run = promisify(execFile);

/** How long the standby confirms what is committed before it has to take over, ms. */
const FOLLOWS_MS = 2_000;
/** The port a standby has until then. */
export const STANDBY_PORT = 5433;
const PATIENCE_MS = 60_000;

/** A copy of the running server, in a folder beside its own, that follows it. */
async function follow(postgres, network) {
  const program = find("pg_basebackup", [path.dirname(postgres.server)]);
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

  const standby = { data, port: postgres.sparePort ?? (await network.port(STANDBY_PORT)) };
  launch(postgres, standby);
  return standby;
}

function launch(postgres, standby) {
  standby.child = new Child({
    name: "standby",
    command: postgres.server,
    user: postgres.user,
    cwd: postgres.place,
    log: postgres.log,
    wrap: postgres.host.wrap,
    deathSignal: "QUIT",
    args: ["-D", standby.data, ...postgres.settings({ port: standby.port })],
  });
}

function untilStandby(postgres, what, condition) {
  const holds = async () => (await postgres.query(`SELECT 1 FROM pg_stat_replication WHERE ${condition}`)).length === 1;
  return until(`the standby ${what}`, holds, PATIENCE_MS);
}

/** Waits until the standby has all that is committed now. */
async function catchUp(postgres) {
  const [[position]] = await postgres.query("SELECT pg_current_wal_flush_lsn()");
  await untilStandby(postgres, "catches up", `flush_lsn >= '${position}'`);
}

async function promote(postgres, standby) {
  const control = find("pg_ctl", [path.dirname(postgres.server)]);
  const user = postgres.user
    ? [find("setpriv"), `--reuid=${postgres.user}`, `--regid=${postgres.user}`, "--clear-groups"]
    : [];
  const words = [...user, control, "promote", "--wait", "--silent", "--pgdata", standby.data];
  await run(words[0], words.slice(1), { env: environment(), timeout: PATIENCE_MS, cwd: postgres.place });

  rmSync(postgres.data, { recursive: true, force: true });
  postgres.data = standby.data;
  if (postgres.sparePort) {
    postgres.sparePort = postgres.port;
    postgres.port = standby.port;
    postgres.child = standby.child;
  } else {
    // An address cannot be given to a process that runs.
    await standby.child.end("SIGINT");
  }
}

/** Starts a standby, lets `endPrimary` end the primary in its own way, and promotes the standby. */
async function replacePrimary(postgres, network, endPrimary) {
  const standby = await follow(postgres, network);
  try {
    await endPrimary(standby);
    await promote(postgres, standby);
  } catch (error) {
    await standby.child.end("SIGQUIT");
    throw error;
  }
}

/** The primary crashes under load, and a standby that has confirmed every commit takes over. */
export function failover(postgres, network) {
  return replacePrimary(postgres, network, async () => {
    await postgres.query("ALTER SYSTEM SET synchronous_standby_names = '*'");
    await postgres.query("SELECT pg_reload_conf()");
    await untilStandby(postgres, "confirms commits", "sync_state = 'sync'");
    await sleep(FOLLOWS_MS);
    await postgres.kill();
  });
}

/** A routine update of PostgreSQL: the asynchronous standby is restarted, and then the primary hands over. Nothing is lost. */
export function switchover(postgres, network) {
  return replacePrimary(postgres, network, async (standby) => {
    await catchUp(postgres);
    await standby.child.end("SIGINT");
    const [[stoppedAt]] = await postgres.query("SELECT clock_timestamp()");
    launch(postgres, standby);
    await untilStandby(postgres, "streams again", `state = 'streaming' AND backend_start > '${stoppedAt}'`);
    // In a fast shutdown, the primary sends all of its log to the standby before it exits.
    if (!(await postgres.child.end("SIGINT", PATIENCE_MS))) throw new Error("the primary did not shut down");
  });
}

/**
 * An asynchronous standby receives nothing during `lag`, which is a time in ms or an async function. The standby takes over when
 * the primary crashes, and `crashToo` ends whatever else fails at that moment.
 * Returns `{ from, to }`: every lost commit was made between these times.
 */
export async function lossyFailover(postgres, network, lag, crashToo = () => {}) {
  const loss = {};
  await replacePrimary(postgres, network, async () => {
    await untilStandby(postgres, "streams", "state = 'streaming'");
    loss.from = Date.now();
    await catchUp(postgres);

    // Without a rule for replication, the standby cannot connect again. The standby's own copy of the file keeps the rule.
    writeFileSync(path.join(postgres.data, "pg_hba.conf"), "host all all all scram-sha-256\n");
    await postgres.query("SELECT pg_reload_conf()");
    const disconnect = () => postgres.query("SELECT pg_terminate_backend(pid) FROM pg_stat_replication");
    await until("the standby is cut off", async () => (await disconnect()).length === 0, PATIENCE_MS);

    await (typeof lag === "function" ? lag() : sleep(lag));
    await Promise.all([postgres.kill(), crashToo()]);
    loss.to = Date.now();
  });
  return loss;
}
