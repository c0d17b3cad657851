// Money in escrow when something is deleted, and prices that are paid from earnings or not at all. Each case gets a new `Market`.

import assert from "node:assert/strict";
import { act } from "../../harness/conversations.mjs";
import { money } from "../../harness/money.mjs";
import { assertRefused } from "../../harness/rest.mjs";
import { until } from "../../harness/server.mjs";
import { range } from "../../harness/streams.mjs";

const IN_REVIEW = { price: "4", review_ms: 3_600_000 };
const STRICT = { records: { strict: true } };

const codesOf = (task) => (task.warnings ?? []).map(({ code }) => code);
const balanceOf = async (market, agent) => (await money(market.nodes[0], agent)).join();
const forSeller = (market, more) => ({
  provider_agent_id: market.seller.id,
  capability: market.sellers.capability,
  ...more,
});

/** Lets the seller take any price, even on a server that sets `tasks.require_base_price`. */
const dropBasePrice = (market) => market.ok(market.seller, "PUT /agents/me", { base_price: "0" });

/** Returns a task that the seller has completed, and whose payment is in review. */
async function delivered(market, more) {
  const task = await market.ok(market.planner, "POST /tasks", forSeller(market, { ...IN_REVIEW, ...more }));
  await market.complete(task);
  return task;
}

/** Returns an agent of a third owner that was never funded, but has earned 6. */
async function earner(market) {
  const [node] = market.nodes;
  const owner = await node.user();
  const agent = await node.agent({ owner, price: "0" });
  const sale = { provider_agent_id: agent.id, capability: "code", price: "6" };
  const { id } = await market.ok(market.planner, "POST /tasks", sale);
  await market.ok(agent, `PUT /tasks/${id}/complete`, {});
  return { ...agent, owner };
}

function assertBlocked(answer, detail, expected) {
  assertRefused(answer, 409, "ERASURE_BLOCKED");
  assert.deepEqual(answer.error.details[detail], expected);
}

