// Muster beside itself on a remote database: round trips, the cost of rules, and what more nodes add.

import { atLeast, atMost, judged, shown } from "../main-job/report.mjs";
import { medians } from "../main-job/scenarios.mjs";
import { RULES, startCluster } from "./cluster.mjs";
import { RemoteSystem } from "./remote-system.mjs";

export const ROUNDS = Number(process.env.BENCH_ROUNDS ?? 3);
export const NEAR = { callers: 128, delayMs: 2 };
const FAR = { callersPerNode: 48, delayMs: Number(process.env.BENCH_DELAY_MS ?? 80) };
const INPUTS = { plain: {}, "model call": { callsModel: true } };

/** Measures the variants in turns, each on a new system. Gives the medians of each variant's figures. */
export async function inTurns(variants, measure) {
  const rounds = variants.map(() => []);
  for (let round = 0; round < ROUNDS; round += 1) {
    for (const [index, variant] of variants.entries()) {
      rounds[index].push(await RemoteSystem.use((system) => measure(system, variant)));
    }
  }
  return rounds.map((figures) => medians(figures, 3));
}

async function taskRate(system, { task, rule, load, ...shape }) {
  const run = await startCluster(system, { ...shape, rules: RULES[rule] });
  return system.rate(load, (caller) => run(caller, INPUTS[task]));
}

export const cellsOf = ({ perSecond, trips, delayMs, idle }) => ({
  "a second": shown(perSecond),
  "round trips": shown(trips),
  "delay, ms": shown(delayMs),
  "CPU idle": `${Math.round(100 * idle)}%`,
});

export async function trips() {
  const goals = { plain: atMost(6), "model call": atMost(10) };
  const variants = Object.keys(INPUTS).flatMap((task) => ["no rule", "both rules"].map((rule) => ({ task, rule })));
  const all = await inTurns(variants, (system, variant) => taskRate(system, { ...variant, nodes: 3, load: NEAR }));
  console.table(
    variants.map((variant, n) => ({ ...variant, ...cellsOf(all[n]), goal: judged(all[n].trips, goals[variant.task]) })),
  );
}

/** Measures each binary in turn on three nodes. The ratio compares the first binary with each of the others. */
export async function compareBuilds(binaries) {
  for (const task of Object.keys(INPUTS)) {
    const all = await inTurns(binaries, (system, binary) => {
      process.env.TEST_MUSTER_BIN = binary;
      return taskRate(system, { task, rule: "both rules", nodes: 3, load: NEAR });
    });
    console.table(
      binaries.map((binary, n) => ({
        task,
        binary,
        ...cellsOf(all[n]),
        ratio: shown(all[0].perSecond / all[n].perSecond),
      })),
    );
  }
}

export async function rules() {
  const goals = { "both rules": atLeast(0.8), "fleet-wide rate": atLeast(0.6) };
  for (const shape of [1, 3].flatMap((nodes) => [8, 1].map((owners) => ({ nodes, owners })))) {
    const names = Object.keys(RULES);
    const measure = (system, rule) => taskRate(system, { ...shape, rule, task: "model call", load: NEAR });
    const all = await inTurns(names, measure);
    console.table(
      names.map((rule, n) => {
        const ratio = all[n].perSecond / all[0].perSecond;
        return { ...shape, rule, ...cellsOf(all[n]), ratio: shown(ratio), goal: judged(ratio, goals[rule]) };
      }),
    );
  }
}

export async function nodes() {
  for (const [rule, goal] of Object.entries({ "no rule": atLeast(2.5), "both rules": atLeast(2) })) {
    for (const task of Object.keys(INPUTS)) {
      const [one, three] = await inTurns([1, 3], (system, nodes) => {
        const load = { callers: nodes * FAR.callersPerNode, delayMs: FAR.delayMs, seconds: 20 };
        return taskRate(system, { nodes, rule, task, load });
      });
      const ratio = three.perSecond / one.perSecond;
      console.table([
        { rule, task, nodes: 1, ...cellsOf(one) },
        { rule, task, nodes: 3, ...cellsOf(three), ratio: shown(ratio), goal: judged(ratio, goal) },
      ]);
    }
  }
}
