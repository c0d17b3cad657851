// Nodes behind a balancer that are drained and restarted in turn, under their clients.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import { FIXED_OWNERS, onCluster } from "../harness/cluster.mjs";
import { join, push, resuming } from "../harness/phoenix.mjs";
import { assertStored, Producer, tryRest } from "../harness/producers.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { range } from "../harness/streams.mjs";

/** Each producer's pause after a chunk, and how many it has acknowledged between two steps of the restart. */
const [PAUSE_MS, CHUNKS_BETWEEN] = sized([300, 3], [20, 10]);

// Drains that tests wait for are short; the balancer has to see them all the same.
const world = onCluster({ set: [FIXED_OWNERS, "drain.unready_ms=2500", "drain.timeout_ms=3000"] });

/** What a later release that can roll does to the schema, while these nodes keep running. */
const ROLLING_MIGRATION = `ALTER TABLE tasks ADD COLUMN later integer NOT NULL DEFAULT 0;
  INSERT INTO muster_schema (version) SELECT max(version) + 1 FROM muster_schema`;

/** Submits, claims and completes tasks through the balancer. The result stops that, and checks every task. */
async function runTasks() {
  const fleet = await Fleet.make(world.front, world.open);
  const [worker, ids] = [await fleet.agent(), []];
  let isStopped = false;
  world.open.push(() => (isStopped = true));
  const call = async (who, route, body) => {
    const headers = { "idempotency-key": randomUUID() };
    const answer = await until(route, async () => {
      const tried = await fleet.ask(who, route, body, { headers }).catch(() => null);
      return tried?.status < 500 && tried;
    });
    assert.ok(answer.status < 300, answer.text);
    return answer.data;
  };
  const running = (async () => {
    while (!isStopped) {
      const { id } = await call(fleet.client, "POST", { capability: fleet.capability });
      ids.push(id);
      await call(worker, `POST /${id}/claim`);
      await call(worker, `PUT /${id}/complete`, { output: { id } });
      await sleep(5 * PAUSE_MS);
    }
  })();
  return async () => {
    isStopped = true;
    await running;
    for (const id of ids) {
      const { status, output } = await fleet.show({ id });
      assert.deepEqual([status, output], ["completed", { id }]);
    }
    return ids.length;
  };
}

describe("nodes that are drained", () => {
  /** A socket by way of the balancer that joins and pushes again wherever it comes back. */
  async function viaBalancer(who, mount, credential) {
    const socket = await world.connections.socket(world.front, mount, credential, {
      reconnectAfterMs: () => 100,
      rejoinAfterMs: () => 100,
    });
    return { who, socket };
  }

  test("under load, the nodes restart one by one after a later release has migrated, and lose nothing", async (context) => {
    const streams = [];
    for (const node of world.nodes) {
      const parties = await world.cast(node);
      const { user, client, provider, task } = parties;
      const { socket } = await viaBalancer(provider, "/socket/agent", provider.key);
      const channel = socket.channel(`agent:${provider.id}`, {});
      assert.equal((await join(channel)).status, "ok");
      const byChannel = async (chunk) => {
        if (channel.state !== "joined")
          return { why: `the channel is ${channel.state}, its socket ${socket.connectionState()}` };
        const { status, response } = await push(channel, "task.stream_chunk", { task_id: task.id, ...chunk }, 2_000);
        return status === "ok" ? response : { why: `${status} ${JSON.stringify(response)}` };
      };
      const producers = [
        new Producer("rest", [(chunk) => tryRest(world.front, provider, task, chunk)], PAUSE_MS),
        new Producer("channel", [byChannel], PAUSE_MS),
      ];
      const hirer = await viaBalancer(user, "/socket/hirer", user.token);
      const back = resuming(hirer.socket, task);
      assert.equal((await join(back.channel)).status, "ok");
      const readers = await world.readers(client, task);
      streams.push({ parties, producers, back, readers });
    }
    const all = streams.flatMap(({ producers }) => producers);
    const checkTasks = await runTasks();
    await world.cluster.postgres.query(ROLLING_MIGRATION);
    for (const node of [...world.nodes, ...world.nodes]) {
      await Promise.all(all.map((producer) => producer.more(CHUNKS_BETWEEN)));
      const begun = Date.now();
      assert.equal(await node.stop(60_000), true, `${node.name} ended in order`);
      context.diagnostic(`${node.name} drained in ${Date.now() - begun} ms`);
      assert.equal(node.child.ended.code, 0, node.name);
      // Readers of the other nodes notice nothing.
      for (const { readers } of streams) {
        const others = readers.filter((reader) => reader.node !== node && reader.node.launches === 1);
        for (const reader of others) assert.deepEqual(reader.errors, [], `${reader.name}, while ${node.name} drained`);
      }
      await Promise.all(all.map((producer) => producer.more(CHUNKS_BETWEEN)));
      await world.cluster.restart(node.name);
      await world.cluster.seen();
      // Both checks of the balancer, before the next one goes.
      await sleep(2_500);
    }
    await Promise.all(all.map((producer) => producer.more(CHUNKS_BETWEEN)));
    await Promise.all(all.map((producer) => producer.stop()));
    context.diagnostic(`${await checkTasks()} queued tasks completed`);
    context.diagnostic(`the longest wait was ${Math.max(...all.map(({ longestMs }) => longestMs))} ms`);
    for (const { parties, producers, back } of streams) {
      const stored = await assertStored(world.cluster.running(), producers, parties);
      assert.equal(
        stored.length,
        producers.reduce((sum, { acks }) => sum + acks.size, 0),
      );
      await until("the client that came back has all", () => back.seen.length >= stored.length);
      assert.deepEqual(back.seen, range(1, stored.length));
    }
  });
});
