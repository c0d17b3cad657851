// Handoffs over REST.

import assert from "node:assert/strict";
import { restAt } from "../../harness/rest.mjs";

/** What can be done at a node, as whoever. */
export function at(server) {
  const api = {
    server,
    ...restAt(() => server),
    /** Hands a task over; gives the answer. */
    offer: (from, to, payload, more = {}) =>
      api.ask("POST", "/messages", from, {
        to_agent_id: to.id,
        type: "task_handoff",
        payload: { task: { capability: "code" }, ...payload },
        ...more,
      }),
    /** The same, taken. */
    hand: async (from, to, payload, more) => {
      const answer = await api.offer(from, to, payload, more);
      assert.equal(answer.status, 201, answer.text);
      return answer.data;
    },
    say: (who, id, what, body = {}) => api.ask("POST", `/messages/${id}/handoff/${what}`, who, body),
    handoff: (who, id) => api.ok("GET", `/messages/${id}/handoff`, who),
  };
  return api;
}
