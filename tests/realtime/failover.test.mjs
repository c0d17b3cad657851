// A standby that lacks a channel's last messages takes over, so new messages get their sequence numbers.

import assert from "node:assert/strict";
import { test } from "node:test";
import { lossyFailover } from "../chaos/standby.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { App } from "../harness/realtime.mjs";
import { until } from "../harness/server.mjs";
import { startWithClaimedTask } from "../store/lib/own-postgres.mjs";

const heard = (peer) => peer.frames.filter(({ type }) => type === "message").map(({ data }) => data);

test("no subscriber silently skips a message whose sequence number a failover has reused", async (t) => {
  const { postgres, network, server } = await startWithClaimedTask(t, { hasSparePort: true });
  const app = await App.make(server);
  await app.namespace("runs/", { history_messages: 100 });
  const publish = (data) => app.call("POST", "/channels/runs/1/publish", { data, idempotencyKey: data });
  const subscribe = async (name, options) => {
    const peer = await app.peer(name);
    t.after(() => peer.close());
    peer.reply = await peer.ask({ type: "subscribe", channel: "runs/1", ...options });
    return peer;
  };

  const first = await subscribe("reader");
  await publish("kept");
  await lossyFailover(postgres, network, async () => {
    await publish("lost");
    await becomes(() => heard(first), ["kept", "lost"]);
  });
  await until("the node publishes again", async () => (await publish("new")).status === 200);
  assert.match((await first.closed).reason, /failover/);

  const back = await subscribe("reader");
  await becomes(() => heard(back), ["kept", "new"]);
  assert.equal((await subscribe("other", { since: 2 })).reply.recovered, false);
});
