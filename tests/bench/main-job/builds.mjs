// The main job and its tokens on this build of Muster and on others, such as the one before a change.
//
//   node builds.mjs BINARY…     BENCH_ROUNDS: 5 by default

import { realpathSync } from "node:fs";
import { binary } from "../../harness/server.mjs";
import { medians, wholeJob } from "./scenarios.mjs";
import { System } from "./systems.mjs";

const ROUNDS = Number(process.env.BENCH_ROUNDS ?? 5);
const builds = [binary(), ...process.argv.slice(2).map((file) => realpathSync(file))];

for (const store of ["embedded", "postgres"]) {
  const figures = new Map(builds.map((build) => [build, []]));
  for (let round = 0; round < ROUNDS; round += 1) {
    for (const build of builds) {
      process.env.TEST_MUSTER_BIN = build;
      const start = (system) => system.startMuster({ onPostgres: store === "postgres" });
      figures.get(build).push(await System.measure(start, wholeJob));
    }
  }
  console.log(store);
  console.table(Object.fromEntries(builds.map((build) => [build, medians(figures.get(build), 3)])));
}
process.exit();
