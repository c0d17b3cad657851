// Requests to /api/v1 in somebody's name, and what their answers must look like.

import assert from "node:assert/strict";

/** The header that marks the stored answer to an earlier request with the same idempotency key. */
export const REPLAYED = "idempotency-replayed";

/** The request options of a user (a token, and maybe an agent to act as), of an agent (a key), or of nobody. */
export const credentialOf = (who) => (who?.token ? { token: who.token, agent: who.agent } : { key: who?.key });

/**
 * `ask` gives the whole answer; `ok` gives its data, and fails on a refusal. `server` is a function, because tests are
 * defined before their node has started.
 */
export const restAt = (server) => ({
  ask: (method, path, who, body, more) =>
    server().request(method, `/api/v1${path}`, { ...credentialOf(who), body, ...more }),
  ok: (method, path, who, body) => server().ok(method, `/api/v1${path}`, { ...credentialOf(who), body }),
});

/** The answer has this status and code, no data, and the `field` and `reason` if given. `label` names the case in a failure. */
export function assertRefused(answer, status, code, { field, reason, label } = {}) {
  const message = label ? `${label}: ${answer.text}` : answer.text;
  assert.deepEqual([answer.status, answer.error?.code, answer.data], [status, code, null], message);
  if (field) assert.equal(answer.error.field, field, message);
  if (reason) assert.equal(answer.error.details.reason, reason, message);
}
