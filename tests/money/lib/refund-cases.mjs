// Refunds and disputes together with budgets, concurrent requests and changing terms. Each case gets a new `Market`.

import assert from "node:assert/strict";
import { act, delegate } from "../../harness/conversations.mjs";
import { credit, money } from "../../harness/money.mjs";
import { assertRefused } from "../../harness/rest.mjs";
import { range } from "../../harness/streams.mjs";

export const REVIEW_MS = 3_600_000;

export const allowDisputes = (market, disputes = true) =>
  market.ok(market.seller, "PUT /agents/me", { handlers: { [market.sellers.capability]: { disputes } } });

export function order(market, terms) {
  const target = { provider_agent_id: market.seller.id, capability: market.sellers.capability };
  return market.ok(market.planner, "POST /tasks", { ...target, price: "4", ...terms });
}

export async function delivered(market, terms) {
  return market.complete(await order(market, terms));
}

export async function disputed(market, terms) {
  await allowDisputes(market);
  const { id } = await delivered(market, { review_ms: REVIEW_MS, ...terms });
  return market.ok(market.planner, `POST /tasks/${id}/dispute`, { reason: "<b>empty" });
}

/** Opens a dispute over the only turn of a new conversation. */
export async function disputedTurn(market, name) {
  await allowDisputes(market);
  const target = { provider_agent_id: market.seller.id, capability: market.sellers.capability };
  const request = { ...target, message: "hello", price: "4", review_ms: REVIEW_MS };
  const turn = await market.ok(market.planner, `POST /conversations/${name}/turns`, request);
  await market.complete(turn);
  return market.ok(market.planner, `POST /tasks/${turn.id}/dispute`, { reason: "empty" });
}

export const refund = (market, { id }, body) => market.ask(market.seller, `POST /tasks/${id}/refund`, body);

/** Returns the buyer's available money, the buyer's money in escrow, and the seller's available money. */
export async function balances({ nodes: [node], planner, seller }) {
  return [...(await money(node, planner)), (await money(node, seller))[0]];
}

