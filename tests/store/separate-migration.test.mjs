// `muster migrate`, and nodes whose PostgreSQL role can only read and write rows.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { forget, runFolder } from "../chaos/folders.mjs";
import { Loopback } from "../chaos/network.mjs";
import { TRANSACTION_MODE, startPooler } from "../chaos/pooler.mjs";
import { Postgres } from "../chaos/services.mjs";
import { compare, run, startOn, unpack } from "../compat/store.mjs";
import { WEBHOOKS_HERE, plantUser } from "../harness/canaries.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { Terminal, inRepository } from "../harness/manual.mjs";
import { assertSound } from "../harness/money.mjs";
import { Server, binary, cast, until } from "../harness/server.mjs";
import { pgDump } from "../harness/stored.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { RESTORED } from "./lib/own-postgres.mjs";

const NO_MIGRATION = { MUSTER_STORE_MIGRATE: "false", MUSTER_HTTP_LISTEN: "127.0.0.1:0" };
const EARLIER_RELEASE = inRepository("tests/compat/releases/80a154e.tar.gz");
const PERMISSION_ERROR = /permission denied|must be owner|42501|may not advance/;

async function assertSucceeds(words, env) {
  const result = await muster(words, { env });
  assert.equal(result.code, 0, result.stdout + result.stderr);
  return result;
}

async function assertFails(words, env, reason) {
  const { code, stdout, stderr } = await muster(words, { env });
  assert.match(stdout + stderr, reason);
  assert.equal(code, 1);
}

async function assertStreams(server) {
  const { client, provider, task } = await cast(server);
  await server.emit(task, provider, "word");
  const { chunks } = await server.ok("GET", `/api/v1/tasks/${task.id}/stream`, { key: client.key });
  assert.equal(chunks[0].content, "word");
}

