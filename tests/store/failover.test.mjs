// A failover and a recovery from a backup both put PostgreSQL on a new WAL timeline. Only a recovery resets open tasks.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { appendFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { forget, runFolder } from "../chaos/folders.mjs";
import { Loopback } from "../chaos/network.mjs";
import { Postgres } from "../chaos/services.mjs";
import { failover } from "../chaos/standby.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Server, until } from "../harness/server.mjs";

const run = promisify(execFile);

const RESTORED = /the store was restored from a backup/;
const POSSIBLE_LOSS = /cannot tell whether writes were lost.*muster store mark-restored/;

/** Starts PostgreSQL and a node, on which a worker claims a task. The node's role is not a superuser. */
async function startWithClaimedTask(t) {
  const folder = runFolder("failover");
  const network = new Loopback();
  const postgres = await Postgres.start({ host: await network.host("postgres"), network, folder });
  t.after(() => postgres.close().then(() => forget(folder)));
  await postgres.query("ALTER SYSTEM SET fsync = off");
  // Standbys commonly have this setting too. The archive can be empty, because a base backup has all the WAL it needs.
  await postgres.query("ALTER SYSTEM SET restore_command = 'false'");
  await postgres.query("CREATE ROLE app LOGIN PASSWORD 'pw'");
  await postgres.query("CREATE DATABASE app OWNER app");

  const url = `postgres://app:pw@${postgres.address}:${postgres.port}/app`;
  const server = await Server.start({ env: { MUSTER_STORE_URL: url } });
  t.after(() => server.end());

  const fleet = await Fleet.make(server, []);
  const worker = await fleet.agent();
  const task = await fleet.give();
  const { attempt } = await fleet.ok(worker, `POST /${task.id}/claim`, { lease_ms: 600_000 });
  const renewClaim = () => fleet.ask(worker, `POST /${task.id}/renew`, { attempt });
  return { postgres, network, server, renewClaim };
}

/** Replaces the running server with one that starts from a base backup, with this signal file and these settings. */
async function startFromBackup(postgres, signalFile, settings) {
  const backup = path.join(postgres.place, "backup");
  const program = path.join(path.dirname(postgres.server), "pg_basebackup");
  await run(program, ["--pgdata", backup, "--checkpoint=fast", "--no-sync", "--dbname", postgres.url]);
  await postgres.kill();

  await appendFile(path.join(backup, "postgresql.auto.conf"), `${settings.join("\n")}\n`);
  await writeFile(path.join(backup, signalFile), "");
  if (postgres.user) await run("chown", ["-R", postgres.user, backup]);
  postgres.data = backup;
  await postgres.launch();
}

async function recoverFromBackup(postgres, settings = []) {
  await startFromBackup(postgres, "recovery.signal", settings);
  await until("the recovery has ended", async () => {
    const [[isRecovering]] = await postgres.query("SELECT pg_is_in_recovery()");
    return isRecovering === "f";
  });
}

async function restart(postgres) {
  await postgres.child.end("SIGINT");
  await postgres.launch();
}

test("a claim survives a failover to a standby that restarts after its promotion", async (t) => {
  const { postgres, network, server, renewClaim } = await startWithClaimedTask(t);
  await server.kill();
  await failover(postgres, network);
  await postgres.launch();
  await server.startAgain();

  assert.equal((await renewClaim()).status, 200);
  assert.doesNotMatch(server.logs, RESTORED);
});

test("a claim survives a failover to a standby that started after its primary had stopped", async (t) => {
  const { postgres, network, server, renewClaim } = await startWithClaimedTask(t);
  await server.kill();
  const stoppedPrimary = `host=${postgres.address} port=${await network.port()}`;
  await startFromBackup(postgres, "standby.signal", [`primary_conninfo = '${stoppedPrimary}'`]);
  await until("the standby has tried to follow", async () => {
    const [[hasTried]] = await postgres.query("SELECT pg_last_wal_receive_lsn() IS NOT NULL");
    return hasTried === "t";
  });
  await postgres.query("SELECT pg_promote()");
  await server.startAgain();

  assert.equal((await renewClaim()).status, 200);
  assert.doesNotMatch(server.logs, RESTORED);
});

test("a recovery to the end of the archive revokes claims", async (t) => {
  const { postgres, server, renewClaim } = await startWithClaimedTask(t);
  await server.kill();
  await recoverFromBackup(postgres);
  await server.startAgain();

  assert.equal((await renewClaim()).error?.code, "CLAIM_LOST");
  assert.match(server.logs, RESTORED);
});

test("a recovery to a target revokes claims, even after a restart of PostgreSQL", async (t) => {
  const { postgres, server, renewClaim } = await startWithClaimedTask(t);
  await server.kill();
  await recoverFromBackup(postgres, ["recovery_target = 'immediate'", "recovery_target_action = 'promote'"]);
  await restart(postgres);
  await server.startAgain();

  assert.equal((await renewClaim()).error?.code, "CLAIM_LOST");
  assert.match(server.logs, RESTORED);
});

test("the node warns of a possible loss if a restart has removed all evidence of a recovery", async (t) => {
  const { postgres, server, renewClaim } = await startWithClaimedTask(t);
  await server.kill();
  await recoverFromBackup(postgres);
  await restart(postgres);
  await server.startAgain();

  assert.equal((await renewClaim()).status, 200);
  assert.match(server.logs, POSSIBLE_LOSS);
});
