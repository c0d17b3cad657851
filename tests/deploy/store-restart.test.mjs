// PostgreSQL restarts under a cluster behind the load balancers of deploy/: whatever is asked meanwhile waits and is
// answered, and what is open stays open.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { connectByPolling } from "../harness/longpoll.mjs";
import { join, push } from "../harness/phoenix.mjs";
import { cast, sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { complete, range } from "../harness/streams.mjs";
import { BALANCERS } from "./lib/balancers.mjs";
import { text } from "./lib/files.mjs";
import { Load } from "./lib/load.mjs";

/** With its stop and its start these are some four seconds, and more on a busy machine. */
const AWAY_MS = 2_500;
const KINDS = ["GET", "POST", "PUT", "handshake", "stream", "poll"];

/** Where Kubernetes asks whether a pod is ready. */
const [, readiness] = /readinessProbe:\n\s+httpGet:\n\s+path: (\S+)/.exec(
  await text("kubernetes/base/statefulset.yaml"),
);

const world = onCluster({ balancer: false, set: ["limits.store_call_timeout_ms=30000"] });

for (const [name, start] of Object.entries(BALANCERS)) {
  describe(`behind ${name}`, () => {
    let front;
    before(async () => {
      front = await start(world.nodes);
      front.adminToken = world.cluster.adminToken;
    });
    after(() => front?.end());

    test("a store that is away for seconds costs no request, no stream, no socket and no poll", async () => {
      const parties = await cast(front);
      const { user, client, provider, task } = parties;
      const finished = await front.task(client, provider);
      await front.emit(finished, provider, "all of it");
      await complete(front, provider, finished, "done");

      const sockets = [];
      for (const _ of range(1, 6)) sockets.push(await world.connections.socket(front, "/socket/hirer", user.token));
      const readers = [];
      for (const _ of range(1, 6)) readers.push(await (await readByFetch(front, client, task)).joined());
      world.open.push(() => readers.forEach((reader) => reader.close()));
      const polling = await connectByPolling(
        "1.8.17",
        front.url,
        "/socket",
        { api_key: client.key },
        { timeout: 30_000 },
      );
      world.open.push(() => polling.disconnect());
      let lost = 0;
      polling.onError(() => lost++);
      const channel = polling.channel("agents:discovery", {});
      assert.equal((await join(channel)).status, "ok");

      const load = new Load(front, { client, provider, finished }, KINDS);
      await until("requests are under way", () => load.answered > 50);
      const { postgres } = world.cluster;
      // As `pg_ctl stop -m fast`.
      await postgres.child.end("SIGINT", 20_000);
      const pushed = push(channel, "announce", { capabilities: ["meanwhile"] }, 30_000);
      const emitted = front.emit(task, provider, "meanwhile");
      await sleep(AWAY_MS);
      // Nor does Kubernetes take all pods out of the service.
      for (const node of world.nodes) assert.equal((await fetch(`${node.url}${readiness}`)).status, 200);
      const atReturn = load.answered;
      await postgres.launch();
      await until("requests go on", () => load.answered > atReturn + sized(100, 200));
      await load.stop();

      assert.deepEqual(load.failures, []);
      assert.equal((await emitted).status, 202);
      assert.equal((await pushed).status, "ok");
      for (const reader of readers) await until("the chunk", () => reader.seqs().length === 1);
      assert.ok(readers.every((reader) => !reader.ended));
      assert.deepEqual(
        sockets.flatMap((socket) => socket.recorded.closes),
        [],
      );
      assert.equal(lost, 0);
    });
  });
}
