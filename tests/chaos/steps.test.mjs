// Made-up handlers on a cluster whose workers and nodes are killed. `scripts/chaos steps` runs more of them, and with
// TEST_MUSTER_BEFORE, the binary of the last release, also an upgrade of nodes and workers under load.

import assert from "node:assert/strict";
import path from "node:path";
import { describe, test } from "node:test";
import { installLibrary, projectWith } from "../compat/libraries.mjs";
import { unpack } from "../compat/store.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { range } from "../harness/hosted-load.mjs";
import { until } from "../harness/server.mjs";
import { afterSteps, compareWithUndisturbed } from "../libraries/lib/made-up.mjs";
import { Program, Project, SHORT_GRACE, textOf } from "../libraries/lib/project.mjs";
import { random } from "./scenario.mjs";

const HANDLERS = Number(process.env.TEST_STEPS_HANDLERS ?? 8);
const SEED = Number(process.env.TEST_SEED ?? 1);
const BEFORE = process.env.TEST_MUSTER_BEFORE;
const LAST_RELEASE = "80a154e";
/** Today's library waits until no node of this release is left. */
const LAST_RELEASE_WITHOUT_STEPS = "d5bd1ff";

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

if (BEFORE)
  describe("steps during an upgrade", () => {
    const world = onCluster({ before: BEFORE });

    async function releasedWorker(t, project, name) {
      const release = await unpack(path.join(import.meta.dirname, `../compat/releases/${name}.tar.gz`));
      await installLibrary(path.join(release.root, "library"));
      const files = ["libraries/programs/program.mjs", "libraries/lib/script.mjs"];
      const { folder, remove } = await projectWith(path.join(release.root, "library"), files);
      t.after(() => Promise.all([remove(), release.remove()]));
      const settings = JSON.stringify({ capability: "script", slots: 10, drainMs: 20_000 });
      project.programs.push(new Program([process.execPath, files[0], settings], folder, project.env));
      return project.programs.at(-1).says(/Serving/);
    }

    test("nodes and workers are replaced one by one under load, and no step is repeated", {
      timeout: 900_000,
    }, async (t) => {
      const project = await projectOn(t, world, "typescript");
      const { paths } = (await world.one.request("GET", "/api/v1/openapi.json")).body;
      const hasSteps = "/api/v1/tasks/{id}/steps" in paths;
      const released = await releasedWorker(t, project, hasSteps ? LAST_RELEASE : LAST_RELEASE_WITHOUT_STEPS);
      const names = ["a", "b", "c", "d"];
      const script = names.flatMap((name) => [
        [
          "step",
          name,
          [
            ["note", name],
            ["write", name],
          ],
        ],
        ["sleep", 2_100],
      ]);
      const tasks = [];
      let isUpgraded = false;
      const load = Promise.all(
        range(10).map(async () => {
          while (!isUpgraded) {
            const task = await project.submit(script);
            tasks.push(task);
            assert.equal(await textOf(task), "abcd");
          }
        }),
      );
      const goesOn = (count = tasks.length) =>
        until("more tasks have ended", () => tasks.length >= count + 10, 120_000);
      const upgrade = async () => {
        const newer = await project.startWorker().says(hasSteps ? /Serving/ : /Waiting until all nodes/);
        for (const node of world.nodes) {
          if (!hasSteps) assert.deepEqual(newer.lines, []);
          await world.cluster.restart(node.name);
          await world.cluster.seen();
          await goesOn();
        }
        await newer.says(/Serving/);
        await goesOn();
        await released.kill("SIGTERM");
        await goesOn();
        isUpgraded = true;
      };
      await Promise.all([load, upgrade()]);
      for (const task of tasks) assert.deepEqual(project.notes(task).sort(), names);
      const servedBy = (task) => project.programs.filter(({ lines }) => lines.some((line) => line.task === task.id));
      const shared = tasks.filter((task) => servedBy(task).length > 1);
      assert.ok(shared.length > 0, "no task went from the released library to today's");
      t.diagnostic(`${tasks.length} tasks, ${shared.length} of them on both libraries`);
    });
  });
