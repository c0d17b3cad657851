// An MCP agent that waits for messages at one node of a cluster.

import assert from "node:assert/strict";
import { test } from "node:test";
import { list } from "../harness/admin.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { modern, said } from "../harness/mcp.mjs";
import { until } from "../harness/server.mjs";

const world = onCluster({ count: 2 });

const call = async (node, who, name, args) =>
  said((await modern(node, who, "tools/call", { name, arguments: args })).message);

test("a message that is sent at another node ends a wait, and any node repeats it", async () => {
  const { one, two } = world;
  const sender = await one.agent();
  // The wait ends before its node would poll the store, so only a hint wakes it. A slow machine gets further tries.
  const wake = async () => {
    const recipient = await one.agent();
    let isOver = false;
    const waiting = call(two, recipient, "wait_messages", { wait_seconds: 4 }).finally(() => (isOver = true));
    const connections = () => list(two, { token: two.adminToken }, "connections", { agent_id: recipient.id });
    await until(
      "the call waits",
      async () => isOver || (await connections()).some(({ protocol }) => protocol === "messages"),
    );
    const sent = await call(one, sender, "send_message", { to_agent_id: recipient.id, type: "note", payload: {} });
    const { messages } = await waiting;
    return messages.length > 0 && { recipient, sent, messages };
  };
  const { recipient, sent, messages } = await until("a wait is woken", wake, 30_000);
  assert.deepEqual(
    messages.map(({ id }) => id),
    [sent.id],
  );
  assert.deepEqual((await call(one, recipient, "wait_messages", {})).messages, messages);
  await call(one, recipient, "acknowledge_message", { message_id: sent.id });
  assert.deepEqual((await call(two, recipient, "wait_messages", { wait_seconds: 0 })).messages, []);
});
