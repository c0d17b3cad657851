// Joining the topics `analytics:…`, and ending tasks so that there is something to count.

import assert from "node:assert/strict";
import { onNodeWith } from "../../harness/node.mjs";
import { collect, join, push } from "../../harness/phoenix.mjs";

const secret = (who) => who.key ?? who.token;

/** What the tests do with a node. */
export function tools(world) {
  /** A joined channel of a topic on the main socket, or why it was refused. */
  world.join = async (who, topic, server = world.server) => {
    // Shows life often: what it does not acknowledge is given up in time.
    const socket = await world.connections.socket(server, "/socket", secret(who), { heartbeatIntervalMs: 300 });
    const channel = socket.channel(topic, {});
    const alerts = collect(channel, "alert");
    const stats = collect(channel, "global_stats");
    const joined = await join(channel);
    return { channel, joined, alerts, stats, socket };
  };
  world.figures = async (who, topic, server) => {
    const joined = await world.join(who, topic, server);
    assert.equal(joined.joined.status, "ok", `${topic}: ${JSON.stringify(joined.joined)}`);
    const ask = (event, payload) => push(joined.channel, event, payload);
    const ok = async (event, payload = {}) => {
      const answer = await ask(event, payload);
      assert.equal(answer.status, "ok", `${event}: ${JSON.stringify(answer)}`);
      return answer.response;
    };
    return { ...joined, ask, ok };
  };
  world.complete = (task, provider, server = world.server) =>
    server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: { output: 1 } });
  world.fail = (task, provider) =>
    world.server.ok("PUT", `/api/v1/tasks/${task.id}/fail`, { key: provider.key, body: { error_reason: "no" } });
  world.cancel = (task, client) =>
    world.server.ok("POST", `/api/v1/tasks/${task.id}/cancel`, { key: client.key, body: {} });
  world.advance = (ms, server = world.server) => server.advanceClock(ms);
}

export const onAnalyticsNode = onNodeWith({ set: ["drills.enabled=true"], extend: tools });
