// What a locked row and a frozen node cost the tasks that they do not hold.

import { setTimeout as sleep } from "node:timers/promises";
import { lockRows } from "../../harness/locks.mjs";
import { Fleet } from "../../harness/queues.mjs";
import { shown } from "../main-job/report.mjs";
import { RULES, startCluster } from "./cluster.mjs";
import { cellsOf, inTurns, NEAR } from "./scaling.mjs";

const NODES = 3;
/** A fault begins once the load is measured, and ends after that. */
const FAULT_FROM_MS = 6_500;
const FAULT_MS = 6_000;

/** Each returns a function that ends its fault. */
const FAULTS = {
  none: () => () => undefined,
  async "a locked task"({ postgres, nodes }) {
    const fleet = await Fleet.make(nodes[0], []);
    const task = await fleet.give();
    const release = await lockRows(postgres, `tasks WHERE id = '${task.id}'`);
    const cancelling = Promise.all(nodes.map((at) => fleet.ask(fleet.client, `POST /${task.id}/cancel`, {}, { at })));
    return () => Promise.all([release(), cancelling]);
  },
  "a frozen node"({ nodes }) {
    nodes[0].process.kill("SIGSTOP");
    return () => nodes[0].process.kill("SIGCONT");
  },
};

async function measure(system, fault) {
  const run = await startCluster(system, { nodes: NODES, owners: 8, rules: RULES["both rules"] });
  const lastEnds = [];
  let pauseMs = 0;
  const disturbing = sleep(FAULT_FROM_MS).then(async () => {
    pauseMs = 0;
    const end = await FAULTS[fault](system);
    await sleep(FAULT_MS);
    await end();
  });
  const rate = await system.rate({ ...NEAR, seconds: FAULT_MS / 1_000 }, async (caller) => {
    await run(caller, { callsModel: true });
    const [node, now] = [caller % NODES, performance.now()];
    if (node > 0) pauseMs = Math.max(pauseMs, now - (lastEnds[node] ?? now));
    lastEnds[node] = now;
  });
  await disturbing;
  return { ...rate, pauseMs };
}

export async function locks() {
  const faults = Object.keys(FAULTS);
  const all = await inTurns(faults, measure);
  console.table(
    faults.map((fault, n) => ({
      fault,
      ...cellsOf(all[n]),
      ratio: shown(all[n].perSecond / all[0].perSecond),
      "longest pause of another node, ms": shown(all[n].pauseMs),
    })),
  );
}
