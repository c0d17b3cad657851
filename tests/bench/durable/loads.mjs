// What the caller does with an engine. A load checks every result, and gives the number of its runs.

import assert from "node:assert/strict";
import { together } from "../main-job/scenarios.mjs";
import { checksumOfChildren, childInputs, makeCorpus, runSteps } from "./workload.mjs";

export const SCALE = Number(process.env.BENCH_SCALE ?? 1);
export const corpus = makeCorpus();
const SHORT_BYTES = 2_048;
const LONG_BYTES = 4_096;

const scaled = (number) => Math.ceil(number * SCALE);
const checksumOfSteps = (input) => runSteps(corpus, input, (_name, work) => work());

let nextSeed = 0;

/** Reserves a number for each step, so that results differ. */
function inputOf(count, bytes) {
  nextSeed += count;
  return { seed: nextSeed - count, count, bytes };
}

async function steps(engine, count, bytes) {
  const input = inputOf(count, bytes);
  assert.equal(await engine.run("steps", input), await checksumOfSteps(input), "the checksum of the steps");
}

export const tenSteps = (engine) => steps(engine, 10, SHORT_BYTES);

async function parent(engine, handler, count) {
  const input = inputOf(count, SHORT_BYTES);
  const expected = checksumOfChildren(await Promise.all(childInputs(input).map(checksumOfSteps)));
  assert.equal(await engine.run(handler, input), expected, "the checksum of the children");
}

/** Runs `act` once, and again until `ms` have passed or it has run `most` times. */
async function repeat(ms, most, act) {
  const endMs = performance.now() + scaled(ms);
  let runs = 0;
  do {
    await act();
    runs += 1;
  } while (runs < most && performance.now() < endMs);
  return runs;
}

async function shortRuns(engine, callers, ms) {
  const runs = await together(scaled(callers), () => repeat(ms, 200, () => tenSteps(engine)));
  return runs.reduce((sum, count) => sum + count);
}

/** A quick run is repeated, because Linux counts CPU time in steps of 10 ms. */
const alone = (act) => repeat(1_000, 10, act);

export const manyShort = {
  label: `10 steps, ${scaled(64)} runs at once`,
  run: (engine) => shortRuns(engine, 64, 3_000),
};

export const long = (count) => ({
  label: `${scaled(count).toLocaleString("en")} steps of 4 KB`,
  resultBytes: scaled(count) * LONG_BYTES,
  run: (engine) => alone(() => steps(engine, scaled(count), LONG_BYTES)),
});

/** `handler` is "map" or "calls". */
export const children = (count, handler) => ({
  label: `${scaled(count).toLocaleString("en")} children, ${handler}`,
  run: (engine) => alone(() => parent(engine, handler, scaled(count))),
});

/** Lets compilers, caches and connection pools see each path before it is measured. */
export const warmUp = {
  label: "warming up",
  async run(engine) {
    await shortRuns(engine, 16, 2_000);
    await parent(engine, "calls", scaled(20));
  },
};
