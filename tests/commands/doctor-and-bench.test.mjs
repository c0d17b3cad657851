// `muster doctor` and `muster bench`.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readdir, readFile, writeFile } from "node:fs/promises";
import http from "node:http";
import { describe, test } from "node:test";
import { trackServers } from "../harness/cleanup.mjs";
import { certificate, filesIn, muster, scratch } from "../harness/cli.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { freePort } from "../harness/server.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { TlsServer } from "../harness/tls.mjs";

const { start, keepServer } = trackServers();

async function temporary(t) {
  const files = await scratch();
  t.after(files.remove);
  return files;
}

/** The findings as lines. Every problem must have advice, and only failures may fail the command. */
async function doctor(...args) {
  const { code, stdout, stderr } = await muster(["doctor", "--json", ...args]);
  const findings = JSON.parse(stdout);
  for (const { status, advice } of findings) assert.equal(Boolean(advice), ["warn", "fail"].includes(status), stdout);
  assert.equal(code, Number(findings.some(({ status }) => status === "fail")), stderr);
  return findings.map(({ status, check, detail }) => `${status} ${check} ${detail}`).join("\n");
}

const set = (...settings) => settings.flatMap((setting) => ["--set", setting]);

test("doctor checks settings and descriptors, and creates nothing", async (t) => {
  const files = await temporary(t);
  assert.doesNotMatch(
    await doctor("--data-dir", files.file("new"), ...set("limits.connections_max=10")),
    /^(warn|fail)/m,
  );
  assert.deepEqual(await readdir(files.folder), []);
  assert.match(await doctor(...set("limits.connections_max=4000000000")), /warn descriptors/);
  assert.match(await doctor(...set("http.lissten=x")), /fail configuration http.lissten/);
  assert.match(await doctor("--listen", "0.0.0.0:4000"), /fail configuration .*allow_plaintext/);
  assert.match(await doctor(...set("http.allow_plaintext=true")), /warn balancer no proxy/);
  assert.match(await doctor(...set("tasks.retention_ms=30")), /fail configuration tasks.retention_ms: 30 is ambiguous/);
  assert.match(await doctor(...set("tasks.retention_ms=6h")), /warn retention .*idempotency key/);
  assert.doesNotMatch(await doctor(...set("tasks.retention_ms=1d")), /warn retention/);

  const risky = await doctor(...set("stream.ack=memory", "http.allow_plaintext=true"));
  assert.match(risky, /warn streams.*skip balancer http.public_url/s);
});

test("doctor reads the store of a running, killed or stopped node without changing it, and finds damage", async (t) => {
  const dataDir = (await temporary(t)).file("a ?#% b");
  const server = await start({ dataDir, env: { MUSTER_STORE_URL: undefined } });
  assert.match(await doctor("--data-dir", dataDir), /ok store .*intact/);
  for (const end of [() => server.kill(), () => server.startAgain().then(() => server.stop())]) {
    await end();
    const before = await filesIn(dataDir);
    assert.match(await doctor("--data-dir", dataDir), /ok store .*intact/);
    const after = await filesIn(dataDir);
    assert.deepEqual(
      after.map(({ name, bytes }, n) => [name, before[n]?.bytes.equals(bytes)]),
      before.map(({ name }) => [name, true]),
    );
  }
  const copy = await temporary(t);
  const file = copy.file("muster.db");
  await muster(["backup", file, "--data-dir", dataDir]);
  await writeFile(file, (await readFile(file)).fill(7, 4_096, 8_192));
  assert.match(await doctor("--data-dir", copy.folder), /fail store .*(damaged|malformed)/);
  assert.match(await doctor("--data-dir", file), /fail store .*Not a directory/);
});

test("doctor checks certificates against their key, the date and the cluster's CA", async (t) => {
  const files = await temporary(t);
  const { cert, key } = await certificate(files.folder);
  for (const ca of ["ours", "other"]) await muster(["cluster", "cert", files.file(ca), "--node", "a"]);
  const https = (keyFile) => doctor(...set(`http.tls_certificate=${cert}`, `http.tls_key=${keyFile}`));
  assert.match(await https(key), /warn certificates .*expires in 47h/);
  assert.match(await https(files.file("ours/a-key.pem")), /fail certificates .*does not match/);
  await writeFile(cert, execFileSync("openssl", ["x509", "-in", cert, "-signkey", key, "-days", "0"]));
  assert.match(await https(key), /fail certificates .*expired/);
  const node = set(
    "cluster.node=a",
    "cluster.listen=127.0.0.1:4100",
    `cluster.certificate=${files.file("ours/a.pem")}`,
    `cluster.key=${files.file("ours/a-key.pem")}`,
  );
  assert.match(await doctor(...node, ...set(`cluster.ca=${files.file("ours/ca.pem")}`)), /ok certificates/);
  assert.match(
    await doctor(...node, ...set(`cluster.ca=${files.file("other/ca.pem")}`)),
    /fail certificates .*cluster.ca/,
  );
});

