// How long the console's map takes to load, beside the overview, with 100,000 agents and a million tasks in its period.
//
//   node map.mjs [embedded] [postgres]      TEST_TASKS: 1,000,000

import assert from "node:assert/strict";
import path from "node:path";
import { cookieOf } from "../harness/admin.mjs";
import { StoredHistory } from "../harness/history.mjs";
import { Server, sleep } from "../harness/server.mjs";
import { query, urlOf } from "../harness/stored.mjs";
import { atMost, judged, shown } from "./main-job/report.mjs";
import { medians } from "./main-job/scenarios.mjs";
import { System, UNLIMITED } from "./main-job/systems.mjs";

const TASKS = Number(process.env.TEST_TASKS ?? 1_000_000);
/** Each agent hires three others, sends one message and pays for one of its tasks. */
const TASKS_PER_AGENT = 10;
const AGENTS = TASKS / TASKS_PER_AGENT;
const USERS = 10;
/** The agents that get three in ten of all tasks. */
const LARGE_SELLERS = 100;
const HOUR_MS = 3_600_000;
const FIRST_LOADS = 3;
const LOADS = 9;
const NEW_TASKS = 5;
const WAIT_MS_MAX = 600_000;

/** Writes the history straight into the store. It spans 20 hours, and ended two hours ago. */
async function addHistory(server, users) {
  const start = Date.now() - 22 * HOUR_MS;
  const timeOf = (task) => `${start} + (${task}) * ${Math.floor((20 * HOUR_MS) / TASKS)}`;
  const history = new StoredHistory(server, { users, agentCount: AGENTS, start });
  await history.addAgents();

  const client = `n / ${TASKS_PER_AGENT}`;
  const provider = `CASE WHEN n % 10 >= 7 THEN (${client} + 3) % ${LARGE_SELLERS} ELSE ${client} + 1 + n % 2 END`;
  await history.addTasks(TASKS, { from: client, to: provider, at: timeOf("n") });

  // From here on, `n` is an agent, which messages and pays its neighbour at the time of its first task.
  const firstTask = `n * ${TASKS_PER_AGENT}`;
  const toNeighbour = { from: "n", to: "n + 1", at: timeOf(firstTask) };
  await history.addMessages(AGENTS, toNeighbour);
  await history.addPayments(AGENTS, { ...toNeighbour, task: firstTask });
  if (urlOf(server)) await query(server, "VACUUM ANALYZE");
}

async function loadMs(server, cookie, page) {
  const begun = performance.now();
  const { status, text } = await server.request("GET", `/console/${page}`, { headers: { cookie } });
  assert.equal(status, 200, text);
  return performance.now() - begun;
}

/** Restarts the node, so that it has counted nothing. The last hour is empty, so its map only loads the templates. */
async function firstLoadMs(server, cookie) {
  await server.stop();
  await server.startAgain();
  for (const page of ["", "map?period=1h"]) await loadMs(server, cookie, page);
  return loadMs(server, cookie, "map");
}

async function waitForMap(server, isReady) {
  const begun = performance.now();
  while (performance.now() - begun < WAIT_MS_MAX) {
    const map = await server.ok("GET", "/api/v1/admin/map", { token: server.adminToken });
    if (isReady(map)) return { map, seconds: (performance.now() - begun) / 1000 };
    await sleep(250);
  }
  assert.fail("the map has not caught up");
}

/** Returns how long it takes at most until a new task is on the map. */
async function longestLagSeconds(server) {
  const client = await server.agent();
  const provider = await server.agent({ capabilities: ["code"] });
  const task = { provider_agent_id: provider.id, capability: "code" };

  let longest = 0;
  for (let added = 1; added <= NEW_TASKS; added += 1) {
    await server.ok("POST", "/api/v1/tasks", { key: client.key, body: task });
    const { seconds } = await waitForMap(server, (map) => map.totals.hires === TASKS + added);
    longest = Math.max(longest, seconds);
  }
  return longest;
}

async function measure(system, store) {
  const env = store === "postgres" ? { MUSTER_STORE_URL: await system.startPostgres() } : {};
  const server = await Server.start({ env, set: UNLIMITED, dataDir: path.join(system.folder, "data") });
  system.onClose(() => server.end());
  const users = await Promise.all(Array.from({ length: USERS }, () => server.user()));
  const cookies = { operator: await cookieOf(server, server.adminToken), user: await cookieOf(server, users[1].token) };
  await server.stop();
  await addHistory(server, users);
  await server.startAgain();

  const rounds = { operator: [], user: [] };
  for (let n = 0; n < FIRST_LOADS; n += 1)
    for (const [who, cookie] of Object.entries(cookies))
      rounds[who].push({ "first map": await firstLoadMs(server, cookie) });

  const { map, seconds } = await waitForMap(server, ({ coverage }) => coverage !== "counting");
  assert.deepEqual(
    [map.coverage, map.totals.hires, map.totals.messages, map.totals.paid],
    ["complete", TASKS, AGENTS, `${AGENTS}`],
  );
  console.log(`${store}: ${map.lines.length + map.omitted.lines} lines were counted in ${shown(seconds)} s`);

  const { agents } = await server.ok("GET", "/api/v1/admin/map", users[1]);
  const pages = {
    overview: "",
    map: "map",
    "map of one agent": `map?agent_id=${agents.find(({ own }) => own).id}`,
    "map of a counterparty": `map?agent_id=${agents.find(({ own }) => !own).id}`,
    "map of a search": "map?q=agent+777",
    "map of a search for one word": "map?q=7777",
  };
  const rows = [];
  for (const [who, cookie] of Object.entries(cookies)) {
    for (let n = 0; n < LOADS; n += 1)
      for (const [name, page] of Object.entries(pages))
        rounds[who].push({ [name]: await loadMs(server, cookie, page) });

    const times = medians(rounds[who], 1);
    for (const [page, ms] of Object.entries(times)) {
      const ratio = ms / times.overview;
      rows.push({ who, page, ms: shown(ms), ratio: shown(ratio), goal: judged(ratio, atMost(2)) });
    }
  }
  console.table(rows);
  console.log(`${store}: a new task was on the map within ${shown(await longestLagSeconds(server))} s`);
}

const named = ["embedded", "postgres"].filter((store) => process.argv.includes(store));
for (const store of named.length > 0 ? named : ["embedded", "postgres"]) {
  const system = new System();
  await measure(system, store).finally(() => system.close());
}
process.exit();
