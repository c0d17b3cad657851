// How every library refunds and disputes a task. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { doing, PLAN, resultOf, trying } from "./market.mjs";

const DRAW = { task: "draw", price: "4", disputes: true };

/** Returns the id of a task that the seller has completed, and whose payment is in review. */
async function delivered(buyer, seller) {
  const order = { provider_agent_id: seller.id, capability: "draw", input: doing(), price: "4", review_ms: 3_600_000 };
  const { id } = await buyer.ok("POST", "/tasks", order);
  await resultOf(buyer.client.task(id));
  return id;
}

export const REFUND_CASES = {
  async "a client accepts, disputes and refunds"(market) {
    const [buyer, seller] = await Promise.all([market.member({ funds: "20" }), market.serving(DRAW)]);
    const [good, poor, bad] = await Promise.all([1, 2, 3].map(() => delivered(buyer, seller)));

    const [, tooLate, ...opened] = await buyer.commands(
      ["accept", good],
      ["dispute", good, "blurred"],
      ["dispute", poor, "blurred"],
      ["dispute", bad, "empty"],
    );
    assert.match(tooLate.error, /the review period is over/);
    assert.deepEqual(opened, ["open", "open"]);

    const refunds = await seller.commands(
      ["refund", poor, "1", "first"],
      ["refund", poor, "1", "first"],
      ["refund", poor, "0.5"],
      ["refund", bad],
      ["refund", bad],
      ["disputed_tasks"],
    );
    assert.deepEqual(refunds, ["1", "1", "0.5", "4", "4", [poor]]);
    assert.deepEqual(await buyer.commands(["withdraw_dispute", poor], ["disputed_tasks"]), ["withdrawn", []]);
    assert.deepEqual([...(await buyer.money()), ...(await seller.money())], ["13.5", "0", "26.5", "0"]);
  },

  async "a handler disputes and refunds once, although it is replayed"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving(DRAW, PLAN)]);
    const [good, poor] = await Promise.all([1, 2].map(() => delivered(buyer, seller)));

    const complaint = await buyer.submit([
      "list",
      ["accept", good],
      ["dispute", poor, "blurred"],
      ["receive", "refunded"],
      ["withdraw_dispute", poor],
    ]);
    await buyer.sees(`/tasks/${poor}`, (task) => task.dispute);

    const refundTwice = (amount) => {
      const refund = ["refund", poor, amount];
      return ["list", refund, refund, trying(["refund", poor, "3"]), ["note", "paid"], ["gate", "a"]];
    };
    const apology = await seller.submit(refundTwice("1"));
    await market.noted(apology, "paid");
    await Promise.all([seller.process.kill(), buyer.process.kill()]);
    await market.openGate("a");
    // The replay passes another amount, which must not lead to further refunds.
    await Promise.all([seller.worker(DRAW, { ...PLAN, script: [refundTwice("0.5")] }), buyer.worker(PLAN)]);
    const hold = await until("the task is held", async () => (await apology.get()).hold);
    assert.equal(hold.step, `refund ${poor}`);
    await seller.worker(DRAW, { ...PLAN, script: [refundTwice("1")] });

    const [first, second, rejected] = await resultOf(apology);
    assert.deepEqual([first, second], ["1", "1"]);
    assert.match(rejected.error, /at most 2/);
    await complaint.notify("refunded");
    assert.deepEqual(await resultOf(complaint), [null, "open", null, "withdrawn"]);
    assert.deepEqual([...(await buyer.money()), ...(await seller.money())], ["14", "0", "26", "0"]);
  },
};
