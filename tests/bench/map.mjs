// How long the console's map takes to load, beside the overview, with 100,000 agents and a million tasks in its period.
//
//   node map.mjs [embedded] [postgres]      TEST_TASKS: 1,000,000

import assert from "node:assert/strict";
import path from "node:path";
import { cookieOf } from "../harness/admin.mjs";
import { Server, sleep } from "../harness/server.mjs";
import { idAt, idIn, numbersBelow, query, urlOf } from "../harness/stored.mjs";
import { atMost, judged, shown } from "./main-job/report.mjs";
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

/** Writes the history straight into the store. It spans 20 hours, and ended two hours ago. */
async function addHistory(server, users) {
  const start = Date.now() - 22 * HOUR_MS;
  const timeOf = (task) => `${start} + (${task}) * ${Math.floor((20 * HOUR_MS) / TASKS)}`;
  const agent = (number) => idAt(server, start, `(${number}) % ${AGENTS}`);
  const ownerCases = users.map((user, index) => `WHEN ${index} THEN CAST(${idIn(server, user)} AS ${idType(server)})`);
  const ownerOf = (number) => `CASE (${number}) % ${USERS} ${ownerCases.join(" ")} END`;
  // Foreign keys and triggers would take PostgreSQL far longer than writing the rows.
  const unchecked = urlOf(server) ? "SET session_replication_role = replica;" : "";
  const insert = (table, count, values) =>
    query(server, `${unchecked} INSERT INTO ${table} ${numbersBelow(count)} SELECT ${values} FROM numbers`);

  await insert(
    `agents (id, owner, name, did, capabilities, pricing_model, base_price, protocol_versions, metadata, status,
      reputation, created_at, updated_at)`,
    AGENTS,
    `${agent("n")}, ${ownerOf("n")}, 'Agent ' || n, 'did:test:' || n, '[]', 'fixed', 0, '[]', '{}', 'active', 2.5, ${start}, ${start}`,
  );

  const client = `n / ${TASKS_PER_AGENT}`;
  const provider = `CASE WHEN n % 10 >= 7 THEN (${client} + 3) % ${LARGE_SELLERS} ELSE ${client} + 1 + n % 2 END`;
  await insert(
    "tasks (id, status, client, client_owner, provider, capability, input, created_at, updated_at, ended_at, has_chunks)",
    TASKS,
    `${idAt(server, timeOf("n"), "n")}, 'completed', ${agent(client)}, ${ownerOf(client)}, ${agent(provider)}, 'old',
      '"${"word ".repeat(40)}"', ${timeOf("n")}, ${timeOf("n")}, ${timeOf("n")}, false`,
  );

  // From here on, `n` is an agent, and `at` is the time of its first task.
  const at = timeOf(`n * ${TASKS_PER_AGENT}`);
  await insert(
    "messages (id, from_agent, to_agent, open, status, guarantee, version, inserted_at, expires_at, kind, payload)",
    AGENTS,
    `${idAt(server, at, "n")}, ${agent("n")}, ${agent("n + 1")}, false, 'acknowledged', 'at_least_once', '1.0', ${at},
      ${start + 100 * HOUR_MS}, 'note', '{}'`,
  );

  const task = idAt(server, at, `n * ${TASKS_PER_AGENT}`);
  const accounts = "ledger_accounts (kind, account, side, holder, balance)";
  await insert(accounts, AGENTS, `'agent', ${agent("n")}, 0, NULL, 0`);
  await insert(accounts, AGENTS, `'escrow', ${task}, 0, ${agent("n")}, 0`);
  for (const [step, kind, debited, credited] of [
    [1, "escrow_hold", `'agent', ${agent("n")}`, `'escrow', ${task}`],
    [2, "escrow_release", `'escrow', ${task}`, `'agent', ${agent("n + 1")}`],
  ]) {
    const entry = idAt(server, `${at} + ${step}`, "n");
    const postings = "ledger_postings (kind, account, side, entry, delta)";
    await insert("ledger_entries (id, kind, operation, at)", AGENTS, `${entry}, '${kind}', '${kind}:' || n, ${at}`);
    await insert(postings, AGENTS, `${debited}, 0, ${entry}, -1000000`);
    await insert(postings, AGENTS, `${credited}, 0, ${entry}, 1000000`);
  }
  if (urlOf(server)) await query(server, "VACUUM ANALYZE");
}

const idType = (server) => (urlOf(server) ? "uuid" : "BLOB");
const median = (numbers) => numbers.toSorted((a, b) => a - b)[numbers.length >> 1];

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

async function waitUntilCounted(server) {
  const begun = performance.now();
  for (;;) {
    const map = await server.ok("GET", "/api/v1/admin/map", { token: server.adminToken });
    if (map.coverage !== "counting") return { map, seconds: (performance.now() - begun) / 1000 };
    await sleep(250);
  }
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

  const firstLoads = { operator: [], user: [] };
  for (let n = 0; n < FIRST_LOADS; n += 1)
    for (const [who, cookie] of Object.entries(cookies)) firstLoads[who].push(await firstLoadMs(server, cookie));

  const { map, seconds } = await waitUntilCounted(server);
  assert.deepEqual(
    [map.coverage, map.totals.hires, map.totals.messages, map.totals.paid],
    ["complete", TASKS, AGENTS, `${AGENTS}`],
  );
  console.log(`${store}: ${map.lines.length + map.omitted.lines} lines were counted in ${shown(seconds)} s`);

  const pages = {
    overview: "",
    map: "map",
    "map of one agent": `map?agent_id=${(await server.ok("GET", "/api/v1/admin/map", users[1])).agents[0].id}`,
    "map of a search": "map?q=agent+777",
  };
  const rows = [];
  for (const [who, cookie] of Object.entries(cookies)) {
    const times = Object.fromEntries(Object.keys(pages).map((name) => [name, []]));
    for (let n = 0; n < LOADS; n += 1)
      for (const [name, page] of Object.entries(pages)) times[name].push(await loadMs(server, cookie, page));

    for (const [page, samples] of Object.entries({ ...times, "first map": firstLoads[who] })) {
      const ratio = median(samples) / median(times.overview);
      const goal = ["map", "first map"].includes(page) ? judged(ratio, atMost(2)) : "";
      rows.push({ who, page, ms: shown(median(samples)), ratio: shown(ratio), goal });
    }
  }
  console.table(rows);
}

const named = ["embedded", "postgres"].filter((store) => process.argv.includes(store));
for (const store of named.length > 0 ? named : ["embedded", "postgres"]) {
  const system = new System();
  await measure(system, store).finally(() => system.close());
}
process.exit();
