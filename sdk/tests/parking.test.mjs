// How long a task sleeps whose children cannot be created yet.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Attempt } from "../typescript/dist/worker/attempt.js";
import { supervise } from "../typescript/dist/worker/supervisor.js";
import { taskOf } from "../typescript/dist/worker/task.js";

const REFUSALS = {
  budget: { reason: "budget_spent", wait_ms: 3_600_000 },
  room: { reason: "limit_reached", setting: "limits.open_children_max", limit: 1 },
};

async function sleepMsAfter(...refusals) {
  const request = async (_method, _path, { children }) =>
    children.map(({ task }) => ({ refusal: REFUSALS[task.capability] }));
  const sent = {};
  const transport = { api: { request }, needsSlot: true, send: async (action, fields) => (sent[action] = fields) };
  const attempt = new Attempt(transport, { task: { id: "parent" }, attempt: 1, last_seq: 0 });
  await supervise(attempt, () => Promise.all(refusals.map((name) => taskOf(attempt).call(name))));
  return sent.release.sleep_ms;
}

test("a task that waits for both its budget and room among its children takes the shorter wait", async () => {
  assert.equal(await sleepMsAfter("budget"), 3_600_000);
  assert.equal(await sleepMsAfter("room"), 5_000);
  assert.equal(await sleepMsAfter("budget", "room"), 5_000);
});
