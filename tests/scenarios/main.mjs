// `scripts/chaos scenarios`: runs generated scenarios, and shrinks one for each kind of violation that it finds.

import { randomInt } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import path from "node:path";
import { parseArgs } from "node:util";
import { forget, runFolder } from "../chaos/folders.mjs";
import { changesCode, handlesErrors, hasSeller, isLongRunning, varies } from "./lib/generate.mjs";
import { Checkout, withoutRust } from "./lib/release.mjs";
import { byKind, describe } from "./lib/report.mjs";
import { LANGUAGES } from "./lib/scenario.mjs";
import { SCENARIOS } from "./lib/suite.mjs";
import { MARKETS } from "./owners/suite.mjs";

const USAGE = `Usage: scripts/chaos scenarios [OPTION]… [FILE]…

  --seed N             the first seed; random by default
  --count N            how many scenarios to run, with consecutive seeds (1000)
  --library NAME       ${LANGUAGES.join(", ")}; by default the seed chooses
  --store NAME         embedded or postgres; by default both, and every eighth batch on a cluster
  --cluster            run all on three nodes, two of which are killed in turn
  --owners             run markets of three or more owners instead of single handlers
  --market             run only the seeds whose scenarios deal with another owner
  --long-running       run only the seeds whose scenarios have cleanups and drains
  --errors             run only the seeds whose scenarios branch on errors, undo steps or vary their inputs
  --changes            run only the seeds whose scenarios deploy changed code
  --varying            run only the seeds whose scenarios have text or inputs that differ in each run
  --checkout FOLDER    use the Python and the built TypeScript library of another checkout, and no Rust worker
  --without NAME,…     leave out what that checkout lacks: ${Object.keys(SCENARIOS.features).join(", ")};
                       with --owners: ${Object.keys(MARKETS.features).join(", ")}
  --minutes N          start no batch after this time, and fail if scenarios are left (40)
  --shrink-minutes N   the time for shrinking afterwards; 0 turns it off (10)
  --batch N            how many scenarios share their nodes (20)
  --jobs N             how many batches run at once (3)
  FILE                 run the scenario that an earlier run has saved in this JSON file, instead of new ones`;
const MIX = ["embedded", "postgres", "embedded", "cluster", "postgres", "embedded", "postgres", "embedded"];
const NUMBERS = { seed: randomInt(2 ** 30), count: 1_000, minutes: 40, "shrink-minutes": 10, batch: 20, jobs: 3 };
/** The flags that choose seeds. */
const SEED_FILTERS = {
  market: hasSeller,
  "long-running": isLongRunning,
  errors: handlesErrors,
  changes: changesCode,
  varying: varies,
};

function readOptions() {
  const strings = [...Object.keys(NUMBERS), "library", "store", "checkout", "without"].map((name) => [
    name,
    { type: "string" },
  ]);
  const flags = ["cluster", "owners", ...Object.keys(SEED_FILTERS), "help"].map((name) => [name, { type: "boolean" }]);
  const options = Object.fromEntries([...strings, ...flags]);
  const { values, positionals } = parseArgs({ options, allowPositionals: true });
  for (const [name, standard] of Object.entries(NUMBERS)) {
    const least = name === "seed" || name === "shrink-minutes" ? 0 : 1;
    values[name] = Number(values[name] ?? standard);
    if (!Number.isInteger(values[name]) || values[name] < least)
      throw new Error(`--${name} must be a whole number, at least ${least}.`);
  }
  // The Rust interpreter compiles only with the library of its own checkout.
  const languages = LANGUAGES.filter((language) => !values.checkout || language !== "rust");
  const saved = positionals.map((file) => JSON.parse(readFileSync(file, "utf8")).scenario);
  const suite = values.owners || saved.some(({ setup }) => setup.parties) ? MARKETS : SCENARIOS;
  const filters = Object.keys(SEED_FILTERS).filter((name) => values[name]);
  if (values.owners && filters.length > 0) throw new Error(`--owners cannot be combined with --${filters[0]}.`);
  if (values.changes && values.varying) throw new Error("No seed has both --changes and --varying.");
  const without = values.without?.split(",") ?? [];
  const unknown = without.find((feature) => !(feature in suite.features));
  if (unknown) throw new Error(`--without does not know ${unknown}.`);
  const stores = values.cluster ? ["postgres"] : ["embedded", "postgres"];
  for (const [name, choices] of Object.entries({ library: languages, store: stores })) {
    if (values[name] && !choices.includes(values[name])) throw new Error(`--${name} must be ${choices.join(" or ")}.`);
  }
  return { ...values, without, filters, saved, suite };
}

const chunks = (items, size) =>
  Array.from({ length: Math.ceil(items.length / size) }, (_, n) => items.slice(n * size, (n + 1) * size));

