// One node beside the graphile-worker stack and DBOS, behind the same proxy and with as many connections.

import { startDbos, startMuster } from "../durable/engines.mjs";
import { tenSteps } from "../durable/loads.mjs";
import { atLeast, judged, shown } from "../main-job/report.mjs";
import { chat } from "../main-job/scenarios.mjs";
import { STACK_CONNECTIONS } from "../main-job/systems.mjs";
import { cellsOf, inTurns, NEAR } from "./scaling.mjs";

const plainTasks = (start) => async (system) => {
  await start(system);
  return system.rate(NEAR, () => chat(system, { tokens: 1 }));
};

const runsOfTenSteps = (start) => async (system) => {
  const engine = await start(system);
  return system.rate(NEAR, () => tenSteps(engine));
};

const COMPARISONS = {
  "graphile-worker": [
    (system) => system.startMuster({ onPostgres: true, more: [`limits.store_connections_max=${STACK_CONNECTIONS}`] }),
    (system) => system.startStack({ onPostgres: true, slots: NEAR.callers }),
  ].map(plainTasks),
  DBOS: [
    (system) => startMuster(system, { build: process.env.TEST_MUSTER_BIN, onPostgres: true, language: "typescript" }),
    startDbos,
  ].map(runsOfTenSteps),
};

export async function rivals() {
  for (const [name, measures] of Object.entries(COMPARISONS)) {
    const [muster, rival] = await inTurns(measures, (system, measure) => measure(system));
    const ratio = muster.perSecond / rival.perSecond;
    console.table({
      [name]: cellsOf(rival),
      Muster: { ...cellsOf(muster), ratio: shown(ratio), goal: judged(ratio, atLeast(2)) },
    });
  }
}
