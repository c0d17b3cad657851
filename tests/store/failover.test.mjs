// A failover and a recovery from a backup both put PostgreSQL on a new WAL timeline. Only a recovery resets open tasks.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { appendFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { failover, switchover } from "../chaos/standby.mjs";
import { until } from "../harness/server.mjs";
import { CERTAIN_LOSS, NO_LOSS, POSSIBLE_LOSS, RESTORED, startWithClaimedTask } from "./lib/own-postgres.mjs";

const run = promisify(execFile);
/** If no node has survived a failover, only the worker can vouch for its claim. */
const AS_WITNESS = { seen: {} };

/** Replaces the running server with one that starts from a base backup, with this signal file and these settings. */
async function startFromBackup(postgres, signalFile, settings, afterBackup = () => {}) {
  const backup = path.join(postgres.place, "backup");
  const program = path.join(path.dirname(postgres.server), "pg_basebackup");
  await run(program, ["--pgdata", backup, "--checkpoint=fast", "--no-sync", "--dbname", postgres.url]);
  await afterBackup();
  await postgres.kill();

  await appendFile(path.join(backup, "postgresql.auto.conf"), `${settings.join("\n")}\n`);
  await writeFile(path.join(backup, signalFile), "");
  if (postgres.user) await run("chown", ["-R", postgres.user, backup]);
  postgres.data = backup;
  await postgres.launch();
}

async function recoverFromBackup(postgres, settings = [], afterBackup = undefined) {
  await startFromBackup(postgres, "recovery.signal", settings, afterBackup);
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

  assert.equal((await renewClaim(AS_WITNESS)).status, 200);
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

  assert.equal((await renewClaim(AS_WITNESS)).status, 200);
  assert.doesNotMatch(server.logs, RESTORED);
});

test("a claim survives a switchover to a standby that has just restarted", async (t) => {
  const { postgres, network, server, renewClaim } = await startWithClaimedTask(t, { hasSparePort: true });
  await server.kill();
  await switchover(postgres, network);
  await server.startAgain();

  assert.equal((await renewClaim(AS_WITNESS)).status, 200);
  assert.doesNotMatch(server.logs, RESTORED);
});

test("a node that finds its commits refutes the signs of a recovery, and reports no loss", async (t) => {
  const { postgres, network, server, renewClaim } = await startWithClaimedTask(t);
  await failover(postgres, network);
  await appendFile(path.join(postgres.data, "postgresql.auto.conf"), "recovery_target_name = 'long ago'\n");
  await postgres.launch();
  await until("the node has checked the new server", () => NO_LOSS.test(server.logs));
  await server.kill();
  await server.startAgain();

  assert.equal((await renewClaim()).status, 200);
  for (const report of [RESTORED, CERTAIN_LOSS, POSSIBLE_LOSS]) assert.doesNotMatch(server.logs, report);
});

test("a node that runs through a recovery reports the loss, and its next start revokes claims", async (t) => {
  const { postgres, server, renewClaim, sendMessage } = await startWithClaimedTask(t);
  await recoverFromBackup(postgres, [], sendMessage);
  await until("the node has checked the new server", () => CERTAIN_LOSS.test(server.logs));
  await server.kill();
  await server.startAgain();

  assert.equal((await renewClaim()).error?.code, "CLAIM_LOST");
  assert.match(server.logs, RESTORED);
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

test("a claim is held as a possible loss if a restart has removed all evidence of a recovery", async (t) => {
  const { postgres, server, fleet, task, renewClaim } = await startWithClaimedTask(t);
  await server.kill();
  await recoverFromBackup(postgres);
  await restart(postgres);
  await server.startAgain();

  assert.equal((await renewClaim()).error?.code, "CLAIM_LOST");
  assert.equal((await fleet.show(task)).hold.reason, "possible_loss");
  assert.match(server.logs, POSSIBLE_LOSS);
});
