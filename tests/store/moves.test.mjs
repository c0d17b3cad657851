// A stopped database is upgraded or moved with all its data. Its tasks continue, and it accepts new writes.

import assert from "node:assert/strict";
import { copyFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { Child } from "../chaos/child.mjs";
import { switchover } from "../chaos/standby.mjs";
import { muster } from "../harness/cli.mjs";
import { until } from "../harness/server.mjs";
import { NO_LOSS, POSSIBLE_LOSS, RESTORED, startWithClaimedTask } from "./lib/own-postgres.mjs";

/** Runs one of PostgreSQL's programs as the server's user. */
async function runTool(postgres, name, ...args) {
  const command = path.join(path.dirname(postgres.server), name);
  const { user, place, log } = postgres;
  const { code } = await new Child({ name, command, user, cwd: place, log, args }).exited;
  assert.equal(code, 0, `${name} failed; see ${log}`);
}

/** Copies the rows to a new database, but not the sequences, as logical replication does. Returns the new URL. */
async function moveRowsOnly(postgres, url) {
  const dump = path.join(postgres.place, "rows.sql");
  const newUrl = url.replace(/\/app$/, "/moved");
  await postgres.query("CREATE DATABASE moved OWNER app");
  const withoutSequences = ["writers", "stream_epochs", "message_seqs"].map((name) => `--exclude-table-data=${name}`);
  await runTool(postgres, "pg_dump", ...withoutSequences, "--file", dump, url);
  await runTool(postgres, "psql", "-Xq", "-v", "ON_ERROR_STOP=1", "--file", dump, newUrl);
  return newUrl;
}

test("pg_upgrade changes nothing, although it sets the timeline back", async (t) => {
  const { postgres, network, server, renewClaim } = await startWithClaimedTask(t, { hasSparePort: true });
  await switchover(postgres, network);
  await until("the node has checked the second timeline", () => NO_LOSS.test(server.logs));
  await server.kill();

  const rules = path.join(postgres.data, "pg_hba.conf");
  const upgraded = path.join(postgres.place, "upgraded");
  const programs = path.dirname(postgres.server);
  await postgres.child.end("SIGINT", 60_000);
  await runTool(postgres, "initdb", "-D", upgraded, "-U", "muster", "-E", "UTF8", "--locale=C", "--no-sync");
  // pg_upgrade logs in through a socket, which the old server's own rules reject.
  const oldOptions = `-c hba_file=${path.join(upgraded, "pg_hba.conf")}`;
  const folders = ["-b", programs, "-B", programs, "-d", postgres.data, "-D", upgraded];
  await runTool(postgres, "pg_upgrade", ...folders, "-U", "muster", "--old-options", oldOptions);
  await copyFile(rules, path.join(upgraded, "pg_hba.conf"));
  postgres.data = upgraded;
  await postgres.launch();
  await server.startAgain();

  assert.equal((await renewClaim()).status, 200);
  assert.doesNotMatch(server.logs, RESTORED);
  assert.doesNotMatch(server.logs, POSSIBLE_LOSS);
});

test("mark-moved warns of a database that was copied before its node had stopped", async (t) => {
  const { postgres, url, server } = await startWithClaimedTask(t);
  const env = { MUSTER_STORE_URL: await moveRowsOnly(postgres, url) };
  await server.stop();

  const { code, stdout, stderr } = await muster(["store", "mark-moved"], { env });
  assert.equal(code, 0, stderr);
  assert.match(stdout, /may lack the last writes/);
});

for (const isMarked of [true, false]) {
  const outcome = isMarked ? "keeps its claims if it is marked as moved" : "otherwise counts as restored";
  test(`a database that was moved without its sequences accepts messages, and ${outcome}`, async (t) => {
    const { postgres, url, server, renewClaim, sendMessage } = await startWithClaimedTask(t);
    for (let count = 0; count < 3; count++) assert.ok((await sendMessage()).status < 300);
    await server.stop();

    const env = { MUSTER_STORE_URL: await moveRowsOnly(postgres, url) };
    if (isMarked) {
      const { code, stdout, stderr } = await muster(["store", "mark-moved"], { env });
      assert.equal(code, 0, stderr);
      assert.doesNotMatch(stdout, /may lack the last writes/);
    }
    server.launch.env = env;
    await server.startAgain();

    assert.ok((await sendMessage()).status < 300);
    assert.equal((await renewClaim()).error?.code, isMarked ? undefined : "CLAIM_LOST");
    assert.equal(RESTORED.test(server.logs), !isMarked);
    assert.doesNotMatch(server.logs, POSSIBLE_LOSS);
  });
}
