// The usage of tasks and their children, and tasks that are parked because their own budget is spent.

import assert from "node:assert/strict";
import { Parties } from "./parties.mjs";

/** Reports usage as a claim's worker. Muster counts each `id` once. */
export const report = (parties, { task }, id, amounts, more) =>
  parties.ok(parties.provider, `POST /${task.id}/usage`, { id, amounts, ...more });

const reportFirst = (parties, claim) =>
  report(parties, claim, "first", { cost: "0.750001", tokens: 10 }, { step: "ask" });

async function spendBudget(parties, if_spent) {
  const claim = await parties.claim(await parties.give({ tags: { org: if_spent }, budget: { cost: 1 }, if_spent }));
  await reportFirst(parties, claim);
  const child = await parties.claim(
    await parties.ok(parties.provider, "POST", { capability: parties.capability, parent_task_id: claim.task.id }),
  );
  await report(parties, child, "child", { cost: "0.25" });
  await parties.end(child, "complete");
  const { wait_ms } = await report(parties, claim, "stopped", {}, { acquire: true });
  await parties.end(claim, "release", { wake_at_first: true, sleep_ms: wait_ms });
  return { id: claim.task.id };
}

export async function fillUsage(server) {
  const parties = await Parties.make(server, "metered");
  const [waiting, asking] = [await spendBudget(parties, "wait"), await spendBudget(parties, "ask")];
  const paths = [
    ...[waiting, asking].flatMap(({ id }) => [`/tasks/${id}`, `/tasks/${id}/usage`]),
    ...["", "?per=org&every=day", "?per=capability&tags=org=ask"].map((query) => `/usage${query}`),
  ];
  return {
    who: { meteredClient: parties.kept.client },
    asked: paths.map((path) => ["meteredClient", path]),
    unfinished: { parties: parties.kept, waiting, asking },
  };
}

export async function continueUsage(server, { parties: kept, waiting, asking }) {
  const parties = Parties.on(server, kept);
  for (const task of [waiting, asking]) await parties.assertUnclaimable(task, "its budget is still spent");
  await parties.ok(parties.client, `PUT /${waiting.id}/budget`, { budget: { cost: 2 } });
  await parties.answer(asking, true);
  for (const task of [waiting, asking]) {
    const claim = await parties.claim(task);
    assert.equal((await reportFirst(parties, claim)).is_spent, false);
    assert.equal((await report(parties, claim, "second", { cost: 1 }, { step: "ask" })).is_spent, true);
    const { tree, steps } = await parties.ok(parties.client, `GET /${task.id}/usage`);
    assert.deepEqual([tree.cost, steps.ask], ["2.000001", { cost: "1.750001", tokens: "10" }]);
    await parties.end(claim, "complete");
  }
  const [{ amounts }] = await server.ok("GET", "/api/v1/usage", { key: kept.client.key });
  assert.deepEqual(amounts, { cost: "4.000002", tokens: "20" });
}
