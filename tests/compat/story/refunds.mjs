// Tasks that a release has refunded in part, and disputes that it has left open.

import assert from "node:assert/strict";
import { assertSound } from "../../harness/money.mjs";
import { Shop } from "./shop.mjs";

const FIRST_REFUND = { amount: "1", key: "first" };

export async function fillRefunds(server) {
  const shop = await Shop.make(server);
  const tasks = {
    paid: await shop.paid(),
    inReview: await shop.inReview(),
    toDecide: await shop.inReview(),
    toWithdraw: await shop.inReview(),
  };
  for (const task of [tasks.paid, tasks.inReview]) await shop.refund(task, FIRST_REFUND);
  for (const { id } of [tasks.toDecide, tasks.toWithdraw])
    await shop.ok(shop.buyer, `POST /tasks/${id}/dispute`, { reason: "blurred é😀" });
  assert.deepEqual(await shop.balances(), ["86", "11", "3"]);

  const paths = Object.values(tasks).flatMap(({ id }) => [`/tasks/${id}`, `/tasks/${id}/payments`]);
  return {
    who: { refundedBuyer: shop.buyer },
    asked: [...paths, "/ledger/transactions"].map((path) => ["refundedBuyer", path]),
    unfinished: { shop: shop.kept, tasks },
  };
}

export async function continueRefunds(server, { shop: kept, tasks }) {
  const shop = new Shop(server, kept);
  for (const task of [tasks.paid, tasks.inReview])
    assert.equal((await shop.refund(task, FIRST_REFUND)).duplicate, true, "the refund's key is known");

  assert.equal((await shop.refund(tasks.paid, {})).amount, "3");
  await shop.ok(shop.buyer, `POST /tasks/${tasks.inReview.id}/accept`);
  await shop.ok(shop.buyer, `POST /tasks/${tasks.toWithdraw.id}/dispute/withdraw`);
  const operator = { token: server.adminToken };
  const { dispute } = await shop.ok(operator, `POST /admin/tasks/${tasks.toDecide.id}/resolve`, { refund: "2.5" });
  assert.deepEqual([dispute.status, dispute.awarded, dispute.reason], ["decided", "2.5", "blurred é😀"]);

  assert.deepEqual(await shop.balances(), ["91.5", "0", "8.5"]);
  await assertSound(server);
}
