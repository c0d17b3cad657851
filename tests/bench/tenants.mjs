// A tenant's latency while another tenant, or a stranger, does the most that the limits allow.
//
//   node tenants.mjs [WORD…]     all loads, or those whose name holds one of the words

import { LOADS } from "../harness/greedy.mjs";
import { beside } from "../harness/neighbour.mjs";

const GOAL_MS = 250;
const words = process.argv.slice(2);

console.log("| Load | Steps | p50 ms | p99 ms | Slowest step | Refusals | |\n|---|---|---|---|---|---|---|");
for (const load of Object.keys(LOADS).filter(
  (name) => words.length === 0 || words.some((word) => name.includes(word)),
)) {
  const { refusals, steps } = await beside(load, 15_000);
  steps.sort((one, other) => one.ms - other.ms);
  const at = (part) => Math.round(steps[Math.floor((steps.length - 1) * part)].ms);
  const isMet = refusals.length === 0 && at(0.99) <= GOAL_MS;
  if (!isMet) process.exitCode = 1;
  console.log(
    `| ${load} | ${steps.length} | ${at(0.5)} | ${at(0.99)} | ${steps.at(-1).name} | ${refusals.length} | ${isMet ? "met" : "MISSED"} |`,
  );
}
