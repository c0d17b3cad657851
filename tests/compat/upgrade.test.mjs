// Three nodes of the previous release behind a balancer, upgraded under load as docs/upgrade.md says.

import assert from "node:assert/strict";
import { test } from "node:test";
import { tail } from "../chaos/child.mjs";
import { muster } from "../harness/cli.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { until } from "../harness/server.mjs";
import { describeUnless } from "../harness/skips.mjs";
import { assertFeaturesWork } from "./features.mjs";
import { Load, previousBinary, REFUSAL, UPGRADE_MS, WITHOUT_PREVIOUS_RELEASE } from "./load.mjs";

describeUnless(WITHOUT_PREVIOUS_RELEASE, "a cluster of the previous release", () => {
  const world = onCluster({ before: previousBinary(), set: ["drain.unready_ms=2500", "drain.timeout_ms=3000"] });

  /** The tables, their columns, and the rows that say which release the store needs. */
  function layoutOfStore() {
    return world.cluster.postgres.query(`
      SELECT table_name || '.' || column_name FROM information_schema.columns WHERE table_schema = current_schema()
      UNION ALL SELECT key || '=' || value FROM meta WHERE key = 'oldest_release'
      UNION ALL SELECT 'version ' || max(version) FROM muster_schema ORDER BY 1`);
  }

  async function assertRollIsRefused(node) {
    const layout = await layoutOfStore();
    await node.stop();
    node.launch();
    node.child.mayEnd = true;

    const env = { MUSTER_STORE_URL: world.cluster.postgres.url };
    const migration = await muster(["migrate"], { env, ms: UPGRADE_MS });
    assert.equal(migration.code, 1, migration.stderr);
    assert.match(migration.stderr, REFUSAL);

    await until("the new node has ended", () => !node.alive, UPGRADE_MS);
    assert.equal(node.child.ended.code, 1);
    assert.match(tail(node.log), REFUSAL);
    assert.deepEqual(await layoutOfStore(), layout);
  }

  test("refuses a rolling update, and loses nothing when all its nodes stop for the upgrade", async (t) => {
    const { nodes, front, cluster } = world;
    const load = await Load.start(t, front);
    await load.flows();

    await assertRollIsRefused(world.three);
    await load.flows();
    for (const node of [world.one, world.two]) assert.ok(await node.isReady(), `${node.name} still serves`);

    await Promise.all(cluster.running().map((node) => node.stop()));
    const stoppedAt = Date.now();
    await Promise.all(nodes.map(({ name }) => cluster.restart(name, UPGRADE_MS)));
    t.diagnostic(`the cluster was down for ${Math.round((Date.now() - stoppedAt) / 1_000)} s`);

    await load.flows();
    t.diagnostic(`${await load.finish()} orders`);
    await assertFeaturesWork(front);
  });
});
