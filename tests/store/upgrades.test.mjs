// An upgrade for which all nodes stop: what keeps older nodes out, a migration that is killed, and the way back.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { mkdir, readFile, utimes, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { compare } from "../compat/store.mjs";
import { Terminal } from "../harness/manual.mjs";
import { binary, until } from "../harness/server.mjs";
import { numbersBelow, query } from "../harness/stored.mjs";
import { DAY_MS } from "../harness/time.mjs";
import { ReleasedStore } from "./lib/released-store.mjs";

const ON_POSTGRES = Boolean(process.env.TEST_MUSTER_STORE_URL);
/** The version of release 0.2.0, on both databases. */
const RELEASED_VERSION = 67;
/** A write as a node of that release begins it. */
const OLD_WRITE = `INSERT INTO writes (writer, number) SELECT ${RELEASED_VERSION}::bigint << 54, nextval('writers')`;
const OLD_REGISTRATION = `INSERT INTO cluster_members (node, incarnation, renewal, is_working, unheard, at)
  VALUES ('old', 1, 1, true, '', now())`;

async function released(t) {
  const store = await ReleasedStore.of("339bff3");
  t.after(() => store.remove());
  return store;
}

async function assertRefused(store, words, reason) {
  const { code, stdout, stderr } = await store.command(words);
  assert.match(stdout + stderr, reason);
  assert.equal(code, 1);
}

const copyOf = (store) => path.join(store.dataDir, "muster.db.before-upgrade");

