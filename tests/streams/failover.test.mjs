// The database loses the last chunks of several streams, and their owner node dies with it. Each stream has another witness.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { lossyFailover } from "../chaos/standby.mjs";
import { FIXED_OWNERS, onCluster } from "../harness/cluster.mjs";
import { until } from "../harness/server.mjs";
import { log } from "../harness/streams.mjs";

const textOf = (chunks) => chunks.map(({ content }) => content).join("");

describe("streams after a failover that lost commits", () => {
  const world = onCluster({ balancer: false, sparePort: true, set: [FIXED_OWNERS] });

  test("no stream continues after a hole, and its readers start over", async () => {
    const { one, two, three, cluster } = world;
    const { client, provider, task: followed } = await world.cast(one);
    const forwarded = await world.taskOf(one, client, provider);
    const resumed = await world.taskOf(one, client, provider);
    const unaffected = await world.taskOf(two, client, provider);

    const write = async (node, task, content) => assert.equal((await node.emit(task, provider, content)).status, 202);
    for (const task of [followed, forwarded, resumed, unaffected]) await write(one, task, "kept ");

    const reader = await world.connections.reader(two, client, followed, { after_seq: 0 });
    const restarts = [];
    reader.channel.on("stream.restart", (payload) => restarts.push(payload));
    const eventStream = await world.sse(two, client, followed, { after: 0 });
    // A slow failover ends this subscription with `store_unavailable`, and the client then joins again.
    const position = { after_seq: 0 };
    const bystander = await world.connections.reader(three, client, unaffected, () => ({ ...position }));
    await until("the bystander has the first chunk", () => bystander.seqs().length === 1);
    position.after_seq = 1;
    bystander.channel.on("stream.restart", () => bystander.errors.push("restart"));

    const writeLostChunks = async () => {
      await write(one, followed, "lost ");
      await write(three, forwarded, "lost ");
      await write(one, resumed, "lost ");
      await until("the readers have the chunk", () => reader.seqs().length === 2 && eventStream.seqs().length === 2);
    };
    await lossyFailover(cluster.postgres, cluster.network, writeLostChunks, () => one.kill());

    // A node that followed the stream, or only forwarded a chunk, makes the task fail.
    for (const task of [followed, forwarded]) {
      const show = async () => (await two.request("GET", `/api/v1/tasks/${task.id}`, { key: client.key })).data;
      await until("the task has failed", async () => (await show())?.status === "failed");
      assert.equal((await show()).error.type, "commits_lost");
      assert.equal(textOf(await log(three, client, task)), "kept ");
    }
    await until("the socket's reader starts over", () => restarts.some(({ restored }) => restored));
    await until("the event stream starts over", () => eventStream.named("stream.restart").length > 0);

    // No node has seen this stream's lost chunk, but the reader's position gives it away.
    const resuming = await world.sse(two, client, resumed, { lastEventId: 2 });
    await until("the stream is repeated", () => resuming.seqs().length > 0);
    assert.deepEqual(resuming.names().slice(0, 3), ["stream.restart", "stream.joined", "stream.chunk"]);

    await write(three, unaffected, "on");
    await until("the unaffected stream continues", () => bystander.seqs().length >= 2);
    const errors = bystander.errors.filter((error) => error.reason !== "store_unavailable");
    assert.deepEqual([bystander.text(), errors], ["kept on", []]);
  });
});
