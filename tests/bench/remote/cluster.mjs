// Nodes in cluster mode on a remote database, with owners, their workers and their callers.

import { Client } from "muster-agents/client";
import { freePort, Server } from "../../harness/server.mjs";
import { together } from "../main-job/scenarios.mjs";
import { UNLIMITED } from "../main-job/systems.mjs";

/** Nobody reaches these limits, so only their bookkeeping is measured. */
export const RULES = {
  "no rule": [],
  "both rules": [
    { per: "org", running: 10_000 },
    { per: "org", use: { tokens: "1000000000" }, every: "day", then: "fail" },
  ],
  "fleet-wide rate": [{ use: { requests: "100000000" }, every_ms: 60_000 }],
};

export async function startNodes(system, count, settings = []) {
  const env = { MUSTER_STORE_URL: await system.startPostgres() };
  const links = await together(count, async () => `127.0.0.1:${await freePort()}`);
  return together(count, async (index) => {
    const cluster = [`cluster.node=n${index}`, `cluster.listen=${links[index]}`, `cluster.peers=${links.join()}`];
    const node = await Server.start({ env, set: [...UNLIMITED, ...cluster, ...settings] });
    system.onClose(() => node.end());
    return node;
  });
}

async function addOwner([node, ...others], rules) {
  const owner = await node.user();
  const [site, worker] = [await node.agent({ owner }), await node.agent({ owner, capabilities: ["chat"] })];
  for (const [index, body] of rules.entries()) await node.ok("PUT", `/api/v1/rules/r${index}`, { key: site.key, body });
  return {
    clients: [node, ...others].map(({ url }) => new Client({ url, key: site.key })),
    connections: [node, ...others].map(({ url }) => ({ url, key: worker.key })),
  };
}

/** Returns a function that submits a task as one caller, and waits for its result. Each caller is an organisation. */
export async function startCluster(system, { nodes: count, owners: ownerCount = 1, rules = [] }) {
  const nodes = await startNodes(system, count);
  system.nodes = nodes;
  const owners = await together(ownerCount, () => addOwner(nodes, rules));
  const connections = owners.flatMap((owner) => owner.connections);
  await system.fork(new URL("worker.mjs", import.meta.url), { connections, slots: 200 });
  return async (caller, input) => {
    const client = owners[Math.floor(caller / count) % ownerCount].clients[caller % count];
    await (await client.submit("chat", input, { tags: { org: `org-${caller}` } })).result();
  };
}
