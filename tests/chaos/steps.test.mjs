// Made-up handlers on a cluster whose workers and nodes are killed. `scripts/chaos steps` runs more of them.

import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { range } from "../harness/hosted-load.mjs";
import { afterSteps, compareWithUndisturbed } from "../libraries/lib/made-up.mjs";
import { Project, SHORT_GRACE } from "../libraries/lib/project.mjs";
import { random } from "./scenario.mjs";

const HANDLERS = Number(process.env.TEST_STEPS_HANDLERS ?? 8);
const SEED = Number(process.env.TEST_SEED ?? 1);

/** A project whose programs go through the balancer. */
async function projectOn(t, world, language) {
  const project = await Project.open(t, world.one, language);
  return project.useUrl(world.front.url);
}

describe("steps on a cluster", () => {
  const world = onCluster(SHORT_GRACE);

  for (const language of process.env.TEST_STEPS_HANDLERS ? ["typescript", "python"] : ["typescript"]) {
    test(`handlers in ${language} end as undisturbed ones do, and repeat no recorded step`, {
      timeout: 1_800_000,
    }, async (t) => {
      const project = await projectOn(t, world, language);
      const { below } = random(SEED);
      let worker = await project.worker({ slots: 30 });
      const seeds = range(HANDLERS).map((n) => SEED + n);
      const seen = await compareWithUndisturbed(project, seeds, async (noteRecorded, kills) => {
        await afterSteps(worker, 3 + below(20));
        if (kills % 3 === 1) {
          const node = world.nodes[below(3)];
          await node.kill();
          await world.cluster.restart(node.name);
          await world.cluster.seen();
        }
        await worker.kill();
        await noteRecorded();
        worker = await project.worker({ slots: [4, 30][kills % 2] });
        return kills < HANDLERS / 3;
      });
      t.diagnostic(JSON.stringify(seen));
    });
  }
});
