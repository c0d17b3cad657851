// The limits on undos, which keep the transaction that submits them small enough to commit.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { act, delegate } from "../harness/conversations.mjs";
import { inBatches } from "../harness/hosted-load.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { sagaOf } from "../harness/undos.mjs";

const UNDOS_PER_TASK_MAX = 1_000;
const DESCENDANT_UNDOS_MAX = 10_000;

describe("many undos", () => {
  const world = onQueues();

  const registerAllUndos = (saga, claim) =>
    inBatches(UNDOS_PER_TASK_MAX, (index) => saga.begin(claim, index + 1, `step ${index}`));

  test("a task cannot register an undo beyond its limit", async () => {
    const saga = await sagaOf(await world.fleet());
    const claim = await saga.claimed();
    await registerAllUndos(saga, claim);
    await assert.rejects(saga.begin(claim, UNDOS_PER_TASK_MAX + 1, "one more"), /at most 1000 pending/);
  });

  test("a task's descendants have a limit too, and its failure submits all of their undos", async () => {
    const saga = await sagaOf(await world.fleet());
    const parent = await saga.claimed({ lease_ms: 600_000 });
    const claimChildOf = (claim) => delegate(saga.worker, claim).then(() => saga.worker.next());

    const children = [];
    while (children.length < DESCENDANT_UNDOS_MAX / UNDOS_PER_TASK_MAX) {
      const child = await claimChildOf(parent);
      // A repeated registration counts once.
      await saga.begin(child, 1, "step 0");
      await registerAllUndos(saga, child);
      await act(saga.worker, "complete", child);
      children.push(child.task);
    }

    const child = await claimChildOf(parent);
    const grandchild = await claimChildOf(child);
    await assert.rejects(saga.begin(grandchild, 1, "one more"), /at most 10000 undos among its descendants/);
    for (const claim of [grandchild, child]) await act(saga.worker, "complete", claim);

    await saga.fail(saga.worker, parent);
    await until("the failure", async () => (await saga.fleet.show(parent.task)).status === "failed");
    for (const task of children) {
      const submitted = (await saga.cleanups(task)).filter(({ status }) => status === "submitted");
      assert.equal(submitted.length, UNDOS_PER_TASK_MAX);
    }
    assert.match((await saga.undo()).step, /^step \d+$/);
  });
});