async function inParallel(items, jobs, work) {
  const queue = items.entries();
  const job = async () => {
    for (const [place, item] of queue) await work(item, place);
  };
  await Promise.all(Array.from({ length: jobs }, job));
}

function save({ format, trace }, folder, name, result) {
  const file = path.join(folder, name.replace(/\W+/g, "-"));
  writeFileSync(`${file}.json`, JSON.stringify(result));
  writeFileSync(`${file}.txt`, `${format(result.scenario)}\n\n${trace(result)}\n`);
}

/** Returns the results that have a violation or an error, and how many scenarios have passed. */
async function search(scenarios, options, folder) {
  const [begun, failed] = [Date.now(), []];
  let passed = 0;
  await inParallel(chunks(scenarios, options.batch), options.jobs, async (batch, place) => {
    if (Date.now() - begun > options.minutes * 60_000) return;
    const shape = options.cluster ? "cluster" : (options.store ?? MIX[place % MIX.length]);
    const title = `Seeds ${batch[0].seed} to ${batch.at(-1).seed}, ${shape}`;
    try {
      const { results, nodeKills } = await options.suite.runBatch(batch, shape, { checkout: options.checkout });
      const bad = results.filter(({ error, violations }) => error || violations.length > 0);
      for (const result of bad) save(options.suite, folder, `seed ${result.scenario.seed}`, result);
      failed.push(...bad);
      passed += results.length - bad.length;
      const kills = nodeKills ? ` with ${nodeKills} killed nodes` : "";
      console.log(`${title}${kills}: ${bad.length} failed (${Math.round((Date.now() - begun) / 1_000)} s)`);
    } catch (error) {
      console.log(`${title}: the nodes failed: ${error.stack}`);
    }
  });
  return { failed, passed };
}

async function shrinkResult(result, kind, { batch: batchSize, checkout, suite }, end) {
  const failing = new Map();
  const smallest = await suite.shrink(result.scenario, async (candidates) => {
    for (const batch of chunks(candidates, batchSize)) {
      if (Date.now() > end) break;
      for (const one of (await suite.runBatch(batch, result.shape, { wanted: kind, checkout })).results) {
        if (one.violations.some((found) => found.kind === kind)) failing.set(JSON.stringify(one.scenario), one);
      }
    }
    return candidates.map((candidate) => failing.has(JSON.stringify(candidate)));
  });
  return failing.get(JSON.stringify(smallest)) ?? result;
}

function seedsOf({ seed: first, count, filters }) {
  const isWanted = (seed) => filters.every((name) => SEED_FILTERS[name](seed));
  const seeds = [];
  for (let seed = first; seeds.length < count; seed += 1) if (isWanted(seed)) seeds.push(seed);
  return seeds;
}

async function main(options) {
  const { suite, library } = options;
  const saved = options.saved.map((scenario) => ({ ...scenario, ...(library && { language: library }) }));
  const chosen = saved.length > 0 ? saved : seedsOf(options).map((seed) => suite.generate(seed, library));
  const scenarios = chosen
    .map((scenario) => suite.withoutFeatures(scenario, options.without))
    .map((scenario) => (options.checkout ? withoutRust(scenario) : scenario));
  const folder = runFolder("violations");
  console.log(`Failed scenarios and their traces are saved in ${folder}.`);
  const { failed, passed } = await search(scenarios, options, folder);
  const groups = byKind(failed);
  const end = Date.now() + options["shrink-minutes"] * 60_000;

  await inParallel(groups, options.jobs, async ([kind, results]) => {
    try {
      results[0] = await shrinkResult(results[0], kind, options, end);
    } catch (error) {
      console.log(`"${kind}" could not be shrunk: ${error.message}`);
    }
    save(suite, folder, kind, results[0]);
  });
  for (const [kind, results] of groups) {
    const seeds = results
      .slice(0, 8)
      .map(({ scenario }) => scenario.seed)
      .join(", ");
    console.log(`\n${describe(results[0], kind, suite.format)}`);
    console.log(`     Scenarios: ${results.length}. Seeds: ${seeds}.`);
  }
  for (const { scenario, error } of failed.filter((result) => result.error))
    console.log(`\nSeed ${scenario.seed} has no verdict: ${error}`);
  console.log(`\n${passed} passed, ${failed.length} failed, ${scenarios.length - passed - failed.length} not run.`);
  if (failed.length === 0) forget(folder);
  process.exitCode = passed === scenarios.length ? 0 : 1;
}

for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));
let options;
try {
  options = readOptions();
} catch ({ message }) {
  console.error(`${message}\n\n${USAGE}`);
  process.exit(2);
}
if (options.help) {
  console.log(USAGE);
} else {
  const checkout = options.checkout && (await Checkout.open(options.checkout));
  await main({ ...options, checkout });
  await checkout?.close();
}
// The harness leaves timers behind for the processes that it has ended.
process.exit();
