// Pieces of a text and tickets that come to other nodes than their stream's.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { FIXED_OWNERS, onCluster } from "../harness/cluster.mjs";
import { until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { log } from "../harness/streams.mjs";
import { look, make } from "./lib/tickets.mjs";

const joined = (chunks) => chunks.map(({ content }) => content).join("");

describe("streams on a cluster", () => {
  const world = onCluster({ balancer: false, set: [FIXED_OWNERS] });

  test("a ticket of one node is good at all of them", async () => {
    const { client, task } = await world.cast(world.two);
    const { ticket } = (await make(world.one, { key: client.key }, task)).data;
    for (const node of world.nodes) {
      await until(`${node.name} takes it`, async () => (await look(node, task, ticket)) === 200);
    }
  });

  test("pieces keep their order while their node claims the stream", async () => {
    const { client, provider } = await world.cast(world.one);
    const wire = await world.appear(world.one, provider);
    const pieces = Array.from({ length: 60 }, (_, n) => `${n} `);
    for (let round = 0; round < sized(5, 40); round += 1) {
      const task = await world.taskOf(world.one, client, provider);
      for (const content of pieces) {
        wire.send(["1", "2", `agent:${provider.id}`, "task.stream_chunk", { task_id: task.id, content }]);
        // Spread over the milliseconds that a claim takes; a timer is too coarse.
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 0.1);
      }
      await until("all are stored", async () => (await log(world.one, client, task)).length === pieces.length);
      assert.equal(joined(await log(world.one, client, task)), pieces.join(""));
    }
  });

  test("halves meet whichever node they come to, and whoever owns the stream by then", async () => {
    const { client, provider, task } = await world.cast(world.two);
    for (const [node, content] of [
      [world.one, "a"],
      [world.three, "\ud83d"],
    ]) {
      assert.equal((await node.emit(task, provider, content)).status, 202);
    }
    await world.two.kill();
    for (const [n, [node, content]] of [
      [world.one, "\ude00"],
      [world.three, "b\ud83d"],
      [world.one, "\ude80"],
    ].entries()) {
      await until(
        "it is taken",
        async () => (await node.emit(task, provider, content, { idempotency_key: `k${n}` })).status === 202,
      );
    }
    assert.equal(joined(await log(world.three, client, task)), "a😀b🚀");
  });
});
