// The official Python client of the realtime channels, as it is published.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { App } from "../harness/realtime.mjs";
import { Worker } from "./lib/realtime-python.mjs";
import { Server } from "../harness/server.mjs";

describe("PyPI metered-realtime 1.0.2", () => {
  let server;
  let app;
  before(async () => {
    server = await Server.start();
    app = await App.make(server);
  });
  after(() => server.end());

  test("a worker answers, and goes on where it was after its node has started again", async () => {
    const other = await app.peer("planner", { peerMetadata: { role: "planner" } });
    await other.join("jobs/é");
    const worker = new Worker(server.ws, app.token("worker"));
    try {
      await worker.told("ready");
      assert.deepEqual(await worker.told("presence"), { event: "presence", joined: ["planner"], left: [] });
      assert.equal((await other.next("message")).data, "é".repeat(32_767));
      assert.equal((await other.ask({ type: "send", to: "worker", data: { n: 1 } })).type, "ack");
      assert.deepEqual((await other.next("direct")).data, { answer: { n: 1 } });
      // Taken first: the worker may be back before this process sees the node ready.
      const before = worker.events.length;
      await server.kill();
      await server.startAgain();
      assert.equal((await worker.told("connected", before)).again, true);
      await worker.told("presence", before);
      const again = await app.peer("planner", { peerMetadata: { role: "planner" } });
      assert.equal((await again.ask({ type: "publish", channel: "jobs/é", data: "end" })).type, "ack");
      assert.deepEqual(await worker.told("message", before), {
        event: "message",
        sender: "planner",
        data: "end",
        metadata: { role: "planner" },
      });
      assert.equal(await worker.ended, 0, worker.problem);
    } finally {
      worker.kill();
    }
  });
});
