// A cluster grows and shrinks without a change to the nodes that stay. Everything runs over IPv6.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";
import { Node } from "../chaos/cluster.mjs";
import { forget, runFolder } from "../chaos/folders.mjs";
import { Loopback } from "../chaos/network.mjs";
import { Postgres, Redis, secret } from "../chaos/services.mjs";
import { muster } from "../harness/cli.mjs";
import { WITHOUT_IPV6 } from "../harness/ipv6.mjs";
import { freePort, NO_CERTIFICATES, until } from "../harness/server.mjs";

const wrap = (words) => words;

/** Returns the sum of the samples whose names and labels start with `prefix`. */
async function metric(node, prefix) {
  const { text } = await node.request("GET", "/metrics");
  const samples = text.split("\n").filter((line) => line.startsWith(prefix));
  return samples.reduce((sum, line) => sum + Number(line.split(" ").at(-1)), 0);
}

test("nodes join with the shared certificate, and leave without a warning", { skip: WITHOUT_IPV6 }, async (t) => {
  const folder = runFolder("growing");
  const nodes = [];
  const place = { host: { address: "::1", wrap }, network: new Loopback(), folder };
  const postgres = await Postgres.start(place);
  const redis = await Redis.start(place);
  t.after(async () => {
    await Promise.all(nodes.map((node) => node.kill()));
    await Promise.all([postgres.close(), redis.close()]);
    forget(folder);
  });
  const made = await muster(["cluster", "cert", folder, "--all-nodes"]);
  assert.equal(made.code, 0, made.stderr);

  const env = {
    ...NO_CERTIFICATES,
    MUSTER_ADMIN_TOKEN: `op_${secret()}`,
    MUSTER_STORE_URL: `postgres://muster:${postgres.password}@[::1]:${postgres.port}/postgres`,
    MUSTER_CLUSTER_REDIS_URL: `redis://:${redis.password}@[::1]:${redis.port}`,
    MUSTER_CLUSTER_SECRET: secret(),
    MUSTER_CLUSTER_CA: `${folder}/ca.pem`,
    MUSTER_CLUSTER_CERTIFICATE: `${folder}/nodes.pem`,
    MUSTER_CLUSTER_KEY: `${folder}/nodes-key.pem`,
    MUSTER_LOG_LEVEL: "info,muster_cluster::links::connections=debug",
  };
  async function add(advertisedIp) {
    const name = `muster-${nodes.length}`;
    const linkPort = await freePort();
    const node = new Node(name, {
      host: { address: "[::1]", wrap },
      port: await freePort(),
      folder,
      adminToken: env.MUSTER_ADMIN_TOKEN,
      set: [],
      env: {
        ...env,
        MUSTER_CLUSTER_NODE: name,
        MUSTER_CLUSTER_LISTEN: `[::]:${linkPort}`,
        MUSTER_CLUSTER_ADVERTISE: `[${advertisedIp}]:${linkPort}`,
        ...(nodes.length > 0 && { MUSTER_CLUSTER_PEERS: `[::1]:${nodes[0].linkPort}` }),
      },
    });
    nodes.push(Object.assign(node, { linkPort }));
    node.launch();
    await node.ready();
    return node;
  }

  const first = await add("::1");
  const added = [await add("::1"), await add("127.0.0.1")];
  for (const node of nodes) {
    const directLinks = () => metric(node, 'muster_cluster_links{transport="direct"');
    await until(`${node.name} has two direct links`, async () => (await directLinks()) === 2);
    await until(`${node.name} has reached Redis`, async () => (await metric(node, "muster_cluster_redis_up")) === 1);
  }

  const brokenCount = () => metric(first, 'muster_cluster_connections_total{outcome="broken"');
  const brokenBefore = await brokenCount();
  const logLengthBefore = (await readFile(first.log, "utf8")).length;
  await Promise.all(added.map((node) => node.stop()));
  const logLines = async () => (await readFile(first.log, "utf8")).slice(logLengthBefore).split("\n");
  for (const { name, linkPort } of added) {
    const isFailedDial = (line) => line.includes("cannot connect") && line.includes(`:${linkPort}`);
    await until(`the address of ${name} is dialled in vain`, async () => (await logLines()).some(isFailedDial));
  }

  assert.deepEqual(await first.membersUp(), [first.name]);
  assert.deepEqual([await first.isReady(), (await first.view()).isolated], [true, false]);
  assert.equal(await brokenCount(), brokenBefore);
  assert.deepEqual(
    (await logLines()).filter((line) => line.includes("cannot connect to another node; retrying")),
    [],
  );
});