describe("on PostgreSQL", () => {
  const folder = runFolder("separate-migration");
  let postgres;
  let databaseCount = 0;
  before(async () => {
    const network = new Loopback();
    postgres = await Postgres.start({ host: await network.host("postgres"), network, folder });
    await postgres.query("ALTER SYSTEM SET fsync = off");
    await postgres.query("SELECT pg_reload_conf()");
  });
  after(() => postgres.close().then(() => forget(folder)));

  const psql = async (url, ...words) =>
    (await run(postgres.psql, ["-XqAt", "-v", "ON_ERROR_STOP=1", ...words, url], { maxBuffer: 1 << 26 })).stdout.trim();
  const quoted = (name) => `"${name.replaceAll('"', '""')}"`;
  const postgresLog = () => readFileSync(postgres.log, "utf8");

  /** A database whose owner is not a superuser, and in which other roles may do nothing by default. */
  async function database({ role = `node${databaseCount}`, createsRole = true } = {}) {
    const name = `app${(databaseCount += 1)}`;
    await postgres.query(`CREATE ROLE ${name} LOGIN PASSWORD 'pw'`);
    await postgres.query(`CREATE DATABASE ${name} OWNER ${name}`);
    if (createsRole) await postgres.query(`CREATE ROLE ${quoted(role)} LOGIN PASSWORD 'pw'`);

    const urlFor = (user) => `postgres://${encodeURIComponent(user)}:pw@127.0.0.1:${postgres.port}/${name}`;
    const ownerUrl = urlFor(name);
    const nodeUrl = urlFor(role);
    const adminSql = (text) => psql(postgres.url.replace(/postgres$/, name), "-c", text);
    await adminSql(
      `ALTER SCHEMA public OWNER TO ${name}; REVOKE ALL ON SCHEMA public FROM PUBLIC;
      ALTER DEFAULT PRIVILEGES FOR ROLE ${name} REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC`,
    );
    return {
      name,
      role,
      ownerUrl,
      nodeUrl,
      urlFor,
      adminSql,
      owner: { MUSTER_STORE_URL: ownerUrl },
      node: { MUSTER_STORE_URL: nodeUrl, ...NO_MIGRATION },
      migrate: ["migrate", `--grant-to=${role}`],
      sql: (text) => psql(ownerUrl, "-c", text),
    };
  }

  function grantByHand(db, sequencePrivileges) {
    return db.sql(
      `GRANT USAGE ON SCHEMA public TO ${db.role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO ${db.role};
      GRANT ${sequencePrivileges} ON ALL SEQUENCES IN SCHEMA public TO ${db.role};
      GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO ${db.role}`,
    );
  }

  async function serve(t, env, set = []) {
    const server = await Server.start({ env, set });
    t.after(() => server.end());
    return server;
  }

  /** Opens a session that has run `sql`, and returns the function that ends it. */
  async function hold(t, db, sql) {
    const session = spawn(postgres.psql, ["-XqAt", db.ownerUrl]);
    t.after(() => session.kill());
    session.stdin.write(`${sql};\n`);
    await once(session.stdout, "data");
    return () => session.stdin.end();
  }

  test("after the manual's commands, a node does all its work with a role that cannot change the schema", async (t) => {
    const db = await database({ role: "muster_node", createsRole: false });
    await db.sql(`REVOKE ALL ON DATABASE ${db.name} FROM PUBLIC`);
    const terminal = await Terminal.open({ ADMIN_URL: postgres.url, OWNER_URL: db.ownerUrl, NODE_PASSWORD: "pw" });
    t.after(() => terminal.close());
    await terminal.paste((await terminal.examples("docs/cluster.md", "Migrating as a separate step"))[0]);
    const traces =
      "SELECT (SELECT count(*) FROM cluster_members), (SELECT count(*) FROM clocks), (SELECT count(*) FROM writes)";
    assert.equal(await db.sql(traces), "0|0|0", "the command does not count as a node");

    const logStart = postgresLog().length;
    const open = [];
    t.after(() => open.forEach((close) => close()));
    const server = await serve(t, db.node, [WEBHOOKS_HERE, "drills.enabled=true", `tasks.retention_ms=${HOUR_MS}`]);
    const operator = { token: server.adminToken };

    // This user has one of everything, including tasks, streams, payments and rules.
    const { canaries, fleet } = await plantUser(server, open);
    assert.notDeepEqual(canaries.foundIn(await pgDump(db.ownerUrl)), []);
    await server.ok("DELETE", `/api/v1/admin/users/${fleet.owner.id}`, operator);
    assert.deepEqual(canaries.foundIn(await pgDump(db.ownerUrl)), []);

    const { client, task } = await cast(server);
    await server.ok("POST", `/api/v1/tasks/${task.id}/cancel`, { key: client.key, body: {} });
    await server.advanceClock(2 * HOUR_MS, { purge: true });
    await until(
      "the task has expired",
      async () => (await db.sql(`SELECT 1 FROM tasks WHERE id = '${task.id}'`)) === "",
    );
    await assertSound(server);

    assert.doesNotMatch((await assertSucceeds(["doctor"], db.node)).stdout, /cannot create tables|skip +store/);
    await server.stop();
    for (const command of ["mark-moved", "mark-restored"]) await assertSucceeds(["store", command], db.node);
    assert.doesNotMatch(server.logs, PERMISSION_ERROR);
    assert.doesNotMatch(postgresLog().slice(logStart), PERMISSION_ERROR);

    for (const statement of [
      "CREATE TABLE mine (id int)",
      "CREATE SCHEMA mine",
      "ALTER TABLE tasks ADD COLUMN mine int",
      "CREATE INDEX mine ON tasks (status)",
      "DROP TABLE notes",
      "TRUNCATE notes",
      "ALTER TABLE agreements DISABLE TRIGGER USER",
      "ALTER SEQUENCE writers RESTART",
      "DELETE FROM muster_schema",
    ]) {
      await assert.rejects(psql(db.nodeUrl, "-c", statement), /ERROR: +(permission denied|must be owner)/, statement);
    }

    await t.test("and recovers from a restored dump, which keeps the role's privileges", async (t) => {
      const copy = await database({ role: db.role, createsRole: false });
      const files = await scratch();
      t.after(files.remove);
      await run("pg_dump", ["--no-owner", "--file", files.file("dump.sql"), db.ownerUrl]);
      // The dump's default privileges belong to the first database's owner.
      await postgres.query(`GRANT ${db.name} TO ${copy.name}`);
      await psql(copy.ownerUrl, "-f", files.file("dump.sql"));
      assert.match((await assertSucceeds(["migrate"], copy.owner)).stdout, /connect as "muster_node"/);

      const restored = await serve(t, copy.node);
      await assertStreams(restored);
      assert.match(restored.logs, RESTORED);
      assert.doesNotMatch(restored.logs, PERMISSION_ERROR);
      assert.equal(await copy.sql("SELECT last_value > 100000000 FROM message_seqs"), "t");
    });
  });

  test("a released store is migrated, and answers as it did to a node with the restricted role", async (t) => {
    const db = await database();
    const release = await unpack(EARLIER_RELEASE);
    t.after(release.remove);
    const recorded = path.join(release.root, "postgres");
    // Without its origin, the store stands for one that is upgraded in place.
    await psql(
      db.ownerUrl,
      "-f",
      path.join(recorded, "dump.sql"),
      "-c",
      "DELETE FROM public.meta WHERE key = 'origin'",
    );

    // Another application has a table with a name that a pending migration needs.
    await db.sql("CREATE TABLE cluster_members (id int)");
    await assertFails(db.migrate, db.owner, /already has cluster_members/);
    assert.equal(await db.sql(`SELECT has_table_privilege('${db.role}', 'cluster_members', 'SELECT')`), "f");
    await db.sql("DROP TABLE cluster_members");

    await assertFails(["serve"], db.node, /schema version \d+, but this release needs.*`muster migrate`/);
    await assertFails(["serve"], { ...db.node, MUSTER_STORE_MIGRATE: "true" }, /muster migrate/);
    await assertFails(["migrate"], db.node, /42501/);
    await assertSucceeds(["migrate"], db.owner);
    // Each migration extends the role's privileges in its own transaction, even without the flag.
    const grantedWithMigration = `SELECT has_table_privilege('${db.role}', oid, 'INSERT')
      AND xmin = (SELECT xmin FROM muster_schema WHERE version = 62) FROM pg_class WHERE relname = 'staff_tokens'`;
    assert.equal(await db.sql(grantedWithMigration), "t");

    const logStart = postgresLog().length;
    const opened = await startOn(recorded, { url: db.nodeUrl });
    t.after(() => opened.server.end());
    assert.deepEqual(await compare(opened), []);
    await assertStreams(opened.server);
    assert.doesNotMatch(opened.server.logs + postgresLog().slice(logStart), PERMISSION_ERROR);
  });

  test("several commands run at once, without the cluster's secrets, and take any role's name as text", async (t) => {
    const db = await database({ role: `Fleet"; DROP TABLE tasks; --?1 $1` });
    const schema = { MUSTER_STORE_SCHEMA: "Muster One" };
    const cluster = { MUSTER_CLUSTER_LISTEN: "127.0.0.1:0", MUSTER_CLUSTER_TRANSPORT: "redis" };
    const results = await Promise.all(
      [1, 2, 3].map(() => assertSucceeds(db.migrate, { ...db.owner, ...schema, ...cluster })),
    );
    for (const { stderr } of results) assert.doesNotMatch(stderr, /WARN/);
    assert.equal(await db.sql(`SELECT count(*) = max(version) FROM "Muster One".muster_schema`), "t");
    await assertStreams(await serve(t, { ...db.node, ...schema }));
  });

  test("the command and the nodes work behind a pooler", async (t) => {
    const db = await database();
    async function pooled(url) {
      const pooler = await startPooler(url, TRANSACTION_MODE);
      t.after(pooler.close);
      return { MUSTER_STORE_URL: pooler.url };
    }
    await assertSucceeds(db.migrate, await pooled(db.ownerUrl));
    const server = await serve(t, { ...db.node, ...(await pooled(db.nodeUrl)) });
    await assertStreams(server);
    assert.doesNotMatch(server.logs, PERMISSION_ERROR);
  });

  test("a node and the doctor name the command for whatever a node cannot repair", async () => {
    const db = await database();
    async function assertStops(reason, env = db.node) {
      await assertFails(["serve"], env, reason);
      await assertFails(["doctor"], env, reason);
    }

    await assertStops(/sees no tables.*muster migrate/);
    await assertStops(/sees no tables.*muster migrate/, { ...db.owner, ...NO_MIGRATION });
    await assertFails(["serve"], { ...db.node, MUSTER_STORE_MIGRATE: "true" }, /muster migrate/);
    await assertFails(["migrate", "--grant-to", "public"], db.owner, /"public" does not exist/);
    assert.equal(await db.sql("SELECT to_regclass('muster_schema')"), "");

    await assertSucceeds(db.migrate, db.owner);
    await db.sql(`REVOKE UPDATE ON SEQUENCE writers FROM ${db.role}`);
    await assertStops(/UPDATE ON SEQUENCE writers.*muster migrate/);
    await assertFails(db.migrate, db.node, /as the tables' owner/);
    await db.sql(`GRANT SELECT ON users TO PUBLIC; GRANT ALL ON tasks TO ${db.role}`);
    await assertStops(/PUBLIC has privileges.*muster migrate/);

    await assertSucceeds(["migrate"], db.owner);
    const excess = `SELECT has_table_privilege('public', 'users', 'SELECT'), has_table_privilege('${db.role}', 'tasks', 'TRUNCATE')`;
    assert.equal(await db.sql(excess), "f|f");
    await assertSucceeds(["doctor"], db.node);

    await db.sql(`GRANT CREATE ON SCHEMA public TO ${db.role}`);
    assert.match((await assertSucceeds(["migrate"], db.owner)).stderr, /can still change the schema/);
    await db.adminSql(`DROP OWNED BY ${db.role}`);
    assert.doesNotMatch((await assertSucceeds(["migrate"], db.owner)).stdout, /connect as/);
    await assertStops(/muster migrate --grant-to/);

    // PostgreSQL only warns when a role grants a privilege on a schema that it does not own.
    await db.adminSql(`ALTER SCHEMA public OWNER TO muster; GRANT USAGE, CREATE ON SCHEMA public TO ${db.name}`);
    await assertFails(db.migrate, db.owner, /may not grant USAGE ON SCHEMA public/);
  });

  test("the command revokes nothing if running nodes use a role that was granted by hand", async (t) => {
    const db = await database();
    const newRole = `${db.role}_new`;
    const grantToNew = ["migrate", "--grant-to", newRole];
    await postgres.query(`CREATE ROLE ${newRole} LOGIN PASSWORD 'pw'`);
    await assertSucceeds(["migrate"], db.owner);
    await grantByHand(db, "ALL");
    const previous = await serve(t, { MUSTER_STORE_URL: db.nodeUrl });

    const advice = new RegExp(`--grant-to "${db.role}".*store.trusted_roles`);
    await assertFails(grantToNew, db.owner, advice);
    await assertFails(["migrate"], db.owner, advice);
    await assertSucceeds(["migrate"], { ...db.owner, MUSTER_STORE_TRUSTED_ROLES: db.role });

    await assertSucceeds([...grantToNew, "--grant-to", db.role], db.owner);
    assert.equal(await db.sql(`SELECT has_table_privilege('${db.role}', 'tasks', 'INSERT')`), "t");
    await assertStreams(previous);
    await previous.stop();
    await assertStreams(await serve(t, { ...NO_MIGRATION, MUSTER_STORE_URL: db.urlFor(newRole) }));
  });

  test("a node starts if only its login role may connect, and that role switches to the owner", async (t) => {
    const db = await database();
    await db.adminSql(
      `ALTER DATABASE ${db.name} OWNER TO muster; REVOKE CONNECT ON DATABASE ${db.name} FROM PUBLIC;
      GRANT CONNECT ON DATABASE ${db.name} TO ${db.role};
      GRANT ${db.name} TO ${db.role}; ALTER ROLE ${db.role} SET role = ${db.name}`,
    );
    const server = await serve(t, { MUSTER_STORE_URL: db.nodeUrl });
    await assertStreams(server);
    assert.doesNotMatch(server.logs, /lacks privileges/);
    await assertSucceeds(["doctor"], db.node);
  });

  test("a node whose role was granted too little by hand does not start", async () => {
    const db = await database();
    await assertSucceeds(["migrate"], db.owner);
    await grantByHand(db, "USAGE");
    const env = { ...db.node, MUSTER_STORE_MIGRATE: "true" };
    await assertFails(["serve"], env, /lacks privileges.*UPDATE ON SEQUENCE.*muster migrate/);
  });

  test("an older release does not grant to a new role, because it does not know the newer tables", async () => {
    const db = await database();
    await assertSucceeds(["migrate"], db.owner);
    await db.sql("INSERT INTO muster_schema (version) SELECT max(version) + 1 FROM muster_schema");
    await assertFails(db.migrate, db.owner, /newer release's `muster migrate --grant-to`/);
    assert.equal(await db.sql(`SELECT has_table_privilege('${db.role}', 'tasks', 'SELECT')`), "f");

    // After a rollback, the older command runs for a role that the newer one has granted to.
    await db.sql("DELETE FROM muster_schema WHERE version = (SELECT max(version) FROM muster_schema)");
    await assertSucceeds(db.migrate, db.owner);
    await db.sql("INSERT INTO muster_schema (version) SELECT max(version) + 1 FROM muster_schema");
    await assertSucceeds(db.migrate, db.owner);
  });

  test("a node works without an index and says so, and the command waits until the index is built", async (t) => {
    const db = await database();
    await assertSucceeds(db.migrate, db.owner);
    await db.sql("DROP INDEX tasks_by_capability");
    const server = await serve(t, db.node);
    await assertStreams(server);
    assert.match(server.logs, /indexes are missing.*muster migrate/);
    assert.doesNotMatch(server.logs, PERMISSION_ERROR);
    await assertFails(["migrate"], { MUSTER_STORE_URL: `${db.ownerUrl}?pgbouncer=true` }, /indexes could not be built/);

    // Another process holds the lock for building indexes, and stops without having built them.
    const release = await hold(t, db, "SELECT 1 FROM pg_advisory_lock(452823836024)");
    async function startWaiting() {
      const child = spawn(binary(), ["migrate"], { env: db.owner });
      t.after(() => child.kill("SIGKILL"));
      const exited = once(child, "exit");
      let log = "";
      child.stderr.on("data", (data) => (log += data));
      await until("the command waits", () => log.includes("waiting for another process"));
      return { child, exited };
    }
    const interrupted = await startWaiting();
    interrupted.child.kill("SIGTERM");
    assert.deepEqual(await interrupted.exited, [1, null]);

    const { exited } = await startWaiting();
    release();
    assert.deepEqual(await exited, [0, null]);
    assert.equal(
      await db.sql("SELECT indisvalid FROM pg_index WHERE indexrelid = 'tasks_by_capability'::regclass"),
      "t",
    );
  });
});

describe("on the embedded store", () => {
  test("the command creates a store, and a node that does not migrate starts only afterwards", async (t) => {
    const { folder: dataDir, remove } = await scratch();
    t.after(remove);
    const env = { MUSTER_STORE_DATA_DIR: dataDir, ...NO_MIGRATION };
    await assertFails(["serve"], env, /no store.*muster migrate/);
    await assertFails(["migrate", "--grant-to", "nodes"], env, /store.url is not set/);
    await assertFails(["migrate"], { ...env, MUSTER_CLUSTER_LISTEN: "127.0.0.1:0" }, /store.url is not set/);

    await assertSucceeds(["migrate"], env);
    const server = await Server.start({ dataDir, env: { ...env, MUSTER_STORE_URL: undefined } });
    t.after(() => server.end());
    await assertStreams(server);
    await assertFails(["migrate"], env, /in use by another process/);
  });

  test("the command migrates a released store", async (t) => {
    const release = await unpack(EARLIER_RELEASE);
    t.after(release.remove);
    const dataDir = path.join(release.root, "sqlite/data");
    const env = { MUSTER_STORE_DATA_DIR: dataDir, ...NO_MIGRATION };
    for (const command of ["serve", "doctor"]) await assertFails([command], env, /this release needs.*muster migrate/);

    await assertSucceeds(["migrate"], env);
    assert.doesNotMatch((await assertSucceeds(["migrate"], env)).stderr, /store migrated/);
    assert.match((await assertSucceeds(["doctor"], env)).stdout, /is intact/);
  });
});
