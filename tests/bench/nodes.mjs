// What a cluster costs as it grows: while it is idle, and for each agent that joins.
//
//   node nodes.mjs [COUNT…]

import assert from "node:assert/strict";
import { Cluster } from "../chaos/cluster.mjs";
import { forget, runFolder } from "../chaos/folders.mjs";
import { Line } from "../harness/queues.mjs";
import { sleep } from "../harness/server.mjs";
import { medians, together } from "./main-job/scenarios.mjs";
import { cpuMs } from "./main-job/systems.mjs";

const ROUNDS = 5;
const JOINS = 4_000;
const AT_ONCE = 32;
/** By then a node has closed its spare connections. */
const SETTLED_MS = 60_000;
/** By then PostgreSQL has cached its plans for most of the nodes' polls. */
const WARM_MS = 120_000;

async function join(node, agent, topic) {
  const { socket, joined } = await Line.open(node, agent, { topic, keeps: false });
  assert.equal(joined.reason, undefined);
  return socket;
}

async function cpuMsDuring(pids, work) {
  const total = () => pids.reduce((sum, pid) => sum + cpuMs(pid), 0);
  const before = total();
  await work();
  return total() - before;
}

/** Includes all else that the nodes do meanwhile, and for two seconds afterwards. */
async function joinCpuMs(nodes, groups) {
  const sockets = [];
  await sleep(2_000);
  const ms = await cpuMsDuring(
    nodes.map((node) => node.child.pid),
    async () => {
      for (const group of groups) {
        sockets.push(
          ...(await Promise.all(
            group.map((agent, at) => join(nodes[(sockets.length + at) % nodes.length], agent, `agent:${agent.id}`)),
          )),
        );
      }
      await sleep(2_000);
    },
  );
  for (const socket of sockets) socket.terminate();
  return ms / JOINS;
}

async function register(node) {
  const groups = [];
  while (groups.length < JOINS / AT_ONCE) groups.push(await together(AT_ONCE, () => node.agent()));
  return groups;
}

/** The longest time until a watcher on every node has seen a join, while one node gets 20 a second. */
async function seenEverywhereMs(nodes) {
  const [watcher, ...agents] = await together(41, () => nodes[0].agent());
  const sockets = await Promise.all(nodes.map((node) => join(node, watcher, "agents:discovery")));
  const watchers = [...sockets];
  await sleep(1_000);
  const times = await together(agents.length, async (at) => {
    await sleep(50 * at);
    const seen = watchers.map(
      (socket) =>
        new Promise(
          (resolve) =>
            void socket.setMaxListeners(0).on("message", (frame) => frame.includes(agents[at].id) && resolve()),
        ),
    );
    const beganMs = performance.now();
    sockets.push(await join(nodes[0], agents[at], `agent:${agents[at].id}`));
    await Promise.all(seen);
    return performance.now() - beganMs;
  });
  for (const socket of sockets) socket.terminate();
  return Math.round(Math.max(...times));
}

async function measureIdle({ nodes, postgres }) {
  await sleep(WARM_MS);
  const msPerS = async (servers) =>
    (await cpuMsDuring(
      servers.map(({ child }) => child.pid),
      () => sleep(15_000),
    )) / 15;
  const rounds = [];
  while (rounds.length < ROUNDS) {
    const [idleDatabaseMsPerS, idleNodesMsPerS] = await Promise.all([[postgres], nodes].map(msPerS));
    rounds.push({ idleDatabaseMsPerS, idleNodesMsPerS });
  }
  return rounds;
}

async function measureJoins({ nodes, postgres }, isLast) {
  const figures = {
    seenEverywhereMs: await seenEverywhereMs(nodes),
    joinCpuMs: await joinCpuMs(nodes, await register(nodes[0])),
  };
  if (!isLast) return figures;
  await sleep(SETTLED_MS);
  return {
    ...figures,
    idleConnections: Number(
      await postgres.query("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'muster'"),
    ),
  };
}

/** Each round needs a new one, because agents cause work long after they have left. */
async function onNewCluster(count, measure) {
  const folder = runFolder("nodes");
  const cluster = await Cluster.start({
    count,
    folder,
    network: "loopback",
    redis: false,
    balancer: false,
    set: ["limits.agent_return_ms=1000", "limits.store_connections_max=8"],
  });
  const figures = await measure(cluster).finally(() => cluster.close());
  forget(folder);
  return figures;
}

const counts = process.argv.length > 2 ? process.argv.slice(2).map(Number) : [3, 24];
const results = await Promise.all(
  counts.map(async (count) => ({ count, rounds: await onNewCluster(count, measureIdle) })),
);
for (let round = 1; round <= ROUNDS; round += 1) {
  for (const { count, rounds } of results)
    rounds.push(await onNewCluster(count, (cluster) => measureJoins(cluster, round === ROUNDS)));
}
console.table(Object.fromEntries(results.map(({ count, rounds }) => [`${count} nodes`, medians(rounds, 2)])));
process.exit();
