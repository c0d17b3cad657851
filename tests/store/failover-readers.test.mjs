// A node fails together with the database, so a reader is the only one left who has seen a lost chunk.

import assert from "node:assert/strict";
import { test } from "node:test";
import { lossyFailover } from "../chaos/standby.mjs";
import { releaseAll } from "../harness/holds.mjs";
import { cast, until } from "../harness/server.mjs";
import { Connections, complete } from "../harness/streams.mjs";
import { startWithClaimedTask } from "./lib/own-postgres.mjs";

const VERDICT_WAIT_MS = 60_000;

test("a reader starts over on a stream that has regrown, unless a worker vouches for the stream", async (t) => {
  const { postgres, network, server, fleet } = await startWithClaimedTask(t, { hasSparePort: true });
  const read = (agent, task, query, headers) =>
    server.request("GET", `/api/v1/tasks/${task.id}/stream?${query}`, { key: agent.key, headers });

  const { client, provider, task } = await cast(server);
  const emit = async (content) => (await server.emit(task, provider, content)).data?.seq;
  assert.equal(await emit("kept "), 1);

  const worker = await fleet.agent();
  const unaffected = await fleet.give();
  const { attempt } = await fleet.ok(worker, `POST /${unaffected.id}/claim`, { lease_ms: 600_000 });
  await fleet.ok(worker, `POST /${unaffected.id}/chunk`, { attempt, content: "kept" });

  const emitLostChunk = async () => assert.equal(await emit("lost "), 2);
  await lossyFailover(postgres, network, emitLostChunk, () => server.kill());
  await server.startAgain();
  assert.deepEqual([await emit("second "), await emit("third")], [2, 3]);

  let resumed;
  const isDecided = async () => {
    resumed = await read(client, task, "after=2");
    return resumed.error?.code !== "STORE_UNAVAILABLE";
  };
  await until("the node has stopped waiting for witnesses", isDecided, VERDICT_WAIT_MS);
  assert.equal(resumed.error?.code, "STREAM_RESTORED");

  const { generation } = (await read(client, task, "after=0")).data;
  const rest = await read(client, task, `after=2&generation=${generation}`);
  assert.equal(rest.data.chunks[0].content, "third");

  await fleet.ok(worker, `POST /${unaffected.id}/renew`, { attempt, seen: {} });
  const continued = await read(fleet.client, unaffected, "after=1");
  assert.deepEqual([continued.status, continued.data.generation], [200, undefined]);

  const connections = new Connections();
  try {
    const reader = await connections.reader(server, client, task, { after_seq: 2 });
    await until("the channel has the last chunk", () => reader.seqs().includes(3));
    assert.equal(reader.text(), "kept second third");
  } finally {
    await connections.close();
  }

  await until("the task is held and released", () => releaseAll(server), VERDICT_WAIT_MS);
  await complete(server, provider, task);
  const events = await read(client, task, "", { accept: "text/event-stream", "last-event-id": "2" });
  assert.match(events.text, /stream\.restart.*"restored":true.*kept .*second .*third/s);
});