/** Makes the migration hang when it indexes a 301st response, which is in its second batch. Returns what undoes that. */
async function hangInSecondBatch(store) {
  const isLate = "(SELECT count(*) FROM response_subjects) >= 300";
  if (!store.url) {
    await store.sql(`CREATE TRIGGER hang BEFORE INSERT ON response_subjects WHEN ${isLate}
      BEGIN SELECT (${numbersBelow(1e10)} SELECT max(n) FROM numbers); END`);
    return () => store.sql("DROP TRIGGER hang");
  }

  await store.sql(`CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS $$
      BEGIN IF ${isLate} THEN PERFORM pg_sleep(120); END IF; RETURN NEW; END $$;
    CREATE TRIGGER hang BEFORE INSERT ON response_subjects FOR EACH ROW EXECUTE FUNCTION hang()`);
  return () =>
    store.sql(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND application_name = 'muster migrate';
      DROP FUNCTION hang CASCADE`);
}

test("a migration that is killed halfway resumes, and the store opens whole", async (t) => {
  const store = await released(t);
  const key = store.bytes("CAST(100000000 + n AS text) || '-----------------------'");
  const body = store.bytes(`'{"data":{"id":"01a2d616-e039-7000-81a1-05f2b871864b"}}'`);
  await store.sql(`${numbersBelow(600)}
    INSERT INTO keyed_requests (key, fingerprint, attempt, state, created_at, lease_until, status, body)
    SELECT ${key}, ${key}, ${key}, 'completed', 0, 0, 200, ${body} FROM numbers`);
  const indexed = () => store.sql("SELECT count(*) FROM response_subjects");
  const release = await hangInSecondBatch(store);

  const migration = spawn(binary(), ["migrate"], { env: store.launch.env, stdio: "ignore" });
  const ended = once(migration, "exit");
  t.after(() => migration.kill("SIGKILL"));
  await until("the first batch is committed", async () => (await indexed()) === "256");
  migration.kill("SIGKILL");
  await ended;
  await release();
  assert.equal(await indexed(), "256");
  const copy = store.url ? undefined : await readFile(copyOf(store));

  const log = await store.migrate();
  assert.match(log, /migrating the store to version \d+ of \d+.*response_index.*total_rows\D+600/);
  assert.doesNotMatch(log, /task_records/, "what was done does not run again");
  assert.equal(await indexed(), "600");
  if (copy) assert.ok(copy.equals(await readFile(copyOf(store))), "the copy is still of the released store");
  assert.deepEqual(await compare(await store.open(t)), []);
});

test("a store is refused if it needs a later release, or has had the drill of 0.2.0", async (t) => {
  const store = await released(t);
  await store.sql(`INSERT INTO meta (key, value) VALUES ('drilled_at', ${store.bytes("'0071'")})`);
  await assertRefused(store, ["serve"], /the test setting `drills.next_release` has changed its schema/);
  assert.equal(await store.version(), RELEASED_VERSION);

  await store.sql("DELETE FROM meta WHERE key = 'drilled_at'");
  await store.sql(`UPDATE meta SET value = ${store.bytes("'9999 9.0.0'")} WHERE key = 'oldest_release'`);
  for (const name of ["serve", "migrate", "doctor"])
    await assertRefused(store, [name], /needs Muster 9.0.0 \(schema 9999\) or later/);
  assert.equal(await store.version(), RELEASED_VERSION);
});

if (ON_POSTGRES) {
  test("nothing is migrated while an older node writes, and its writes are rejected afterwards", async (t) => {
    const store = await released(t);
    const node = spawn("psql", ["-XqAt", store.url]);
    t.after(() => node.kill());
    node.stdin.write(`${OLD_WRITE} RETURNING number \\watch 0.2\n`);
    await once(node.stdout, "data");
    const record = () => store.sql("SELECT value FROM meta WHERE key = 'oldest_release'");
    const recordBefore = await record();

    for (const name of ["serve", "migrate"])
      await assertRefused(store, [name], /older release is still active.*stop all nodes.*start the new nodes/);
    assert.deepEqual([await store.version(), await record()], [RELEASED_VERSION, recordBefore]);
    await store.sql(`${OLD_WRITE}; ${OLD_REGISTRATION}`);

    node.kill();
    await store.migrate();
    await assert.rejects(store.sql(OLD_WRITE), /node_is_too_old/);
    await assert.rejects(store.sql(OLD_REGISTRATION), /"format"/);
    assert.notEqual(await record(), recordBefore);
  });

  test("a migration waits for a node that is connected but silent, and for a long read", async (t) => {
    const store = await released(t);
    const session = spawn("psql", ["-XqAt", store.url]);
    t.after(() => session.kill());
    session.stdin.write(`${OLD_WRITE}; BEGIN; SELECT count(*) FROM keyed_requests;\n`);
    await once(session.stdout, "data");

    const migration = spawn(binary(), ["migrate"], { env: store.launch.env });
    const ended = once(migration, "exit");
    t.after(() => migration.kill("SIGKILL"));
    let log = "";
    migration.stderr.on("data", (data) => (log += data));
    await until("it waits for the node", () => log.includes("Waiting up to a minute"));
    assert.equal(await store.version(), RELEASED_VERSION);

    await store.sql("UPDATE writes SET at = at - interval '61 seconds'");
    await until("it gives way to the read", () => log.includes("a migration is blocked"));
    session.stdin.end();
    assert.deepEqual(await ended, [0, null], log);
  });
} else {
  test("the embedded store keeps a backup of the released store for a week", async (t) => {
    const store = await released(t);
    await store.migrate();
    const restored = { dataDir: path.join(store.archive.root, "restored"), launch: { env: {} } };
    const { code, stderr } = await store.command(["restore", copyOf(store), "--data-dir", restored.dataDir]);
    assert.equal(code, 0, stderr);
    assert.equal(await query(restored, "PRAGMA user_version"), String(RELEASED_VERSION));
    assert.equal(await query(restored, "SELECT count(*) FROM tasks"), await store.sql("SELECT count(*) FROM tasks"));

    const { server } = await store.open(t);
    const now = Date.parse((await server.advanceClock(0, { purge: true })).now);
    assert.ok(existsSync(copyOf(store)));
    const lastWeek = new Date(now - 8 * DAY_MS);
    await utimes(copyOf(store), lastWeek, lastWeek);
    await until("the copy is deleted", () => !existsSync(copyOf(store)));
  });

  test("if the copy cannot be written, nothing is migrated, and the manual's commands go on without it", async (t) => {
    const store = await released(t);
    await mkdir(`${copyOf(store)}.partial`);
    await assertRefused(store, ["serve"], /could not be copied first.*muster migrate --no-copy/);
    assert.equal(await store.version(), RELEASED_VERSION);

    const terminal = await Terminal.open({});
    t.after(() => terminal.close());
    await writeFile(terminal.home.file("muster.toml"), `store.data_dir = "${store.dataDir}"`);
    await terminal.paste((await terminal.examples("docs/upgrade.md", "The copy of an embedded store"))[0]);
    assert.ok(existsSync(terminal.home.file("before-upgrade.backup")));
    assert.ok((await store.version()) > RELEASED_VERSION);
    assert.ok(!existsSync(copyOf(store)));
  });
}
