// Features that must work as soon as a store is upgraded, with no command from the operator.

import assert from "node:assert/strict";
import { staffToken } from "../access/lib/staff.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sagaOf } from "../harness/undos.mjs";
import { Shop } from "./story/shop.mjs";

async function assertUndoRuns(server) {
  const open = [];
  try {
    const saga = await sagaOf(await Fleet.make(server, open));
    const claim = await saga.claimed();
    await saga.run(claim, 1, "charge");
    await saga.fail(saga.worker, claim);
    assert.equal((await saga.undo()).key, "key of charge");
  } finally {
    for (const close of open) close();
  }
}

export async function assertFeaturesWork(server) {
  await assertUndoRuns(server);

  const shop = await Shop.make(server);
  await shop.refund(await shop.paid(), { amount: "1", key: "first" });
  const { id } = await shop.inReview();
  await shop.ok(shop.buyer, `POST /tasks/${id}/dispute`, { reason: "blurred" });
  const staff = await staffToken(server, "grace@example.com", "operator");
  await shop.ok(staff, `POST /admin/tasks/${id}/resolve`, { refund: "2" });
  assert.deepEqual(await shop.balances(), ["95", "0", "5"]);
}