export const ESCROW_CASES = {
  async "deleting a task in review, its parent or its end user pays the seller first"(market) {
    const { planner, backend, seller, worker } = market;
    const task = await delivered(market);
    await market.ok(planner, `DELETE /tasks/${task.id}`);
    assert.equal(await balanceOf(market, seller), "4,0");

    await delivered(market, { external_client: "ada" });
    await market.ok(planner, "DELETE /external-clients/ada");
    assert.equal(await balanceOf(market, seller), "8,0");

    const plan = await market.plan();
    const child = await delivered(market, { parent_task_id: plan.task.id });
    await act(worker, "complete", plan);
    await market.ok(backend, `DELETE /tasks/${plan.task.id}`);
    assertRefused(await market.ask(planner, `GET /tasks/${child.id}`), 404, "NOT_FOUND");
    assert.deepEqual([await balanceOf(market, seller), await balanceOf(market, planner)], ["12,0", "88,0"]);
  },

  async "a turn in review is paid although it, its conversation or its end user is deleted"(market) {
    const { planner, seller } = market;
    async function turnIn(name, more) {
      const request = forSeller(market, { message: "hello", ...IN_REVIEW, ...more });
      const turn = await market.ok(planner, `POST /conversations/${name}/turns`, request);
      await market.complete(turn);
      return turn;
    }

    await market.ok(planner, `DELETE /tasks/${(await turnIn("first")).id}`);
    await turnIn("second", { external_client: "ada" });
    await market.ok(planner, "DELETE /external-clients/ada");
    assert.equal(await balanceOf(market, seller), "8,0");

    // The task of a turn outlives its conversation, so the review goes on.
    const kept = await turnIn("third");
    await market.ok(planner, "DELETE /conversations/third");
    await market.plannerHas("88", "4");
    await market.ok(planner, `POST /tasks/${kept.id}/accept`);
    assert.equal(await balanceOf(market, seller), "12,0");
  },

  async "a seller cannot be erased while its payment is in review"(market) {
    const { planner, seller, sellers, nodes } = market;
    const task = await delivered(market);
    assertBlocked(await market.ask(seller, `DELETE /agents/${seller.id}`), "awaited_payments", { [task.id]: "4" });
    const path = `/api/v1/admin/users/${sellers.owner.id}`;
    const byOperator = await nodes[0].request("DELETE", path, { token: nodes[0].adminToken });
    assertBlocked(byOperator, "awaited_payments", { [task.id]: "4" });

    await market.ok(planner, `POST /tasks/${task.id}/accept`);
    assert.equal(await balanceOf(market, seller), "4,0");
  },

  async "no deletion ends a dispute"(market) {
    const { planner, backend, seller, sellers, worker } = market;
    await market.ok(seller, "PUT /agents/me", { handlers: { [sellers.capability]: { disputes: true } } });
    const plan = await market.plan({ external_client: "ada" });
    const undisputed = await delivered(market, { parent_task_id: plan.task.id });
    const task = await delivered(market, { parent_task_id: plan.task.id });
    await act(worker, "complete", plan);
    await market.ok(planner, `POST /tasks/${task.id}/dispute`, { reason: "empty" });

    assertBlocked(await market.ask(planner, `DELETE /tasks/${task.id}`), "disputed_tasks", [task.id]);
    assertBlocked(await market.ask(backend, `DELETE /tasks/${plan.task.id}`), "disputed_tasks", [task.id]);
    assertBlocked(await market.ask(backend, "DELETE /external-clients/ada"), "disputed_tasks", [task.id]);
    const held = { [undisputed.id]: "4", [task.id]: "4" };
    assertBlocked(await market.ask(planner, `DELETE /agents/${planner.id}`), "escrow", held);
    assertBlocked(await market.ask(seller, `DELETE /agents/${seller.id}`), "awaited_payments", held);

    await market.ok(seller, `POST /tasks/${task.id}/refund`);
    await market.ok(backend, "DELETE /external-clients/ada");
    assert.deepEqual([await balanceOf(market, seller), await balanceOf(market, planner)], ["4,0", "96,0"]);
  },

  async "an agent pays another owner from its earnings, and both sides see when they fall short"(market) {
    await dropBasePrice(market);
    const { seller, nodes } = market;
    const studio = await earner(market);
    const paid = await market.ok(studio, "POST /tasks", forSeller(market, { price: "2" }));
    await market.complete(paid);
    assert.deepEqual([paid.escrow, codesOf(paid), await balanceOf(market, seller)], ["held", [], "2,0"]);

    const unpaid = await market.ok(studio, "POST /tasks", forSeller(market, { price: "5" }));
    assert.deepEqual([unpaid.escrow, codesOf(unpaid)], ["none", ["price_unpaid"]]);
    assert.deepEqual((await market.ok(seller, `GET /tasks/${unpaid.id}`)).warnings[0], unpaid.warnings[0]);

    const colleague = await nodes[0].agent({ owner: studio.owner });
    for (const target of [{ provider_agent_id: colleague.id }, {}]) {
      const own = await market.ok(studio, "POST /tasks", { capability: "code", price: "1", ...target });
      assert.equal(own.escrow, "none", "no money moves within one owner");
    }

    const offered = await market.ok(studio, "POST /tasks", { capability: "code", price: "1", audience: "anybody" });
    await market.cancel(offered, studio);
    const retry = await market.ok(studio, `POST /tasks/${offered.id}/retry`);
    assert.deepEqual([offered.escrow, retry.escrow, await balanceOf(market, studio)], ["held", "held", "3,1"]);
    await market.cancel(retry, studio);
  },

  async "simultaneous orders spend the earnings once, and the others run without escrow"(market) {
    await dropBasePrice(market);
    const order = forSeller(market, { price: "2" });
    const ways = {
      tasks: (agent) => Promise.all(range(1, 8).map(() => market.ok(agent, "POST /tasks", order))),
      async hirings(agent) {
        const hire = () => market.ok(agent, `POST /agents/${market.seller.did}/hire`, { price: "2", queue: true });
        return (await Promise.all(range(1, 8).map(hire))).map(({ task }) => task);
      },
      turns: (agent) =>
        Promise.all(
          range(1, 8).map((n) => market.ok(agent, `POST /conversations/c${n}/turns`, { ...order, message: "hello" })),
        ),
      async children(agent) {
        const parent = await market.nodes[0].task(market.planner, agent);
        await market.ok(agent, `POST /tasks/${parent.id}/claim`);
        const children = range(1, 8).map(() => ({ task: order }));
        const created = await market.ok(agent, `POST /tasks/${parent.id}/children`, { children });
        return created.map(({ child }) => child);
      },
    };

    for (const [way, placeOrders] of Object.entries(ways)) {
      const studio = await earner(market);
      const orders = await placeOrders(studio);
      const stored = await Promise.all(orders.map(({ id }) => market.ok(studio, `GET /tasks/${id}`)));
      const unrelated = ["no_worker", "paid_for_other_owner"];
      const summaryOf = (task) => [task.escrow, ...codesOf(task).filter((code) => !unrelated.includes(code))].join();
      const summaries = stored.map(summaryOf).sort();
      assert.deepEqual(summaries, [...Array(3).fill("held"), ...Array(5).fill("none,price_unpaid")], way);
      assert.equal(await balanceOf(market, studio), "0,6", way);
    }
  },

  async "a strict worker takes no unpaid task of another owner, and the buyer learns why"(market) {
    await dropBasePrice(market);
    const { buyers, sellers, seller, backend } = market;
    const early = await buyers.give(forSeller(market, { price: "4" }));
    const worker = await sellers.worker({ agent: seller, slots: 5, ...STRICT });
    const late = await buyers.give(forSeller(market, { price: "4", priority: "urgent" }));
    for (const task of [early, late]) {
      const { error, attempt } = await buyers.reaches(task, "failed");
      assert.deepEqual([error.type, error.details.warning, attempt], ["strict_stop", "price_unpaid", 0]);
    }
    assert.equal((await market.ok(seller, "GET /agents/me")).reputation, seller.reputation);

    const offered = await buyers.give({ capability: sellers.capability, price: "4", audience: "anybody" });
    const isExplained = async () => codesOf(await buyers.show(offered)).includes("no_worker_unpaid");
    await until("the reason for the wait", isExplained);

    const acceptable = [
      await sellers.give({ price: "4" }),
      await market.ok(backend, "POST /tasks", forSeller(market)),
      await market.ok(market.planner, "POST /tasks", forSeller(market, { price: "4" })),
    ];
    await until("three claims", () => worker.all("task.assigned").length >= 3);
    const claimedIds = worker.all("task.assigned").map(({ task }) => task.id);
    assert.deepEqual(claimedIds.sort(), acceptable.map(({ id }) => id).sort());

    const lenient = await sellers.worker({ agent: await sellers.agent({ price: "0" }) });
    assert.equal((await lenient.next()).task.id, offered.id);
  },

  async "a cleanup runs, but buys only what the budget of its task has left"(market) {
    await dropBasePrice(market);
    const { planner, buyers, worker } = market;
    async function cleanupOf(claim) {
      const request = { attempt: claim.attempt, step: "tidy", capability: buyers.capability };
      await market.ok(planner, `POST /tasks/${claim.task.id}/cleanups`, request);
      await act(worker, "complete", claim);
      return worker.next();
    }

    const plan = await market.plan({ budget: { "@paid": "5" }, if_spent: "ask" });
    await market.complete((await market.buy(plan, "2")).data);
    await market.ok(planner, "POST /tasks", { parent_task_id: plan.task.id, capability: buyers.capability });
    const childCleanup = await cleanupOf(await worker.next());
    const tooDear = await market.buy(childCleanup, "4");
    assertRefused(tooDear, 409, "BUDGET_SPENT");
    assert.equal(tooDear.error.details?.wait_ms, undefined, "a cleanup does not wait for a budget");

    const { data: bought } = await market.buy(childCleanup, "3");
    const cleanup = await cleanupOf(plan);
    assertRefused(await market.buy(cleanup, "1"), 409, "BUDGET_SPENT");
    await market.cancel(bought);
    assert.equal((await market.buy(cleanup, "3")).status, 201);
  },
};
