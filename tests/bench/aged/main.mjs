// What lists, filters and console pages read at 10,000 tasks and at a million.
//
//   node main.mjs [embedded] [postgres]      TEST_TASKS: 1,000,000; BENCH_ALL=1 prints every request

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import path from "node:path";
import { Server } from "../../harness/server.mjs";
import { query } from "../../harness/stored.mjs";
import { atMost, judged, shown } from "../main-job/report.mjs";
import { System, UNLIMITED } from "../main-job/systems.mjs";
import { Copier, REAL_TASKS, Tenant } from "./history.mjs";
import { requestsOf } from "./requests.mjs";

const pg = createRequire(new URL("../main-job/", import.meta.url))("pg");

const SIZES = [10_000, Number(process.env.TEST_TASKS ?? 1_000_000)];
/** The node's periodic jobs only add to a request's cost, so the lowest of some tries is its own. */
const TRIES = 3;
const FAR_ABOVE_JOBS_PAGES = 20_000;
const SQLITE_PAGE_BYTES = 4_096;

function usualTask(n) {
  const options = { tags: { org: `org-${n % 50}`, plan: "pro" }, user: "regular" };
  if (n % 4 === 0) return ["chat", "Hello", { ...options, conversation: `talk-${n % 200}` }];
  return ["chat", n % 2 ? { fails: "Timeout" } : {}, options];
}

const rareTask = (n) => [
  "rare",
  n % 2 ? { fails: "Rare" } : { calls: true },
  { tags: { order: `${n}` }, user: "rare" },
];

async function startPostgres(system) {
  const url = await system.startPostgres();
  await system.postgres.query("ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements");
  await system.postgres.query("ALTER SYSTEM SET max_wal_size = '4GB'");
  await system.postgres.kill();
  await system.postgres.launch();
  await system.postgres.query("CREATE SCHEMA statistics; CREATE EXTENSION pg_stat_statements SCHEMA statistics");
  system.statistics = new pg.Client(url).on("error", () => undefined);
  await system.statistics.connect();
  return url;
}

async function postgresPages(statistics, send) {
  await statistics.query("SELECT statistics.pg_stat_statements_reset()");
  await send();
  const { rows } = await statistics.query(`SELECT sum(shared_blks_hit + shared_blks_read) AS pages
    FROM statistics.pg_stat_statements WHERE query NOT LIKE '%statistics.%'`);
  return Number(rows[0].pages);
}

/** A write by another process empties SQLite's caches, so the node then reads each page that it needs from its file. */
async function sqlitePages(server, send) {
  const bytesRead = () => Number(/rchar: (\d+)/.exec(readFileSync(`/proc/${server.process.pid}/io`, "utf8"))[1]);
  await query(server, "INSERT INTO cache_resets VALUES (1)");
  const before = bytesRead();
  await send();
  return (bytesRead() - before) / SQLITE_PAGE_BYTES;
}

async function pagesOf({ statistics }, server, send) {
  let pages = Infinity;
  for (let n = 0; n < TRIES; n += 1) {
    pages = Math.min(pages, await (statistics ? postgresPages(statistics, send) : sqlitePages(server, send)));
    if (pages > FAR_ABOVE_JOBS_PAGES) break;
  }
  return Math.max(1, Math.round(pages));
}

async function measure(system, store) {
  const env = store === "postgres" ? { MUSTER_STORE_URL: await startPostgres(system) } : {};
  const server = await Server.start({ env, set: UNLIMITED, dataDir: path.join(system.folder, "data") });
  system.onClose(() => server.end());
  const [large, small, copier] = [await Tenant.add(server), await Tenant.add(server), new Copier(server)];
  const whileStopped = (act) =>
    server
      .stop()
      .then(act)
      .then(() => server.startAgain());
  await large.run(REAL_TASKS, usualTask);
  await large.sendMessages(REAL_TASKS);
  await whileStopped(() => copier.keepOriginals());
  await query(server, "CREATE TABLE cache_resets (one integer)");
  const [parent] = await large.run(30, rareTask);
  await small.run(30, usualTask);
  const requests = await requestsOf({ server, large, small, parent });
  const costs = requests.map(() => []);
  for (const size of SIZES) {
    await whileStopped(() => copier.copyUntil(size / REAL_TASKS - 1));
    for (const [index, [name, target, headers]] of requests.entries()) {
      const send = async () => {
        const { status, text } = await server.request("GET", target, { headers });
        assert.equal(status, 200, `${name}: ${text}`);
      };
      costs[index].push(await pagesOf(system, server, send));
    }
  }
  return requests.map(([request], index) => ({
    request,
    costs: costs[index],
    ratio: costs[index][1] / costs[index][0],
  }));
}

const named = ["embedded", "postgres"].filter((store) => process.argv.includes(store));
for (const store of named.length > 0 ? named : ["embedded", "postgres"]) {
  const system = new System();
  const rows = await measure(system, store).finally(() => system.close());
  rows.sort((a, b) => b.ratio - a.ratio);
  console.log(`${store}: ${rows.length} requests; the median ratio is ${shown(rows[rows.length >> 1].ratio)}`);
  console.table(
    rows
      .filter(({ ratio }, index) => process.env.BENCH_ALL || index < 10 || ratio > 3)
      .map(({ request, costs, ratio }) => ({
        request,
        ...Object.fromEntries(SIZES.map((size, n) => [`pages at ${size}`, shown(costs[n])])),
        ratio: shown(ratio),
        goal: judged(ratio, atMost(3)),
      })),
  );
}
process.exit();
