// Money in escrow when something is deleted, and what strangers can make an agent do or pay. Each case gets a new `Market`.

import assert from "node:assert/strict";
import { act } from "../../harness/conversations.mjs";
import { credit, money } from "../../harness/money.mjs";
import { assertRefused } from "../../harness/rest.mjs";
import { until } from "../../harness/server.mjs";
import { range } from "../../harness/streams.mjs";

const IN_REVIEW = { price: "4", review_ms: 3_600_000 };

const balanceOf = async (market, agent) => (await money(market.nodes[0], agent)).join();
const forSeller = (market, more) => ({
  provider_agent_id: market.seller.id,
  capability: market.sellers.capability,
  ...more,
});

/** Lets the seller take any price. */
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

/** Funds the seller, and returns a function with which it buys from a third owner for one of its tasks. */
async function reseller(market) {
  const [node] = market.nodes;
  const supplier = await node.agent({ owner: await node.user() });
  await credit(node, market.seller, "10");
  await dropBasePrice(market);
  const purchase = { provider_agent_id: supplier.id, capability: "code", price: "2" };
  const buy = ({ id }, more) => market.ask(market.seller, "POST /tasks", { ...purchase, parent_task_id: id, ...more });
  return { supplier, purchase, buy };
}

function assertBlocked(answer, detail, expected) {
  assertRefused(answer, 409, "ERASURE_BLOCKED");
  assert.deepEqual(answer.error.details[detail], expected);
}

