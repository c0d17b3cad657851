// PostgreSQL as providers hand it out: behind a pooler, with few connections, default grants, other tables and TLS.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { chmodSync, chownSync, readFileSync, statSync, writeFileSync } from "node:fs";
import net from "node:net";
import { pipeline } from "node:stream/promises";
import { after, before, describe, test } from "node:test";
import tls from "node:tls";
import { promisify } from "node:util";
import { forget, runFolder } from "../chaos/folders.mjs";
import { Loopback } from "../chaos/network.mjs";
import { TRANSACTION_MODE, startPooler } from "../chaos/pooler.mjs";
import { Postgres } from "../chaos/services.mjs";
import { muster } from "../harness/cli.mjs";
import { inBatches } from "../harness/hosted-load.mjs";
import { cast, freePort, Server, sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const run = promisify(execFile);

describe("a managed PostgreSQL", () => {
  const [folder, network] = [runFolder("providers"), new Loopback()];
  let [postgres, databases] = [null, 0];
  before(async () => {
    postgres = await Postgres.start({ host: await network.host("postgres"), network, folder });
    // Otherwise each restart first flushes every file of a dozen databases, for 20 s on a busy disk.
    await postgres.query("ALTER SYSTEM SET fsync = off");
  });
  after(() => postgres.close().then(() => forget(folder)));

  /** A database with an owner who is no superuser. */
  async function database() {
    const name = `app${(databases += 1)}`;
    await postgres.query(`CREATE ROLE ${name} LOGIN PASSWORD 'pw'`);
    await postgres.query(`CREATE DATABASE ${name} OWNER ${name}`);
    const at = (port, host = "127.0.0.1") => `postgres://${name}:pw@${host}:${port}/${name}`;
    const sql = async (text) => (await run(postgres.psql, ["-XqAt", "-c", text, at(postgres.port)])).stdout.trim();
    return { name, at, url: at(postgres.port), sql };
  }
  async function serve(t, url, ...set) {
    const server = await Server.start({ env: { MUSTER_STORE_URL: url }, set });
    t.after(() => server.end());
    return server;
  }
  const command = (name, url, set, env) =>
    muster([name, ...set.flatMap((setting) => ["--set", setting])], { env: { MUSTER_STORE_URL: url, ...env } });
  const doctor = (url, set = [], env = {}) => command("doctor", url, set, env);
  async function assertBothRefuse(url, cause) {
    for (const { code, stdout, stderr } of [
      await doctor(url),
      await command("serve", url, [`http.listen=127.0.0.1:${await freePort()}`]),
    ]) {
      assert.equal(code, 1);
      assert.match(stdout + stderr, cause);
    }
  }
  /** By default with more tasks at once than the node has connections. */
  async function assertWorks(server, tasks = sized(30, 100)) {
    const { client, provider } = await cast(server);
    const statuses = await inBatches(
      tasks,
      async () => (await server.emit(await server.task(client, provider), provider, "x")).status,
    );
    assert.deepEqual([...new Set(statuses)], [202]);
  }

  async function pgbouncer(t, db, settings) {
    const pooler = await startPooler(db.url, settings);
    t.after(pooler.close);
    return pooler.url;
  }

  test("a node finds out by itself which mode a pooler is in, and works behind it", async (t) => {
    for (const settings of [
      ["pool_mode = transaction", "default_pool_size = 3"],
      [...TRANSACTION_MODE, "min_pool_size = 4"],
      ["pool_mode = session"],
    ]) {
      await assertWorks(await serve(t, await pgbouncer(t, await database(), settings)), sized(8, 100));
    }
  });

  test("store distribute says what it needs", async () => {
    const { url } = await database();
    for (const [MUSTER_STORE_URL, problem] of [
      [undefined, /store.url is not set/],
      [url, /CREATE EXTENSION citus/],
      [`${url}?pgbouncer=true`, /connect directly to PostgreSQL/],
    ]) {
      const { code, stderr } = await muster(["store", "distribute"], { env: { MUSTER_STORE_URL } });
      assert.notEqual(code, 0);
      assert.match(stderr, problem);
    }
  });

  test("a node works behind a pooler in session mode that has few connections", async (t) => {
    await assertWorks(
      await serve(t, await pgbouncer(t, await database(), ["pool_mode = session", "default_pool_size = 5"])),
    );
  });

  test("a node works with the connections that it can get, also when the limit falls later", async (t) => {
    const [few, fewer] = [await database(), await database()];
    await postgres.query(`ALTER ROLE ${few.name} CONNECTION LIMIT 10`);
    assert.match((await doctor(few.url)).stdout, /warn +store.*10 connections/);
    await assertWorks(await serve(t, few.url));
    const server = await serve(t, fewer.url);
    await postgres.query(`ALTER DATABASE ${fewer.name} CONNECTION LIMIT 4`);
    await assertWorks(server);
  });

  test("doctor reports a hidden timeline and a second primary", async (t) => {
    const db = await database();
    const urlOf = (...ports) => `postgres://${db.name}:pw@${ports.map((port) => `127.0.0.1:${port}`)}/${db.name}`;
    assert.doesNotMatch((await doctor(urlOf(postgres.port, postgres.port))).stdout, /timeline|accept writes/);

    await db.sql("CREATE FUNCTION aurora_version() RETURNS text LANGUAGE sql AS 'SELECT null'");
    const otherFolder = runFolder("second-primary");
    const other = await Postgres.start({ host: await network.host("other"), network, folder: otherFolder });
    t.after(() => other.close().then(() => forget(otherFolder)));
    await other.query(`CREATE ROLE ${db.name} LOGIN PASSWORD 'pw'`);
    await other.query(`CREATE DATABASE ${db.name} OWNER ${db.name}`);
    assert.match((await doctor(db.url)).stdout, /skip +store.*hides its timeline/);
    assert.match((await doctor(urlOf(postgres.port, other.port))).stdout, /fail +store +several servers/);
  });

  test("other roles lose their privileges on the node's tables, unless they are trusted", async (t) => {
    const db = await database();
    await postgres.query("CREATE ROLE anon; CREATE ROLE backup");
    await db.sql("ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO anon, backup; CREATE TABLE own (id int)");
    const readers = (table) =>
      db.sql(
        `SELECT string_agg(role, ',') FROM unnest('{anon,backup}'::text[]) role WHERE has_table_privilege(role, '${table}', 'SELECT')`,
      );
    const server = await serve(t, db.url, 'store.trusted_roles=["backup"]');
    assert.deepEqual([await readers("app_keys"), await readers("own")], ["backup", "anon,backup"]);
    await db.sql("GRANT SELECT ON ALL TABLES IN SCHEMA public TO PUBLIC");
    assert.match((await doctor(db.url)).stdout, /warn +store.*PUBLIC/);
    await server.stop();
    await server.startAgain();
    assert.equal(await readers("webhooks"), "backup");
  });

  test("an application's table of the same name is explained, and store.schema keeps installations apart", async (t) => {
    const db = await database();
    await db.sql("CREATE TABLE users (id serial)");
    await assertBothRefuse(db.url, /already has users[^]*store\.schema/);
    assert.equal(await db.sql("SELECT string_agg(tablename, ',') FROM pg_tables WHERE schemaname = 'public'"), "users");
    assert.equal((await doctor(db.url, ["store.schema=Muster One"])).code, 0);
    await assertWorks(await serve(t, db.url, "store.schema=Muster One"), 1);
    await assertBothRefuse(
      `${db.url}?options=${encodeURIComponent('-c search_path=staging,"Muster\\ One"')}`,
      /another installation[^]*store\.schema/,
    );
    const staging = await serve(t, db.url, "store.schema=staging");
    assert.deepEqual(await staging.ok("GET", "/api/v1/admin/users", { token: staging.adminToken }), []);
  });

  test("sessions that the server ends for idleness fail no request and no background job", async (t) => {
    const db = await database();
    const server = await serve(t, db.url);
    // Long enough for a busy node to use a new connection. Requests then come at about the moment that it ends.
    await postgres.query(`ALTER ROLE ${db.name} SET idle_session_timeout = 250`);
    await postgres.query(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '${db.name}'`);
    for (let ms = 245; ms < 255; ms += sized(1, 0.2)) await sleep(ms).then(() => server.user());
    assert.doesNotMatch(server.logs, /57P05/);
  });

  describe("with TLS", () => {
    const file = (name) => `${postgres.place}/${name}`;
    const openssl = (line) => run("openssl", line.split(" "), { cwd: postgres.place });
    const request = (name, subject) =>
      openssl(`req -newkey rsa:2048 -nodes -keyout ${name}.key -out ${name}.csr -subj /CN=${subject}`);
    let db;
    before(async () => {
      db = await database();
      writeFileSync(file("names"), "subjectAltName=DNS:localhost");
      for (const name of ["ca", "own"])
        await openssl(
          `req -x509 -newkey rsa:2048 -nodes -keyout ${name}.key -out ${name}.pem -subj /CN=${name === "ca" ? "ca" : "localhost"}`,
        );
      for (const [name, subject] of [
        ["signed", "localhost"],
        ["client", db.name],
      ]) {
        await request(name, subject);
        await openssl(
          `x509 -req -in ${name}.csr -CA ca.pem -CAkey ca.key -CAcreateserial -out ${name}.pem -extfile names`,
        );
      }
      // Without extensions it is of X.509 version 1.
      await request("old", "localhost");
      await openssl("x509 -req -in old.csr -signkey old.key -out old.pem");
    });
    async function present(name, more = {}) {
      const { uid, gid } = statSync(postgres.place);
      chownSync(file(`${name}.key`), uid, gid);
      chmodSync(file(`${name}.key`), 0o600);
      const settings = {
        ssl: "on",
        ssl_ca_file: file("ca.pem"),
        ssl_key_file: file(`${name}.key`),
        ssl_max_protocol_version: "TLSv1.3",
        ...more,
        ssl_cert_file: file(`${name}.pem`),
      };
      for (const [setting, value] of Object.entries(settings))
        await postgres.query(`ALTER SYSTEM SET ${setting} = '${value}'`);
      await postgres.kill();
      await postgres.launch();
    }
    const passes = async (query, host = "localhost", env = {}) =>
      (await doctor(`${db.at(postgres.port, host)}?${query}`, [], env)).code === 0;

    test("a URL that psql takes works, and verifies what psql verifies", async () => {
      await present("signed");
      const ca = `sslrootcert=${file("ca.pem")}`;
      for (const query of [
        `sslmode=verify-full&${ca}`,
        "sslmode=allow",
        "sslmode=require&gssencmode=disable&client_encoding=utf8&keepalives_count=3",
      ])
        assert.ok(await passes(query), query);
      assert.deepEqual(
        [await passes(`sslmode=verify-ca&${ca}`, "127.0.0.1"), await passes(`sslmode=verify-full&${ca}`, "127.0.0.1")],
        [true, false],
      );
      assert.equal(await passes(`sslmode=verify-ca&sslrootcert=${file("own.pem")}`), false);
      assert.deepEqual(
        [
          await passes("sslmode=verify-full", "localhost", { SSL_CERT_FILE: file("ca.pem") }),
          await passes("sslmode=verify-full"),
        ],
        [true, false],
      );
      for (const name of ["schema", "pgbouncer", "connection_limit"])
        await assertBothRefuse(`${db.url}?${name}=1`, new RegExp(`store.url: .*${name}`));
    });

    test("sslnegotiation=direct begins with TLS, and names PostgreSQL's protocol", async (t) => {
      // As PostgreSQL 17 does, the proxy drops a client that names no protocol.
      const own = { key: readFileSync(file("own.key")), cert: readFileSync(file("own.pem")) };
      const proxy = tls.createServer({ ...own, ALPNProtocols: ["postgresql"] }, (client) =>
        client.alpnProtocol
          ? pipeline(client, net.connect(postgres.port, "127.0.0.1"), client).catch(() => {})
          : client.destroy(),
      );
      await once(proxy.listen(0, "127.0.0.1"), "listening");
      t.after(() => proxy.close());
      const url = `${db.at(proxy.address().port)}?sslnegotiation=direct`;
      const { code, stdout } = await doctor(`${url}&sslmode=require`);
      assert.equal(code, 0, stdout);
      assert.match((await doctor(url)).stdout, /`sslnegotiation=direct` needs `sslmode/);
    });

    test("a certificate that signs itself is trusted as its own authority, and its version does not matter", async () => {
      await present("own");
      assert.ok(await passes(`sslmode=verify-full&sslrootcert=${file("own.pem")}`));
      for (const version of ["TLSv1.2", "TLSv1.3"]) {
        await present("old", { ssl_max_protocol_version: version });
        assert.ok(await passes("sslmode=require"), version);
      }
    });

    test("a client certificate is presented", async () => {
      writeFileSync(
        `${postgres.data}/pg_hba.conf`,
        `hostssl all ${db.name} all cert\nhost all muster all scram-sha-256\n`,
      );
      await present("signed");
      await until("it is needed", async () => !(await passes("sslmode=require")));
      await openssl("x509 -req -in client.csr -CA ca.pem -CAkey ca.key -out client-v1.pem");
      for (const name of ["client.pem", "client-v1.pem"])
        assert.ok(await passes(`sslmode=require&sslcert=${file(name)}&sslkey=${file("client.key")}`), name);
    });
  });
});
