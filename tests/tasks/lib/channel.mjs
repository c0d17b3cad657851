// An agent on the channel of a task.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { join, push } from "../../harness/phoenix.mjs";
import { until } from "../../harness/server.mjs";

export const sha256 = (...parts) => {
  const hash = createHash("sha256");
  for (const part of parts) hash.update(part);
  return hash.digest("hex");
};

export const closing = (...parts) => ({
  checksum: sha256(...parts),
  total_size: parts.reduce((sum, part) => sum + Buffer.byteLength(part), 0),
});

/** A joined channel of a task, with all that came on it. */
export async function sit(connections, server, who, task, params = {}) {
  const socket = await connections.socket(
    server,
    "/socket",
    who.key ?? who.token,
    who.agent ? { params: { api_key: who.token, agent_id: who.agent } } : {},
  );
  const channel = socket.channel(`task:${task.id}`, params);
  const events = [];
  const ends = [];
  channel.onMessage = (event, payload) => {
    const ours = event && !event.startsWith("phx_") && !event.startsWith("chan_reply");
    if (ours) events.push({ event, payload });
    return payload;
  };
  channel.onClose(() => ends.push("close"));
  channel.onError(() => ends.push("error"));
  const seat = {
    socket,
    channel,
    events,
    ends,
    named: (name) => events.filter(({ event }) => event === name).map(({ payload }) => payload),
    next: (name, count = 1) =>
      until(`${count} of ${name}, not ${JSON.stringify(events.map(({ event }) => event).slice(-20))}`, () =>
        seat.named(name).length >= count ? seat.named(name)[count - 1] : null,
      ),
    push: (event, payload) => push(channel, event, payload),
    ok: async (event, payload) => {
      const answer = await push(channel, event, payload);
      assert.equal(answer.status, "ok", `${event}: ${JSON.stringify(answer)}`);
      return answer.response;
    },
    refused: async (event, payload) => {
      const answer = await push(channel, event, payload);
      assert.equal(answer.status, "error", `${event}: ${JSON.stringify(answer)}`);
      return answer.response;
    },
  };
  seat.joined = await join(channel);
  return seat;
}