test("doctor finds a proxy that drops upgrades, a wrong clock and a dead address", async (t) => {
  const server = await start({ set: ["drills.enabled=true"] });
  assert.match(await doctor("--url", server.url), /ok balancer WebSocket.*\nwarn balancer \/metrics.*\nok clock/);
  const proxy = http.createServer(async (request, response) => {
    const { status, text } = await server.request("GET", request.url);
    response.writeHead(status).end(text);
  });
  await new Promise((resolve) => proxy.listen(0, "127.0.0.1", resolve));
  t.after(() => proxy.close());
  assert.match(await doctor("--url", `127.0.0.1:${proxy.address().port}`), /fail balancer a WebSocket/);
  await server.advanceClock(HOUR_MS);
  assert.match(await doctor("--url", server.url), /fail clock \d{7} ms behind/);
  assert.match(await doctor("--url", `127.0.0.1:${await freePort()}`), /fail balancer/);
});

describe("with PostgreSQL and a balancer", () => {
  const world = onCluster({ count: 1 });

  test("doctor checks both, migrates nothing and prints no password", async () => {
    const url = new URL(world.cluster.postgres.url);
    const found = await doctor("--store", url.href, "--url", world.front.url);
    assert.match(found, /ok store PostgreSQL .*Muster's tables.*ok clock .*PostgreSQL.*ok balancer WebSocket/s);
    assert.doesNotMatch(found, /^fail/m);
    url.pathname = "template1";
    assert.match(
      await doctor("--store", url.href, ...set("limits.store_connections_max=99999")),
      /warn store PostgreSQL allows/,
    );
    assert.match(await doctor("--store", url.href), /no tables yet/);
    Object.assign(url, { password: "do-not-print", port: await freePort() });
    const unreachable = await doctor("--store", url.href);
    assert.match(unreachable, /fail store/);
    assert.doesNotMatch(unreachable, /do-not-print/);
  });
});

async function bench(args, env) {
  const { code, stdout, stderr } = await muster(["bench", "--json", "--streams", "3", ...args], { env });
  assert.equal(code, 0, stderr);
  assert.doesNotMatch(stderr, /failed/);
  const rows = JSON.parse(stdout);
  for (const row of rows) assert.ok(row.p50_ms > 0 && row.p50_ms <= row.p99_ms && row.p99_ms <= row.max_ms, stdout);
  return rows.map(({ count }) => count);
}

test("bench uses a node of its own despite MUSTER_URL, keeps its bounds and leaves nothing", async (t) => {
  const { folder } = await temporary(t);
  const env = { TMPDIR: folder, MUSTER_URL: `127.0.0.1:${await freePort()}` };
  assert.deepEqual(await bench(["--chunks", "100", "--seconds", "20"], env), [100, 100]);
  const [paced] = await bench(["--rate", "5", "--seconds", "1"], env);
  assert.ok(paced <= 15, `${paced}`);
  assert.deepEqual(await readdir(folder), []);
  assert.match((await muster(["bench", "--streams", "201"])).stderr, /1\.\.=200/);
});

test("bench --url measures that node over TLS and retires what it created", async (t) => {
  const made = await certificate((await temporary(t)).folder);
  const server = keepServer(await TlsServer.start({ certificate: made }));
  const target = ["--url", server.url, "--token", server.adminToken];
  assert.match((await muster(["bench", ...target])).stderr, /--ca FILE/);
  assert.deepEqual(await bench([...target, "--ca", made.cert, "--chunks", "30"]), [30, 30]);
  const list = (name) => server.ok("GET", `/api/v1/admin/${name}`, { token: server.adminToken });
  assert.deepEqual(
    (await list("tasks")).map(({ status }) => status),
    Array(3).fill("completed"),
  );
  assert.deepEqual(
    (await list("agents")).map(({ status }) => status),
    Array(4).fill("inactive"),
  );
  assert.deepEqual(
    (await list("keys")).filter((key) => !key.revoked_at),
    [],
  );
});
