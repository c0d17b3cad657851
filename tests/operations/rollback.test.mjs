// Upgrading, rolling back and finalizing, as the manual describes them. A drill stands in for the next release.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { after, before, describe, test } from "node:test";
import { staffToken } from "../access/lib/staff.mjs";
import { muster } from "../harness/cli.mjs";
import { Terminal } from "../harness/manual.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Rules } from "../harness/rules.mjs";
import { cast, Server, until } from "../harness/server.mjs";
import { query, urlOf } from "../harness/stored.mjs";

const NEXT_RELEASE = { MUSTER_DRILLS_ENABLED: "true", MUSTER_DRILLS_NEXT_RELEASE: "true" };

describe("one store, through an upgrade and a rollback", () => {
  let server, terminal, env;
  before(async () => {
    server = await Server.start();
    env = { ...server.launch.env, MUSTER_STORE_DATA_DIR: server.dataDir, MUSTER_HTTP_LISTEN: "127.0.0.1:0" };
    terminal = await Terminal.open(server.launch.env);
    await writeFile(terminal.home.file("muster.toml"), `store.data_dir = "${server.dataDir}"`);
  });
  after(() => Promise.all([server.end(), terminal.close()]));

  const command = (words, release) => muster(words, { env: { ...env, ...release } });
  const bytes = (text) => `CAST('${text}' AS ${urlOf(server) ? "bytea" : "BLOB"})`;
  async function restart(release) {
    await server.stop();
    server.launch.env = { ...env, ...release };
    await server.startAgain();
  }
  async function assertRefused(words, reason, release) {
    const { code, stdout, stderr } = await command(words, release);
    assert.match(stdout + stderr, reason);
    assert.equal(code, 1);
  }
  /** PostgreSQL counts a node as active for a minute after its last write. */
  const skipMinute = () => urlOf(server) && query(server, "UPDATE writes SET at = at - interval '61 seconds'");

  /** Upgrades while a transaction reads `tasks`, as a backup does. A query that waits a second for the migration fails. */
  async function upgradeBesideReader(t) {
    const reader = spawn("psql", ["-XqAt", urlOf(server)]);
    t.after(() => reader.kill());
    reader.stdin.write("BEGIN; SELECT count(*) FROM tasks;\n");
    await once(reader.stdout, "data");
    const upgraded = restart(NEXT_RELEASE);
    await until("the migration gives way", async () => {
      await query(server, "SET lock_timeout = '1s'; SELECT count(*) FROM tasks");
      return server.logs.includes("a migration is blocked");
    });
    reader.stdin.end();
    await upgraded;
  }

  test("a feature that the previous release lacks is off until the upgrade is finalized", async () => {
    // Rules got the limit `open` with migration 58.
    await query(server, `UPDATE meta SET value = ${bytes("0057 0.0.9")} WHERE key = 'oldest_release'`);
    assert.doesNotMatch(server.logs, /muster store finalize/);
    await restart();
    assert.match(server.logs, /muster store finalize/);
    const rules = new Rules(await Fleet.make(server, []));
    await rules.set("older", { running: 5 });
    assert.equal((await rules.ask("PUT", "newer", { open: 5 })).error?.code, "UPGRADE_PENDING");
    await assert.rejects(staffToken(server, "Ada", "viewer"), /UPGRADE_PENDING/);
    await terminal.paste((await terminal.examples("docs/upgrade.md", "Finalize an upgrade"))[0]);
    await rules.set("newer", { open: 5 });
    await staffToken(server, "Ada", "viewer");
  });

  test("an upgrade that no node has begun cannot be finalized", async () => {
    await server.stop();
    await skipMinute();
    await assertRefused(["store", "finalize"], /Finish upgrading the nodes/, NEXT_RELEASE);
  });

  test("the previous release continues what the next one began, but does not copy its store", async (t) => {
    await (urlOf(server) ? upgradeBesideReader(t) : restart(NEXT_RELEASE));
    const { client, provider, task } = await cast(server);
    await server.emit(task, provider, "new");
    const { stdout } = await command(["doctor"]);
    assert.match(stdout, /ok +store/);
    assert.doesNotMatch(stdout, /fail +store/i);
    await restart();
    await server.emit(task, provider, "old");
    await server.task(client, provider);
    const { chunks } = await server.ok("GET", `/api/v1/tasks/${task.id}/stream`, { key: client.key });
    assert.deepEqual(
      chunks.map(({ content }) => content),
      ["new", "old"],
    );
    assert.equal(await query(server, "SELECT count(drill) FROM tasks"), "2");
    if (urlOf(server)) await assertRefused(["store", "finalize"], /older release is still active/, NEXT_RELEASE);
    await server.stop();
    await skipMinute();
    const from = urlOf(server) ? "store.url" : server.dataDir;
    await assertRefused(["store", "copy", "--from", from, "--to", terminal.home.file("copy")], /Use a newer release/);
  });

  test("after finalizing, the previous release refuses to start and names the release that the store needs", async () => {
    await restart(NEXT_RELEASE);
    assert.equal((await command(["store", "finalize"], NEXT_RELEASE)).code, 0);
    await server.stop();
    for (const name of ["serve", "doctor"]) await assertRefused([name], /needs Muster \S+ \(schema \d+\) or later/);
  });

  test("a store on which an earlier release ran the drill is refused", async () => {
    await query(server, `UPDATE meta SET value = ${bytes("0057")} WHERE key = 'drilled_at'`);
    await assertRefused(["serve"], /the test setting `drills.next_release` has changed its schema/, NEXT_RELEASE);
  });
});
