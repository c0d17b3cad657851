// A running node uses secret files that were replaced.

import assert from "node:assert/strict";
import { chown, copyFile, mkdir, readFile, rename, stat, symlink, writeFile } from "node:fs/promises";
import { test } from "node:test";
import { Loopback } from "../chaos/network.mjs";
import { Postgres } from "../chaos/services.mjs";
import { certificate, scratch } from "../harness/cli.mjs";
import { Terminal } from "../harness/manual.mjs";
import { freePort, Server, until } from "../harness/server.mjs";
import { TlsServer } from "../harness/tls.mjs";

test("HTTPS uses a renewed certificate, and keeps the previous one while the files do not match", async (t) => {
  const home = await scratch();
  t.after(home.remove);
  const issue = (name) => mkdir(home.file(name)).then(() => certificate(home.file(name)));
  const [first, second] = [await issue("first"), await issue("second")];
  await symlink("first", home.file("live"));
  const live = { cert: home.file("live/cert.pem"), key: home.file("live/key.pem"), ca: first.ca };
  const server = await TlsServer.start({ certificate: live });
  t.after(() => server.end());
  const assertServes = async ({ ca }) => {
    server.ca = ca;
    assert.equal((await server.request("GET", "/live")).status, 200);
  };

  // Kubernetes updates a mounted Secret by replacing a link to its folder.
  await symlink("second", home.file("next"));
  await rename(home.file("next"), home.file("live"));
  await assertServes(second);

  await copyFile(first.cert, live.cert);
  await assertServes(second);
  await assertServes(second);
  await copyFile(first.key, live.key);
  await assertServes(first);
  await until("both reloads are logged", () => server.logs.match(/reloaded the HTTP certificate/g)?.length === 2);
  assert.equal(server.logs.match(/cannot reload/g).length, 1);
});

test("each host of the database URL gets its own line of the password file", async (t) => {
  const home = await scratch();
  const network = new Loopback();
  const postgres = await Postgres.start({ host: await network.host("postgres"), network, folder: home.folder });
  t.after(() => postgres.close().then(home.remove));
  const failedPort = await freePort();
  const servers = `127.0.0.1:${failedPort},127.0.0.1:${postgres.port}`;
  const env = { MUSTER_STORE_URL: `postgres://muster@${servers}/postgres?passfile=${home.file("pgpass")}` };
  const line = (port, password) => `127.0.0.1:${port}:*:muster:${password}\n`;

  await writeFile(home.file("pgpass"), line(failedPort, "another") + line(postgres.port, postgres.password));
  const server = await Server.start({ env });
  t.after(() => server.end());
  assert.ok((await server.user()).id);

  // A host without a line gets the password of the first host.
  await writeFile(home.file("pgpass"), line(failedPort, postgres.password));
  await postgres.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'muster'");
  assert.ok((await server.user()).id);
  await until("the file is reloaded", () => server.logs.includes("reloaded the database password"));
});

test("new connections to PostgreSQL use a rotated password and a rotated authority", async (t) => {
  const [terminal, network] = [await Terminal.open(), new Loopback()];
  const { folder, file } = terminal.home;
  const postgres = await Postgres.start({ host: await network.host("postgres"), network, folder });
  t.after(() => postgres.close().then(() => terminal.close()));
  const renewCertificate = async () => {
    const { cert, key } = await certificate(folder);
    const { uid, gid } = await stat(postgres.data);
    for (const [name, source] of Object.entries({ "server.crt": cert, "server.key": key })) {
      await writeFile(`${postgres.data}/${name}`, await readFile(source), { mode: 0o600 });
      await chown(`${postgres.data}/${name}`, uid, gid);
    }
    const loadedAt = String(await postgres.query("SELECT pg_conf_load_time() WHERE pg_reload_conf()"));
    await until(
      "PostgreSQL reloads",
      async () => String(await postgres.query("SELECT pg_conf_load_time()")) !== loadedAt,
    );
  };
  await postgres.query("ALTER SYSTEM SET ssl = on");
  await renewCertificate();
  await writeFile(file("pgpass"), `*:*:*:muster:${postgres.password}\n`, { mode: 0o600 });
  const url = `postgres://muster@127.0.0.1:${postgres.port}/postgres?passfile=${file("pgpass")}`;
  const server = await Server.start({ env: { MUSTER_STORE_URL: url }, set: [`store.tls_ca=${file("cert.pem")}`] });
  t.after(() => server.end());
  const assertReconnects = async (reloaded) => {
    await postgres.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'muster'");
    await server.user();
    await until(`the ${reloaded} is reloaded`, () => server.logs.includes(`reloaded the database ${reloaded}`));
  };

  const [procedure] = await terminal.examples("docs/node.md", "Rotate the database password");
  await terminal.paste(`ADMIN_URL=${postgres.url} NEW_PASSWORD=second-password\n${procedure}`);
  postgres.password = "second-password";
  await assertReconnects("password");
  await renewCertificate();
  await assertReconnects("certificate");
  assert.doesNotMatch(server.logs, /second-password/);
});
