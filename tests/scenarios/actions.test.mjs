// What the simulated user does next, on states that are written by hand.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ACTIONS, finish } from "./lib/actions.mjs";
import { BUDGET_TOKENS, ROOT } from "./lib/scenario.mjs";

/** Whether the user retries a task that has failed with a spent budget, and whose child has used `tokens`. */
async function retriesSpentTask({ from, tokens, cleanups }) {
  const requests = [];
  const run = {
    tasks: [
      { id: "B", handler: ROOT, status: "failed", retry_of: "A", error: { type: "budget_spent" } },
      { id: "C", handler: "call1", status: "completed", parent_task_id: "B" },
    ],
    log: [
      { type: "usage", task: "A", tokens: BUDGET_TOKENS },
      { type: "retry", task: "A", created: "B", from },
      { type: "settled", cleanups },
      { type: "usage", task: "C", tokens },
    ],
    note: () => ({}),
    ok: async () => [],
    async request(route) {
      requests.push(route);
      return { ok: true, data: { id: "D" } };
    },
  };
  await ACTIONS.advance(run);
  return requests.includes("POST /tasks/B/retry");
}

test("the user gives up only on a new start that has spent a whole budget and was cleaned up", async () => {
  const hopeless = { from: "start", tokens: BUDGET_TOKENS, cleanups: [{ of: "B" }] };
  assert.equal(await retriesSpentTask(hopeless), false);
  assert.equal(await retriesSpentTask({ ...hopeless, from: undefined }), true);
  assert.equal(await retriesSpentTask({ ...hopeless, tokens: BUDGET_TOKENS - 1 }), true);
  assert.equal(await retriesSpentTask({ ...hopeless, cleanups: [] }), true);
});

/** What `finish` does about a task that stays held until its deadline, and whose retries stay held too. */
async function stepsAgainstHold(operation) {
  const steps = [];
  const held = (id, fields) => ({ id, handler: ROOT, status: "pending", hold: { message: "" }, ...fields });
  const run = {
    scenario: { setup: {} },
    operations: [operation],
    code: { version: 1, release: "new" },
    rules: new Map(),
    tasks: [held("A")],
    log: [],
    note: (type, fields) => run.log[run.log.push({ type, ...fields }) - 1],
    settle: async () => run.note("settled", { tasks: run.tasks }),
    deploy: async () => {},
    ok: async () => [],
    async act({ kind, beside }) {
      steps.push(kind);
      if (beside) run.releaseBeside = "old";
      else run.tasks = run.tasks.map(({ hold, ...task }) => ({ ...task, status: "failed", error: {} }));
    },
    async request(_, { from }) {
      steps.push(`retry from ${from}`);
      const retry = operation.change ? { status: "completed", hold: undefined } : {};
      run.tasks = [...run.tasks, held("B", { retry_of: "A", ...retry })];
      return { ok: true, data: { id: "B" } };
    },
  };
  await finish(run);
  return steps;
}

test("a held task gets the other release, its deadline and a new start, and then the user gives up", async () => {
  assert.deepEqual(await stepsAgainstHold({ kind: "step", change: "rename" }), [
    "rollback",
    "skip",
    "retry from start",
  ]);
  assert.deepEqual(await stepsAgainstHold({ kind: "call", reference: "time" }), ["skip", "retry from start", "skip"]);
});
