// What steps and children cost: Muster in turns with a rival on each store, and Muster at ten times the size.
// run.sh starts this. docs/benchmarks.md has the method, and tests/bench/README.md has the arguments.

import { realpathSync, statfsSync } from "node:fs";
import os from "node:os";
import { root } from "../../chaos/folders.mjs";
import { binary } from "../../harness/server.mjs";
import { atMost, judged, shown } from "../main-job/report.mjs";
import { quantile } from "../main-job/scenarios.mjs";
import { startDbos, startMuster, startRestate, WORKERS } from "./engines.mjs";
import { children, long, manyShort, SCALE } from "./loads.mjs";
import { measure } from "./measure.mjs";

const ROUNDS = Number(process.env.BENCH_ROUNDS ?? 5);
const ROUNDS_MS_MAX = process.env.BENCH_ROUNDS ? Infinity : 90_000;
const TMPFS = 0x01021994;
/** Ten times the work costs ten times as much, with a fifth to spare for the machine's noise. */
const GROWTH_GOAL = atMost(12);
const WRITTEN_GOAL = atMost(10);

const STORES = {
  embedded: { label: "embedded", onPostgres: false, rival: { name: "Restate", start: startRestate } },
  postgres: { label: "PostgreSQL", onPostgres: true, rival: { name: "DBOS", start: startDbos } },
};

const calls = children(1_000, "calls");
/** The heaviest come last, so that what they leave behind slows no other. */
const LOADS = {
  short: { load: manyShort, goal: atMost(0.4) },
  100: { load: long(100), goal: atMost(0.8) },
  1000: { load: long(1_000), goal: atMost(0.8), tenfold: long(10_000) },
  map: { load: children(1_000, "map"), ofRival: calls, goal: atMost(0.6), tenfold: children(10_000, "map") },
  calls: { load: calls, goal: atMost(0.6) },
};
/** `Object.keys` would put the numbers first. */
const LOAD_NAMES = ["short", "100", "1000", "map", "calls"];

const row = (...cells) => console.log(`| ${cells.join(" | ")} |`);
const cell = (figure) => (Number.isFinite(figure) ? shown(figure) : "failed");
const ratioCells = (ratio, goal) => [Number.isFinite(ratio) ? ratio.toFixed(2) : "", judged(ratio, goal)];

function head(...cells) {
  console.log();
  row(...cells);
  row(...cells.map(() => "---"));
}

function musterOn({ label, onPostgres }, build, language) {
  return {
    name: `${build === builds[0] ? "Muster" : build}, ${label}`,
    start: (system) => startMuster(system, { build, onPostgres, language }),
  };
}

/** The engines take turns. Gives each engine's costs in every round. */
async function alternate(engines) {
  const rounds = new Map(engines.map((engine) => [engine, []]));
  const beganMs = performance.now();
  for (let done = 1; done <= ROUNDS; done += 1) {
    for (const engine of engines) rounds.get(engine).push(await measure(engine));
    const withNextRoundMs = ((performance.now() - beganMs) / done) * (done + 1);
    if (withNextRoundMs > ROUNDS_MS_MAX) break;
  }
  return rounds;
}

async function rivals(store) {
  const ours = builds.map((build) => ({
    ...musterOn(store, build, "typescript"),
    loads: loads.map(({ load }) => load),
  }));
  const rival = { ...store.rival, loads: [...new Set(loads.map(({ load, ofRival = load }) => ofRival))] };
  const rounds = await alternate([...ours, rival]);
  const median = (engine, { label }) =>
    quantile(
      rounds.get(engine).flatMap((costs) => costs[label]?.cpuMs ?? []),
      0.5,
    );
  for (const muster of ours) {
    head(`CPU for a run, ms (rounds: ${rounds.get(muster).length})`, muster.name, rival.name, "Ratio", "Goal");
    for (const { load, ofRival = load, goal } of loads) {
      const [ourMs, theirMs] = [median(muster, load), median(rival, ofRival)];
      row(load.label, cell(ourMs), cell(theirMs), ...ratioCells(ourMs / theirMs, goal));
    }
  }
}

async function growthOf(muster, pairs) {
  const inOrder = [...pairs.map(({ load }) => load), ...pairs.map(({ tenfold }) => tenfold)];
  const costs = await measure({ ...muster, loads: inOrder, countsBytes: true });
  head(muster.name, "Measured", "Against", "Ratio", "Goal");
  for (const { load, tenfold } of pairs) {
    const [largeMs, smallMs] = [tenfold, load].map(({ label }) => costs[label]?.cpuMs);
    const label = `CPU for ${tenfold.label}, against a tenth of them, ms`;
    row(label, cell(largeMs), cell(smallMs), ...ratioCells(largeMs / smallMs, GROWTH_GOAL));
  }
  for (const { label, resultBytes } of inOrder.filter((load) => load.resultBytes)) {
    const [writtenMb, resultsMb] = [costs[label]?.bytes / 1e6, resultBytes / 1e6];
    const title = `written for ${label}, against their results, MB`;
    row(title, cell(writtenMb), cell(resultsMb), ...ratioCells(writtenMb / resultsMb, WRITTEN_GOAL));
  }
}

async function growth(store) {
  const pairs = loads.filter(({ tenfold }) => tenfold);
  if (pairs.length === 0) return;
  for (const language of chosen(Object.keys(WORKERS))) {
    for (const build of builds) {
      const { name, start } = musterOn(store, build, language);
      await growthOf({ name: `${name}, ${language}`, start }, pairs);
    }
  }
}

function refuse(message) {
  console.error(message);
  process.exit(2);
}

/** Those that the arguments name, or all if they name none. */
function chosen(names) {
  const named = names.filter((name) => words.includes(name));
  return named.length > 0 ? named : names;
}

const PARTS = { rivals, growth };
const words = process.argv.slice(2);
const others = words.includes("--against") ? words.splice(words.indexOf("--against")).slice(1) : [];
const known = [...[PARTS, STORES, WORKERS].flatMap(Object.keys), ...LOAD_NAMES];
if (!words.every((word) => known.includes(word)) || !(ROUNDS >= 1 && SCALE > 0 && SCALE <= 1)) {
  refuse(`usage: [BENCH_ROUNDS=N] [BENCH_SCALE=1] scripts/bench durable [${known.join("] [")}] [--against BINARY…]`);
}
for (const folder of [root, os.tmpdir()]) {
  if (statfsSync(folder).type === TMPFS) refuse(`${folder} is in memory, where a sync costs nothing; see TMPDIR`);
}
const builds = [binary(), ...others].map((file) => realpathSync(file));
const loads = chosen(LOAD_NAMES).map((name) => LOADS[name]);

for (const part of chosen(Object.keys(PARTS))) {
  for (const store of chosen(Object.keys(STORES))) await PARTS[part](STORES[store]);
}
process.exit();
