// What handled messages and charges cost beside plain tasks and steps. tests/bench/README.md has the method.

import path from "node:path";
import { Server } from "../../harness/server.mjs";
import { atMost, judged, shown } from "../main-job/report.mjs";
import { quantile } from "../main-job/scenarios.mjs";
import { System, UNLIMITED } from "../main-job/systems.mjs";
import { Pair } from "./loads.mjs";

const ROUNDS = Number(process.env.BENCH_ROUNDS ?? 3);
const SCALE = Number(process.env.BENCH_SCALE ?? 1);
const [MESSAGES, OPERATIONS, WAITING] = [1_000, 3_000, 1_000].map((count) => Math.ceil(count * SCALE));
/** Ten times the work costs ten times as much, with a fifth to spare for the machine's noise. */
const GROWTH_GOAL = atMost(12);
const STORES = { embedded: "embedded", postgres: "PostgreSQL" };

const row = (...cells) => console.log(`| ${cells.join(" | ")} |`);

function report(label, measured, against, goal) {
  const ratio = measured / against;
  row(label, shown(measured), shown(against), ratio.toFixed(2), judged(ratio, goal));
}

/** The loads take turns, after a short round that warms the node up. Returns the median cost of each. */
async function alternate(count, ...loads) {
  for (const load of loads) await load(Math.ceil(count / 10));
  const costs = loads.map(() => []);
  for (let round = 0; round < ROUNDS; round += 1) {
    for (const [index, load] of loads.entries()) costs[index].push(await load(count));
  }
  return costs.map((all) => quantile(all, 0.5));
}

async function unitCosts(pair) {
  await pair.startWorker();
  const handling = await alternate(
    MESSAGES,
    (count) => pair.messages(count),
    (count) => pair.tasks(count),
  );
  report("a handled message, against a plain task", ...handling, atMost(1.5));
  const charging = await alternate(
    OPERATIONS,
    (count) => pair.operations("charges", count),
    (count) => pair.operations("steps", count),
  );
  report("a charge, against a step", ...charging, atMost(2));
}

async function growth(newPair, isDeclared) {
  async function totalMs(count) {
    const pair = await newPair();
    if (isDeclared) await pair.declareHandler();
    return count * (await pair.messages(count));
  }
  // The small load runs before and after the large one, because the machine's speed drifts.
  const [beforeMs, largeMs, afterMs] = [await totalMs(WAITING), await totalMs(10 * WAITING), await totalMs(WAITING)];
  const which = isDeclared ? "that wait for a declared handler" : "from before their handler's declaration";
  report(`${shown(10 * WAITING)} messages ${which}, against a tenth`, largeMs, (beforeMs + afterMs) / 2, GROWTH_GOAL);
}

async function measure(store) {
  const system = new System();
  const interrupt = () => system.close().finally(() => process.exit(1));
  process.once("SIGINT", interrupt).once("SIGTERM", interrupt);
  try {
    const env = store === "postgres" ? { MUSTER_STORE_URL: await system.startPostgres() } : {};
    const set = [...UNLIMITED, "limits.mailbox_sender_percent=100"];
    const server = await Server.start({ env, set, dataDir: path.join(system.folder, "data") });
    system.onClose(() => server.end());
    system.count(server.process.pid);
    const newPair = () => Pair.make(system, server);
    console.log();
    row(`CPU time, ms (${STORES[store]})`, "Measured", "Against", "Ratio", "Goal");
    row("---", "---:", "---:", "---:", "---");
    await unitCosts(await newPair());
    for (const isDeclared of [true, false]) await growth(newPair, isDeclared);
  } finally {
    process.off("SIGINT", interrupt).off("SIGTERM", interrupt);
    await system.close();
  }
}

const named = process.argv.slice(2);
if (!named.every((store) => store in STORES) || !(ROUNDS >= 1 && SCALE > 0)) {
  console.error("usage: [BENCH_ROUNDS=3] [BENCH_SCALE=1] scripts/bench fleet [embedded] [postgres]");
  process.exit(2);
}
for (const store of named.length > 0 ? named : Object.keys(STORES)) await measure(store);
process.exit();
