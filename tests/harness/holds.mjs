// Held tasks, as an operator and a worker without a library deal with them.

import { until } from "./server.mjs";
import { record } from "./step-records.mjs";

export const STEP = "secret-charge";
export const MISMATCH = { type: "replay_diverged", message: `did not reach '${STEP}'`, details: { step: STEP } };

/** Claims the agent's next task over REST, as the process with this id. */
export function claimAs(fleet, agent, process_id, options) {
  const request = { records: {}, process_id, wait_ms: 1_000, lease_ms: 600_000 };
  return until("a claim", async () => (await fleet.ok(agent, "POST /claim", request, options))[0]);
}

/** Lets the process "old" record a step of a claimed task, which the process "new" then fails to match. */
export async function holdClaimed(fleet, agent, { task, attempt }, options) {
  await fleet.ok(agent, `POST /${task.id}/release`, { attempt, records: [record(1, STEP)], sleep_ms: 0 });
  const replay = await claimAs(fleet, agent, "new", options);
  const report = { attempt: replay.attempt, error: MISMATCH, diverged: true };
  await fleet.ok(agent, `PUT /${task.id}/fail`, report, options);
  return task;
}

export const holdNext = async (fleet, agent, options) =>
  holdClaimed(fleet, agent, await claimAs(fleet, agent, "old"), options);

/** Releases all held tasks as the operator, and returns their number. */
export async function releaseAll(node) {
  let count = 0;
  for (let cursor; cursor !== null;) {
    const body = { action: "release", cursor };
    const result = await node.ok("POST", "/api/v1/tasks/bulk", { token: node.adminToken, body });
    count += result.done;
    cursor = result.cursor;
  }
  return count;
}