export const ESCROW_CASES = {
  async "a task in review, its parent and its end user can be deleted only once the buyer has accepted"(market) {
    const { planner, backend, seller, worker } = market;
    const plan = await market.plan({ external_client: "ada" });
    const child = await delivered(market, { parent_task_id: plan.task.id });
    await act(worker, "complete", plan);

    assertBlocked(await market.ask(planner, `DELETE /tasks/${child.id}`), "tasks_in_review", [child.id]);
    assertBlocked(await market.ask(backend, `DELETE /tasks/${plan.task.id}`), "tasks_in_review", [child.id]);
    assertBlocked(await market.ask(backend, "DELETE /external-clients/ada"), "tasks_in_review", [child.id]);
    assert.deepEqual([await balanceOf(market, seller), await balanceOf(market, planner)], ["0,0", "96,4"]);

    await market.ok(planner, `POST /tasks/${child.id}/accept`);
    await market.ok(backend, "DELETE /external-clients/ada");
    assertRefused(await market.ask(planner, `GET /tasks/${child.id}`), 404, "NOT_FOUND");
    assert.equal(await balanceOf(market, seller), "4,0");
  },

  async "the review of a turn outlives its conversation"(market) {
    const { planner, seller } = market;
    const request = forSeller(market, { message: "hello", ...IN_REVIEW });
    const turn = await market.ok(planner, "POST /conversations/chat/turns", request);
    await market.complete(turn);
    assertBlocked(await market.ask(planner, `DELETE /tasks/${turn.id}`), "tasks_in_review", [turn.id]);

    await market.ok(planner, "DELETE /conversations/chat");
    await market.plannerHas("96", "4");
    await market.ok(planner, `POST /tasks/${turn.id}/accept`);
    assert.equal(await balanceOf(market, seller), "4,0");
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

  async "a repeated order returns the first, although its seller was erased"(market) {
    const { planner, seller } = market;
    const request = forSeller(market, { price: "4", key: "order" });
    const { id } = await market.ok(planner, "POST /tasks", request);
    await market.cancel({ id });
    await market.ok(seller, `DELETE /agents/${seller.id}`);
    assert.equal((await market.ok(planner, "POST /tasks", request)).id, id);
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
    await market.ok(planner, `POST /tasks/${undisputed.id}/accept`);
    await market.ok(backend, "DELETE /external-clients/ada");
    assert.deepEqual([await balanceOf(market, seller), await balanceOf(market, planner)], ["4,0", "96,0"]);
  },

  async "an agent pays another owner from its earnings, and cannot order more than they cover"(market) {
    await dropBasePrice(market);
    const { seller, nodes } = market;
    const studio = await earner(market);
    const order = () => market.ask(studio, "POST /tasks", forSeller(market, { price: "2" }));
    const answers = await Promise.all(range(1, 5).map(order));
    const outcomes = answers.map(({ data, error }) => data?.escrow ?? error.code).sort();
    assert.deepEqual(outcomes, [...Array(2).fill("INSUFFICIENT_BALANCE"), ...Array(3).fill("held")]);

    const colleague = await nodes[0].agent({ owner: studio.owner });
    for (const target of [{ provider_agent_id: colleague.id }, {}]) {
      const own = await market.ok(studio, "POST /tasks", { capability: "code", price: "1", ...target });
      assert.equal(own.escrow, "none", "no money moves within one owner");
      const reassigned = await market.ask(studio, `POST /tasks/${own.id}/reassign`, { provider_agent_id: seller.id });
      assertRefused(reassigned, 422, "INVALID_AMOUNT", { field: "price" });
    }
  },

  async "another owner offers a default price, and a limit for a metered handler"(market) {
    const { planner, seller, sellers } = market;
    const order = (more) => market.ask(planner, "POST /tasks", forSeller(market, more));
    for (const offer of [{}, { price: "3.9" }, { up_to: "9" }]) {
      assertRefused(await order(offer), 422, "INVALID_AMOUNT", { field: "price" });
    }
    await market.ok(sellers.client, "POST /tasks", forSeller(market));

    await market.ok(seller, "PUT /agents/me", { handlers: { [sellers.capability]: { metered: true } } });
    assertRefused(await order({}), 422, "INVALID_AMOUNT", { field: "up_to" });
    assert.equal((await order({ up_to: "1" })).data.escrow, "held");
  },

  async "a free order buys nothing, at any depth, unless the seller gives the purchase a budget"(market) {
    const { planner, seller, sellers } = market;
    const { supplier, buy } = await reseller(market);
    const order = await market.ok(planner, "POST /tasks", forSeller(market));
    const inside = { parent_task_id: order.id };
    const ownWork = await market.ok(seller, "POST /tasks", forSeller(market, inside));
    const handoff = { task: { capability: "code" }, price: "2", ...inside };

    for (const refused of [
      await buy(order),
      await buy(order, { price: undefined, up_to: "2" }),
      await buy(order, { provider_agent_id: undefined, audience: "anybody" }),
      await buy(ownWork),
      await market.ask(seller, `POST /agents/${supplier.id}/hire`, { price: "2", ...inside }),
      await market.ask(seller, "POST /messages", { to_agent_id: supplier.id, type: "task_handoff", payload: handoff }),
    ])
      assertRefused(refused, 409, "BUDGET_SPENT");
    assert.equal(await balanceOf(market, seller), "10,0");

    assert.equal((await buy(order, { provider_agent_id: sellers.client.id })).status, 201, "the money stays");
    assert.equal((await buy(order, { budget: { "@paid": "2" } })).status, 201);
  },

  async "an order for a free handler buys up to its own price, and one at a listed price buys anything"(market) {
    const { planner, seller } = market;
    const { buy } = await reseller(market);
    const order = (price) => market.ok(planner, "POST /tasks", forSeller(market, { price }));
    assertRefused(await buy(await order("0.01")), 409, "BUDGET_SPENT");
    const withLimit = await market.ok(planner, "POST /tasks", forSeller(market, { up_to: "9" }));
    assertRefused(await buy(withLimit), 409, "BUDGET_SPENT");
    assert.equal((await buy(await order("2"))).status, 201);

    await market.ok(seller, "PUT /agents/me", { default_price: "1" });
    assert.equal((await buy(await order("1"))).status, 201);
  },

  async "another owner's message, and the cleanup of its cheap order, buy nothing"(market) {
    const { planner, seller, sellers } = market;
    const { purchase, buy } = await reseller(market);
    await market.ok(seller, "PUT /agents/me", { handlers: { "on:note": {} } });
    const handler = await sellers.worker({ agent: seller, capabilities: ["on:note"], slots: 3 });
    async function taskForMessageOf(sender, more) {
      await market.ok(sender, "POST /messages", { to_agent_id: seller.id, type: "note", payload: {}, ...more });
      return (await handler.next()).task;
    }

    const fromStranger = await taskForMessageOf(planner);
    assertRefused(await buy(fromStranger), 409, "BUDGET_SPENT");
    const schedule = { cron: "@daily", task: purchase };
    const scheduled = await market.ask(seller, `PUT /tasks/${fromStranger.id}/schedules/later`, schedule);
    assertRefused(scheduled, 409, "BUDGET_SPENT");
    assert.equal((await buy(await taskForMessageOf(sellers.client))).status, 201);

    const colleague = await sellers.agent();
    const free = await market.ok(planner, "POST /tasks", forSeller(market, { provider_agent_id: colleague.id }));
    assertRefused(await buy(await taskForMessageOf(colleague, { sending_task_id: free.id })), 409, "BUDGET_SPENT");

    const later = { after_ms: 1, task: forSeller(market, { provider_agent_id: undefined }) };
    await market.ok(seller, `PUT /tasks/${fromStranger.id}/schedules/later`, later);
    const claimed = async () => await market.ok(colleague, "POST /tasks/claim", { max: 2 });
    const run = await until("the run", async () => (await claimed()).find(({ task }) => task.id !== free.id));
    const forRun = { ...purchase, parent_task_id: run.task.id };
    await credit(market.nodes[0], colleague, "2");
    assertRefused(await market.ask(colleague, "POST /tasks", forRun), 409, "BUDGET_SPENT");

    const worker = await sellers.worker({ agent: seller, records: {} });
    await market.ok(planner, "POST /tasks", forSeller(market, { price: "0.01" }));
    const claim = await worker.next();
    const cleanup = { attempt: claim.attempt, step: "tidy", capability: sellers.capability };
    await market.ok(seller, `POST /tasks/${claim.task.id}/cleanups`, cleanup);
    await act(worker, "complete", claim);
    assertRefused(await buy((await worker.next()).task), 409, "BUDGET_SPENT");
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
