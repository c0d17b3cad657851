// Checks how long a task sleeps when its children cannot be created yet.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Attempt } from "../typescript/dist/worker/attempt/attempt.js";
import { supervise } from "../typescript/dist/worker/attempt/supervisor.js";
import { createWorkerTask } from "../typescript/dist/worker/task.js";

const REFUSALS = {
  budget: { reason: "budget_spent", wait_ms: 3_600_000 },
  room: { reason: "limit_reached", setting: "limits.open_children_max", limit: 1 },
};

async function sleepMsAfter(refusals, onRequest = () => {}) {
  const request = async (_method, _path, { children }) => {
    await onRequest(attempt);
    return children.map(({ task }) => ({ refusal: REFUSALS[task.capability] }));
  };
  const sent = {};
  const transport = { api: { request }, needsSlot: true, send: async (action, fields) => (sent[action] = fields) };
  const attempt = new Attempt(transport, { task: { id: "parent" }, attempt: 1, last_seq: 0 });
  await supervise(attempt, () => Promise.all(refusals.map((name) => createWorkerTask(attempt).call(name))));
  return sent.release.sleep_ms;
}

test("a task that waits for both its budget and room among its children takes the shorter wait", async () => {
  assert.equal(await sleepMsAfter(["budget"]), 3_600_000);
  assert.equal(await sleepMsAfter(["room"]), 5_000);
  assert.equal(await sleepMsAfter(["budget", "room"]), 5_000);
});

test("a task is not parked during a request that the end of another child has started", async () => {
  let requests = 0;
  const endChildDuringHold = async ({ children }) => {
    if (++requests === 1) setImmediate(() => children.onChildEnded());
    else await sleep(100);
  };
  assert.equal(await sleepMsAfter(["budget", "room"], endChildDuringHold), 5_000);
  assert.equal(requests, 2);
});