export const REFUND_CASES = {
  async "simultaneous refunds count once for each key, and never exceed the payment"(market) {
    for (const terms of [{}, { review_ms: REVIEW_MS }]) {
      const task = await delivered(market, terms);
      const repeats = await Promise.all(range(1, 6).map(() => refund(market, task, { amount: "1", key: "same" })));
      assert.deepEqual(repeats.map(({ data }) => data?.duplicate).sort(), [false, true, true, true, true, true]);
      assertRefused(await refund(market, task, { amount: "2", key: "same" }), 422, "IDEMPOTENCY_MISMATCH");

      const others = await Promise.all(range(1, 6).map((n) => refund(market, task, { amount: "1", key: `${n}` })));
      assert.deepEqual(others.map(({ status }) => status).sort(), [200, 200, 200, 409, 409, 409]);
      assert.equal((await refund(market, task, { amount: "1", key: "same" })).data.duplicate, true);
      assert.deepEqual(await balances(market), ["100", "0", "0"]);

      // Each node must show the new state of the ended task.
      for (const _ of market.nodes) {
        const { status, escrow, refunded } = await market.ok(market.planner, `GET /tasks/${task.id}`);
        assert.deepEqual([status, escrow, refunded], ["completed", "refunded", "4"]);
      }
    }
  },

  async "a dispute is closed once when the buyer, the seller and the operator act at the same time"(market) {
    const [node] = market.nodes;
    let returned = 0;
    for (const _ of range(1, 4)) {
      const task = await disputed(market);
      const decision = { token: node.adminToken, body: { refund: "1" } };
      const answers = await Promise.all([
        market.ask(market.planner, `POST /tasks/${task.id}/dispute/withdraw`),
        node.request("POST", `/api/v1/admin/tasks/${task.id}/resolve`, decision),
        refund(market, task, { amount: "2", key: "half" }),
      ]);
      const [withdrawal, resolution, half] = answers.map(({ status }) => status);
      assert.deepEqual([[withdrawal, resolution].sort(), half], [[200, 409], 200]);
      returned += resolution === 200 ? 3 : 2;
    }
    assert.deepEqual(await balances(market), [`${84 + returned}`, "0", `${16 - returned}`]);
  },

  async "a refund gives room in the buyer's budget, and wakes a task that waits for it"(market) {
    const plan = await market.plan({ budget: { "@paid": 6 }, if_spent: "wait" });
    const task = await delivered(market, { parent_task_id: plan.task.id });
    await delegate(market.worker, plan);
    const waiting = await market.worker.next();
    const { wait_ms } = (await market.buy(waiting, "4")).error.details;
    await act(market.worker, "release", waiting, { wake_at_first: true, sleep_ms: wait_ms });

    await refund(market, task, { amount: "2", key: "half" });
    assert.deepEqual(await market.used(plan), { "@paid": "2" });
    const woken = await market.worker.next();
    assertRefused(await market.buy(woken, "4.000001"), 409, "BUDGET_SPENT");
    assert.equal((await market.buy(woken, "4")).status, 201);
  },

  async "a seller's own dispute goes on when its buyer deletes the purchase"(market) {
    const { planner, seller } = market;
    const supplier = await market.nodes[0].agent();
    await market.ok(supplier, "PUT /agents/me", { handlers: { code: { disputes: true } } });
    await credit(market.nodes[0], seller, "2");
    const purchase = await order(market);
    const terms = { provider_agent_id: supplier.id, capability: "code", price: "2", review_ms: REVIEW_MS };
    const { id } = await market.ok(seller, "POST /tasks", { ...terms, parent_task_id: purchase.id });
    await market.ok(supplier, `PUT /tasks/${id}/complete`);
    await market.ok(seller, `POST /tasks/${id}/dispute`, { reason: "empty" });
    await market.complete(purchase);

    await market.ok(planner, `DELETE /tasks/${purchase.id}`);
    assert.equal((await market.ok(supplier, "GET /tasks?disputed=true"))[0].id, id);
    await market.ok(supplier, `POST /tasks/${id}/refund`);
    assert.deepEqual(await balances(market), ["96", "0", "6"]);
  },

  async "a conversation cannot be deleted while one of its turns is disputed"(market) {
    const { planner } = market;
    const { id } = await disputedTurn(market, "chat");
    assertRefused(await market.ask(planner, "DELETE /conversations/chat"), 409, "ERASURE_BLOCKED");
    assert.equal((await market.ok(planner, `GET /tasks/${id}`)).dispute.reason, "empty");

    await market.ok(planner, `POST /tasks/${id}/dispute/withdraw`);
    await market.ok(planner, "DELETE /conversations/chat");
  },

  async "an order keeps the right to a dispute, whether it named the seller or was claimed"(market) {
    const { planner, seller, sellers } = market;
    const terms = { price: "4", review_ms: REVIEW_MS };
    const earlier = await delivered(market, terms);
    await allowDisputes(market);
    const named = await order(market, terms);
    const open = await order(market, { ...terms, provider_agent_id: undefined, audience: "anybody" });
    await market.ok(seller, `POST /tasks/${open.id}/claim`);
    const reassigned = await order(market, terms);
    const rival = await sellers.agent();
    await market.ok(planner, `POST /tasks/${reassigned.id}/reassign`, { provider_agent_id: rival.id });

    await allowDisputes(market, false);
    await market.ok(rival, `PUT /tasks/${reassigned.id}/complete`);
    for (const task of [named, open]) assert.ok((await market.complete(task)).disputable_until);

    const statuses = [];
    for (const { id } of [named, open, earlier, reassigned])
      statuses.push((await market.ask(planner, `POST /tasks/${id}/dispute`, { reason: "empty" })).status);
    assert.deepEqual(statuses, [200, 200, 409, 409]);
    for (const party of [planner, seller]) {
      const listed = await market.ok(party, "GET /tasks?disputed=true");
      assert.deepEqual(listed.map(({ id }) => id).sort(), [named.id, open.id].sort());
    }
  },
};
