// What agents and owners are told of their tasks, and how far the store knows them to have read.

import assert from "node:assert/strict";
import { join } from "../../harness/phoenix.mjs";
import { until } from "../../harness/server.mjs";
import { complete } from "../../harness/streams.mjs";

const EVENTS = [
  "task.created",
  "task.submitted",
  "task.completed",
  "task.failed",
  "task.cancelled",
  "hiring.created",
  "hiring.completed",
  "hiring.failed",
  "hiring.cancelled",
];

/** The input of tasks that only show how far a reader has come. */
const SENTINEL = "sentinel";

/** Joins somebody's own topic; gives all that is told there, as [event, id of the task]. */
export async function listen(connections, server, who, options, joinPayload = {}) {
  const [mount, topic, secret] = who.token
    ? ["/socket/hirer", `hirer:${who.id}`, who.token]
    : ["/socket/agent", `agent:${who.id}`, who.key];
  const socket = await connections.socket(server, mount, secret, options);
  const channel = socket.channel(topic, joinPayload);
  const told = [];
  for (const event of EVENTS)
    channel.on(event, ({ task, hiring }) => {
      if (task?.input !== SENTINEL) told.push([event, task?.id ?? hiring.task_id]);
    });
  assert.equal((await join(channel)).status, "ok");
  return { who, socket, channel, told, leave: () => socket.disconnect() };
}

/**
 * Waits until these listeners' replays are over and the store knows what they have read. A node stores a live event
 * as read only after both, so this ends a task and looks for it in `cursors`: rows of reader and notices, in hex.
 */
export async function settleOn(server, { client, provider }, cursors, listeners) {
  const task = await server.task(client, provider, SENTINEL);
  await complete(server, provider, task);
  const hex = ({ id }) => id.replaceAll("-", "");
  await until("the sentinel is stored as read", async () => {
    const rows = (await cursors()).toLowerCase().split("\n");
    return listeners.every(({ who }) => rows.some((row) => row.startsWith(hex(who)) && row.includes(hex(task))));
  });
}
