// Muster on a PostgreSQL that is some milliseconds away.
//
//   node main.mjs [trips] [rules] [nodes] [locks] [rivals] [expiry] [level]      all of them by default
//   node main.mjs --against BINARY…     this build beside other builds of Muster
//
// BENCH_ROUNDS: 3; BENCH_SECONDS of a round: 6; BENCH_DELAY_MS for `nodes`: 80; BENCH_MINUTES and BENCH_PER_SECOND for
// `level`: 20 and 200

import { realpathSync } from "node:fs";
import { binary } from "../../harness/server.mjs";
import { expiry, level } from "./expiry.mjs";
import { locks } from "./locks.mjs";
import { rivals } from "./rivals.mjs";
import { compareBuilds, nodes, rules, trips } from "./scaling.mjs";

if (process.argv[2] === "--against") {
  await compareBuilds([binary(), ...process.argv.slice(3).map((file) => realpathSync(file))]);
  process.exit();
}

const PARTS = { trips, rules, nodes, locks, rivals, expiry, level };
const chosen = process.argv.length > 2 ? process.argv.slice(2) : Object.keys(PARTS);
const unknown = chosen.find((name) => !Object.hasOwn(PARTS, name));
if (unknown) throw new Error(`There is no part "${unknown}". The parts are: ${Object.keys(PARTS).join(", ")}.`);
for (const name of chosen) {
  console.log(`\n${name}`);
  await PARTS[name]();
}
process.exit();
