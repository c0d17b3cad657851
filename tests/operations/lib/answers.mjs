// Assertions on the form of REST answers.

import assert from "node:assert/strict";

export function assertEnvelope(answer, label) {
  assert.match(answer.headers.get("content-type"), /^application\/json/, label);
  assert.deepEqual(Object.keys(answer.body).sort(), ["data", "errors", "meta"], label);
  assert.equal(answer.body.meta.request_id, answer.headers.get("x-request-id"), label);
  assert.ok(answer.body.meta.request_id.length > 0, label);
  assert.ok(Math.abs(Date.parse(answer.body.meta.timestamp) - Date.now()) < 60_000, label);
  if (answer.status >= 400) {
    assert.equal(answer.body.data, null, label);
    const [error] = answer.body.errors;
    assert.equal(typeof error.code, "string", label);
    assert.ok(error.message.length > 0, label);
    assert.equal(typeof error.details.reason, "string", label);
  } else {
    assert.deepEqual(answer.body.errors, [], label);
  }
}

/** Of the envelope, or what endpoints below `/v1` answer instead: their clients know no other. */
export function refused(answer, status, code, label = "") {
  assert.equal(answer.status, status, `${label}: ${answer.text}`);
  if (/ \/v1\//.test(label)) {
    assert.deepEqual(Object.keys(answer.body), ["error", "message"], `${label}: ${answer.text}`);
    assert.equal(answer.body.error, { 401: "unauthorized", 405: "not_found" }[status], label);
    return;
  }
  assert.equal(answer.error.code, code, `${label}: ${answer.text}`);
  assertEnvelope(answer, label);
}
