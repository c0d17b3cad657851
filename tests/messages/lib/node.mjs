// A node for the tests of messages, and recipients that stop answering.

import assert from "node:assert/strict";
import { onNodeWith } from "../../harness/node.mjs";
import { mailbox } from "./mailbox.mjs";

/** Shows life every so often, so that what it does not acknowledge is given up in time. */
export const ALIVE = { heartbeatIntervalMs: 300 };

/** Takes nothing any more and says nothing, as one whose network is gone; the node has not noticed. */
export const fallSilent = (box) => box.socket.conn._socket.pause();

/** Goes without a word, and does not come back by itself. */
export function vanish(box) {
  box.socket.reconnectTimer.scheduleTimeout = () => {};
  box.socket.conn.terminate();
}

/** A further key of an agent, with these scopes. */
export const narrowKey = async (server, agent, scopes) =>
  (await server.ok("POST", `/api/v1/agents/${agent.id}/credentials`, { key: agent.key, body: { scopes } })).api_key;

export const onMessagesNode = onNodeWith({
  extend(world) {
    world.box = (agent, options) => mailbox(world.closers, world.server, agent, options);
    world.post = (from, to, more = {}, options) =>
      world.ask("POST", "/messages", from, { to_agent_id: to.id, type: "note", payload: {}, ...more }, options);
    world.send = async (from, to, more) => {
      const answer = await world.post(from, to, more);
      assert.equal(answer.status, 201, answer.text);
      return answer.data;
    };
    world.pair = async (more) => [
      await world.server.agent({ name: "Sender", more }),
      await world.server.agent({ name: "Recipient", more }),
    ];
    world.status = (who, id) => world.ok("GET", `/messages/${id}/status`, who);
  },
});
