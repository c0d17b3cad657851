// Installs the chart's cluster under Podman, and scales it from 2 to 4 to 2 pods under load. It prints what it counted.
// pods.test.mjs runs this in new namespaces, so that its network and its processes end with it.
//
//   scale-chart.mjs IPv4|IPv6 IMAGE_ARCHIVE LOG_FOLDER [CHART_VALUE=…]…

import assert from "node:assert/strict";
import { readdir, readFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import YAML from "yaml";
import { Postgres, Redis, secret } from "../../chaos/services.mjs";
import { binary, Server, until } from "../../harness/server.mjs";
import { metric } from "../../harness/streams.mjs";
import { deploy, run } from "../lib/files.mjs";
import { authority, PodNetwork } from "../lib/pods/network.mjs";
import { loadImage } from "../lib/pods/podman.mjs";
import { Release } from "../lib/pods/release.mjs";
import { LibraryStream, RestStream } from "../lib/pods/streams.mjs";

const NAMESPACE = "agents";
const OWNER_ROLE = "schema_owner";
const NODE_ROLE = "muster_node";

const [family, archive, folder, ...extraValues] = process.argv.slice(2);
const operatorToken = `op_${secret()}`;
const streams = [];

/** Starts PostgreSQL and Redis, and returns their URLs. Only the owner's role can create anything in the database. */
async function startStores(network) {
  const placement = async () => ({
    host: { address: await network.addLocalAddress() },
    network: { port: (usual) => usual },
    folder,
  });
  const postgres = await Postgres.start(await placement());
  const redis = await Redis.start(await placement());

  const createRole = async (role) => {
    const password = secret();
    await postgres.query(`CREATE ROLE ${role} LOGIN PASSWORD '${password}'`);
    return `postgres://${role}:${password}@${authority(postgres.address, postgres.port)}/fleet`;
  };
  const ownerUrl = await createRole(OWNER_ROLE);
  const nodeUrl = await createRole(NODE_ROLE);
  await postgres.query(`CREATE DATABASE fleet OWNER ${OWNER_ROLE}`);

  return { ownerUrl, nodeUrl, redisUrl: `redis://:${redis.password}@${authority(redis.address, redis.port)}` };
}

/** The Secrets that deploy/README.md asks for. */
async function createSecrets({ ownerUrl, nodeUrl, redisUrl }) {
  const certificates = path.join(os.tmpdir(), "certificates");
  await run(binary(), ["cluster", "cert", certificates, "--all-nodes"]);
  const read = (name) => readFile(path.join(certificates, name), "utf8");

  return {
    "muster-operator": { token: operatorToken },
    "muster-migration": { "postgres-url": ownerUrl },
    "muster-stores": { "postgres-url": nodeUrl, "redis-url": redisUrl },
    "muster-cluster": { secret: secret() },
    "muster-cluster-tls": {
      "ca.crt": await read("ca.pem"),
      "tls.crt": await read("nodes.pem"),
      "tls.key": await read("nodes-key.pem"),
    },
  };
}

/** Every setting and probe keeps the chart's default. So does the image's tag, which must therefore be the archive's. */
async function renderChart(image) {
  const values = [
    `image.repository=${image.split(":")[0]}`,
    "cluster.enabled=true",
    "migration.enabled=true",
    `migration.grantTo=${NODE_ROLE}`,
    ...extraValues,
  ];
  const chart = path.join(deploy, "helm/muster");
  const { stdout } = await run("helm", ["template", "muster", chart, `--namespace=${NAMESPACE}`, `--set=${values}`]);

  // Kubernetes reads YAML 1.1, in which a mode such as 0440 is octal.
  return YAML.parseAllDocuments(stdout, { version: "1.1" }).map((document) => document.toJS());
}

function serverAt(url) {
  return Object.assign(new Server(), { url, ws: url.replace("http", "ws"), adminToken: operatorToken });
}

const portOf = (pod, name) => serverAt(`http://${authority(pod.address, pod.port(name))}`);

/** Reads from the kernel what a node's process is allowed to do, and which addresses it has. */
async function assertConfined(pod) {
  const { stdout } = await run("podman", ["inspect", "--format={{.State.Pid}}", pod.name]);
  const read = (name) => readFile(`/proc/${stdout.trim()}/${name}`, "utf8");

  const status = await read("status");
  for (const line of [/^Uid:\s+65532\s/m, /^CapBnd:\s+0+$/m, /^NoNewPrivs:\s+1$/m, /^Seccomp:\s+2$/m]) {
    assert.match(status, line);
  }
  assert.match(await read("mounts"), /^\S+ \/ \S+ ro,/m);
  assert.equal(/^eth0/m.test(await read("net/route")), family === "IPv4", "whether the pod has an IPv4 route");
}

async function assertCannotChangeSchema(url) {
  for (const statement of ["CREATE TABLE extra ()", "ALTER TABLE tasks ADD COLUMN extra text"]) {
    await assert.rejects(run("psql", ["--no-psqlrc", "--command", statement, url]), /permission denied|must be owner/);
  }
}

/** Redis would carry the traffic of nodes that cannot reach each other, so each link must also be direct. */
async function untilAllAreLinked(pods) {
  for (const pod of pods) {
    const expected = pods.map(({ name }) => (name === pod.name ? `${name} self` : `${name} direct`));
    await until(`${pod.name} sees ${expected.join(", ")}`, async () => {
      const { nodes } = await portOf(pod, "http").ok("GET", "/api/v1/admin/cluster", { token: operatorToken });
      const seen = nodes
        .filter(({ state }) => state === "up")
        .map(({ name, transport, is_self }) => `${name} ${is_self ? "self" : transport}`);
      return seen.sort().join() === expected.join();
    });
  }
}

/** Starts streams that are written at each pod and read at the next. */
async function addStreams(release) {
  const { pods } = release;
  for (const [ordinal, pod] of pods.entries()) {
    const writeTo = serverAt(await release.urlForClient(pod));
    const readFrom = serverAt(await release.urlForClient(pods[(ordinal + 1) % pods.length]));
    streams.push(await LibraryStream.start(writeTo, readFrom), await RestStream.start(writeTo, readFrom));
  }
}

async function chunkCounts(pod) {
  const metrics = portOf(pod, "metrics");
  return {
    appended: await metric(metrics, "muster_chunks_appended_total"),
    delivered: await metric(metrics, "muster_chunks_delivered_total"),
  };
}

/** Every stream advances, and meanwhile each pod both stores chunks and delivers them to readers. */
async function assertAllServe(pods) {
  const before = await Promise.all(pods.map(chunkCounts));
  await Promise.all(streams.map((stream) => stream.flows()));

  for (const [ordinal, pod] of pods.entries()) {
    await until(`${pod.name} stores and delivers chunks`, async () => {
      const { appended, delivered } = await chunkCounts(pod);
      return appended > before[ordinal].appended && delivered > before[ordinal].delivered;
    });
  }
}

/** This also catches background work for which the nodes' role lacks a privilege. */
async function assertNoErrorsLogged() {
  const podLogs = (await readdir(folder)).filter((name) => /^muster-.*\.log$/.test(name));
  assert.equal(podLogs.length, 5, "the Job and four nodes");
  for (const name of podLogs) {
    const lines = (await readFile(path.join(folder, name), "utf8")).split("\n");
    const errors = lines.filter((line) => /"level":"ERROR"|permission denied|must be owner/.test(line));
    assert.deepEqual(errors, [], name);
  }
}

const network = await PodNetwork.create(family, folder);
const stores = await startStores(network);
const image = await loadImage(archive, os.tmpdir());
const release = new Release({ namespace: NAMESPACE, secrets: await createSecrets(stores), network, folder });

await release.install(await renderChart(image));
await assertConfined(release.pods[0]);
await assertCannotChangeSchema(stores.nodeUrl);

const steps = [];
for (const replicas of [2, 4, 2]) {
  const begun = performance.now();
  await release.scale(replicas);
  const seconds = Math.round((performance.now() - begun) / 1_000);

  await untilAllAreLinked(release.pods);
  await addStreams(release);
  await assertAllServe(release.pods);
  steps.push({ replicas, seconds, streams: streams.length });
}

let chunks = 0;
for (const count of await Promise.all(streams.map((stream) => stream.finish()))) chunks += count;
assert.deepEqual(release.readinessLosses, [], "pods that stay must stay ready");
await assertNoErrorsLogged();

console.log(JSON.stringify({ steps, chunks }));
process.exit();
