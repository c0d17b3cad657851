// Checks how a client passes on why a task is queued or held.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { QueueWatch } from "../typescript/dist/client/tasks/queue-watch.js";

const WARNINGS = [
  { code: "no_worker_own_key", message: "Nobody may claim it.", remedy: "Use another key." },
  { code: "usage_missing", message: "No usage.", remedy: "Report it." },
];

test("a client asks about one of its waiting tasks at a time, and logs why that task does not run", async (t) => {
  const checks = [];
  const hold = { reason: "replay_diverged", step: "charge", message: "Roll back." };
  t.mock.method(globalThis, "setTimeout", (check) => checks.push(check));
  const log = t.mock.method(console, "warn", () => {});
  const requestOnce = t.mock.fn(async () => ({ status: "pending", hold, warnings: WARNINGS }));
  const api = { key: { isToken: false }, requestOnce };

  const stops = ["first", "second"].map((id) => new QueueWatch(api, id).start());
  stops[1]();
  for (const check of checks.splice(0)) check();
  await setImmediate();

  const lines = log.mock.calls.map((call) => call.arguments[0]);
  assert.deepEqual(lines, [
    "task first: The task is held at 'charge', because its code has changed or is not deterministic: Roll back. [held]",
    "task first: Nobody may claim it. Use another key. [no_worker_own_key]",
  ]);
  assert.deepEqual([requestOnce.mock.callCount(), checks.length], [1, 1]);
});
