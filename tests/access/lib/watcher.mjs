// A socket that watches which agents are online.

import assert from "node:assert/strict";
import { collect, join } from "../../harness/phoenix.mjs";

/** Who is on agents:discovery, as it was told: by snapshots and diffs. */
export async function watcher(connections, server, who) {
  const socket = await connections.socket(server, "/socket", who.key ?? who.token);
  const channel = socket.channel("agents:discovery", {});
  const present = new Map();
  channel.on("presence_state", (state) => {
    present.clear();
    for (const [id, { metas }] of Object.entries(state)) present.set(id, metas.length);
  });
  const told = [];
  channel.on("presence_diff", ({ joins, leaves }) => {
    told.push(...Object.keys(joins), ...Object.keys(leaves));
    for (const [id, { metas }] of Object.entries(joins)) present.set(id, (present.get(id) ?? 0) + metas.length);
    for (const [id, { metas }] of Object.entries(leaves)) {
      const left = (present.get(id) ?? 0) - metas.length;
      if (left > 0) present.set(id, left);
      else present.delete(id);
    }
  });
  const updates = collect(channel, "agent_updated");
  assert.equal((await join(channel)).status, "ok");
  return { channel, sees: (agent) => present.has(agent.id), told: (agent) => told.includes(agent.id), updates };
}
