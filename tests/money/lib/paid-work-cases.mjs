// Prices together with budgets, agreements, retries, handoffs and hirings. Each case gets a new `Market`.

import assert from "node:assert/strict";
import { act, answers, delegate } from "../../harness/conversations.mjs";
import { assertRefused } from "../../harness/rest.mjs";
import { Rules } from "../../harness/rules.mjs";
import { until } from "../../harness/server.mjs";

const limit = (paid) => ({ budget: { "@paid": paid } });
const atOnce = (count, request) => Promise.all(Array.from({ length: count }, request));

/** Returns what the requests have created. All others must have this code. */
function created(answers, code) {
  answers.filter(({ data }) => !data).forEach((answer) => assertRefused(answer, 409, code));
  return answers.flatMap(({ data }) => data ?? []);
}

export const PAID_WORK_CASES = {
  async "simultaneous prices never overdraw a budget, which stops nothing else, and a refund gives room"(market) {
    const plan = await market.plan(limit(12));
    const bought = created(await atOnce(12, () => market.buy(plan, "4")), "BUDGET_SPENT");
    assert.deepEqual([bought.length, await market.used(plan)], [3, { "@paid": "12" }]);
    await market.plannerHas("88", "12");
    const report = (body) => market.ask(market.planner, `POST /tasks/${plan.task.id}/usage`, { id: "a", ...body });
    assertRefused(await report({ amounts: { "@paid": 1 } }), 422, "VALIDATION_ERROR");
    assert.deepEqual((await report({ amounts: { paid: 50 }, acquire: true })).data, { wait_ms: 0, is_spent: false });
    await Promise.all([market.complete(bought[0]), market.cancel(bought[1]), market.cancel(bought[2])]);
    assert.deepEqual(await market.used(plan), { "@paid": "4", paid: "50" });
    assertRefused(await market.buy(plan, "8.000001"), 409, "BUDGET_SPENT");
    const last = await market.buy(plan, "8", { key: "last" });
    assert.equal((await market.buy(plan, "8", { key: "last" })).data.id, last.data.id);
    assert.deepEqual((await market.ok(market.planner, "GET /usage"))[0].amounts, { "@paid": "12", paid: "50" });
  },

  async "a child's own budget does not lift the limit above it, and another owner's prices do not count"(market) {
    const plan = await market.plan(limit(9));
    const below = (terms) => delegate(market.worker, plan, terms).then(() => market.worker.next());
    const [small, large, other] = [await below(limit(5)), await below(limit(50)), await below({ budget: { cost: 1 } })];
    const { data: sold } = await market.buy(small, "4");
    for (const [parent, price] of [
      [small, "4"],
      [large, "6"],
      [other, "6"],
    ])
      assertRefused(await market.buy(parent, price), 409, "BUDGET_SPENT");
    await market.ok(market.seller, "POST /tasks", { parent_task_id: sold.id, capability: "ink", price: "70" });
    assertRefused(await market.buy(plan, "5", limit(4)), 422, "VALIDATION_ERROR", { field: "budget" });
    assert.equal((await market.buy(other, "5")).status, 201);
  },

  async "all retries of a task share what it has paid and was granted, even after its deletion"(market) {
    const { backend, worker } = market;
    const first = await market.plan(limit(4));
    await market.ok(backend, `PUT /tasks/${first.task.id}/budget`, limit(8));
    await market.complete((await market.buy(first, "4")).data);
    await market.cancel(first.task, backend);
    const retry = (body) => market.ok(backend, `POST /tasks/${first.task.id}/retry`, body).then(() => worker.next());
    await market.cancel((await retry({})).task, backend);
    const last = await retry({ from: 0 });
    await market.ok(backend, `DELETE /tasks/${first.task.id}`);
    assert.equal(created(await atOnce(6, () => market.buy(last, "4")), "BUDGET_SPENT").length, 1);
  },

  async "one yes pays for a purchase, and a yes raises only the meter that ran out"(market) {
    const plan = await market.plan({ budget: { "@paid": 1, cost: 10, tokens: 7 }, if_spent: "ask" });
    const route = `/tasks/${plan.task.id}`;
    async function approve() {
      const [{ id, prompt }] = (await market.buyers.show(plan.task)).questions;
      await market.ok(market.backend, `POST ${route}/answers`, answers(id, true));
      return [prompt, (await market.ok(market.backend, `GET ${route}/usage`)).budget];
    }

    assertRefused(await market.buy(plan, "4"), 409, "BUDGET_SPENT");
    const [prompt, budget] = await approve();
    assert.match(prompt, /^Paying 4 to did:/);
    assert.deepEqual(budget, { "@paid": "4", cost: "10", tokens: "7" });
    assert.equal((await market.buy(plan, "4")).status, 201);

    await market.ok(market.planner, `POST ${route}/usage`, { id: "used", amounts: { cost: 1, tokens: 7 } });
    await market.ok(market.planner, `POST ${route}/usage`, { id: "check", acquire: true });
    assert.deepEqual(await approve(), [
      "This has reached its budget (tokens 7). Go on?",
      { "@paid": "4", cost: "10", tokens: "14" },
    ]);
  },

  async "a refund elsewhere in the tree wakes a task that waits for its budget, and withdraws the question"(market) {
    const plan = await market.plan({ ...limit(4), if_spent: "ask" });
    const { data: held } = await market.buy(plan, "4");
    await delegate(market.worker, plan);
    const waiting = await market.worker.next();
    const { wait_ms } = (await market.buy(waiting, "4")).error.details;
    assert.equal(wait_ms, 3_600_000);
    await act(market.worker, "release", waiting, { wake_at_first: true, sleep_ms: wait_ms });
    const sellersOwn = { parent_task_id: held.id, capability: "ink", price: "1" };
    await market.cancel(await market.ok(market.seller, "POST /tasks", sellersOwn), market.seller);
    assert.equal((await market.buyers.show(plan.task)).questions.length, 1, "another owner's refund changes nothing");
    await market.cancel(held);
    assert.deepEqual((await market.buyers.show(plan.task)).questions, []);
    assert.equal((await market.buy(await market.worker.next(), "4")).status, 201);
  },

  async "a price is not refused for good while a cancellation is on its way to refund another"(market) {
    const plan = await market.plan(limit(4));
    const chain = [plan];
    while (chain.length < 5) chain.push(await delegate(market.worker, chain.at(-1)).then(() => market.worker.next()));
    await market.buy(chain.at(-1), "4");
    await market.cancel(chain[1].task);
    const final = await until("a final response", () =>
      market.buy(plan, "4").then((answer) => answer.status !== 503 && answer),
    );
    assert.equal(final.status, 201, final.text);
  },

  async "a seller's usage counts for the seller, without the buyer's tags or inherited budget"(market) {
    await new Rules(market.sellers).set("rate", { per: "org", use: { requests: 1 }, every_ms: 3_600_000 });
    const plan = await market.plan({ budget: { cost: 2 } });
    const { data: first } = await market.buy(plan, "4", { tags: { org: "acme" } });
    const { data: second } = await market.buy(plan, "4", { tags: { org: "other" }, budget: { cost: 1 } });
    const report = ({ id }, body) => market.ok(market.seller, `POST /tasks/${id}/usage`, body);
    const request = { id: "request", amounts: { requests: 1 }, acquire: true };
    assert.deepEqual([(await report(first, request)).wait_ms, (await report(second, request)).wait_ms], [0, 60_000]);
    const cost = { id: "cost", amounts: { cost: 12 } };
    assert.deepEqual([(await report(first, cost)).is_spent, (await report(second, cost)).is_spent], [false, true]);
    assert.deepEqual(await market.used(plan), { "@paid": "8" });
    assert.deepEqual(await market.ok(market.seller, "GET /usage?per=org"), [
      { at: null, value: null, amounts: { cost: "24", requests: "1" } },
    ]);
    assert.deepEqual(await market.ok(market.seller, "GET /usage?tags=org=acme"), []);
  },

  async "an agreement below the base price pays once, passes to a retry, and stays used after a deletion"(market) {
    const { planner, seller } = market;
    const agreement_id = (await market.agree("2.5")).data.id;
    const submit = () => market.ask(planner, "POST /tasks", { agreement_id });
    const [task, ...others] = created(await atOnce(6, submit), "AGREEMENT_USED");
    assert.deepEqual([others, task.provider_agent_id, task.price, task.escrow], [[], seller.id, "2.5", "held"]);
    assertRefused(
      await market.ask(planner, `POST /tasks/${task.id}/reassign`, { provider_agent_id: market.backend.id }),
      409,
      "TASK_NOT_ACTIVE",
    );
    await market.cancel(task);
    const retry = await market.ok(planner, `POST /tasks/${task.id}/retry`);
    assert.equal(retry.agreement_id, agreement_id);
    await market.complete(retry);
    assertRefused(await market.ask(planner, `POST /tasks/${task.id}/retry`, { from: 0 }), 409, "AGREEMENT_USED");
    await market.ok(planner, `DELETE /tasks/${retry.id}`);
    assertRefused(await submit(), 409, "AGREEMENT_USED");
    await market.plannerHas("97.5", "0");
  },

  async "a request that contradicts its agreement is refused, and leaves it unused"(market) {
    const { planner, seller, backend, sellers } = market;
    const agreement_id = (await market.agree("3", { terms: { capability: sellers.capability } })).data.id;
    const submit = (who, more) => market.ask(who, "POST /tasks", { agreement_id, ...more });
    for (const [field, value] of Object.entries({ price: "2", capability: "other", provider_agent_id: backend.id }))
      assert.equal((await submit(planner, { [field]: value })).error.field, field);
    for (const stranger of [seller, sellers.client]) assertRefused(await submit(stranger), 404, "NOT_FOUND");
    assertRefused(await submit(backend), 422, "INSUFFICIENT_BALANCE");
    assertRefused(await market.buy(await market.plan(limit(2)), "3", { agreement_id }), 409, "BUDGET_SPENT");
    for (const [route, body] of [
      [`POST /agents/${seller.id}/hire`, { agreement_id }],
      ["POST /conversations/chat/turns", { agreement_id, provider_agent_id: seller.id, message: "Hi" }],
      ["PUT /schedules/daily", { cron: "@daily", task: { agreement_id } }],
    ])
      assert.match((await market.ask(planner, route, body)).error.field, /agreement_id$/);
    const { data } = await submit(planner, { key: "once" });
    assert.equal((await submit(planner, { key: "once" })).data.id, data.id);
  },

  async "an agreement about a task cannot differ from its price in escrow"(market) {
    const task_id = (await market.buy(await market.plan(), "4")).data.id;
    for (const amount of ["2.5", undefined])
      assertRefused(await market.agree("2.5", { task_id, amount }), 422, "INVALID_AMOUNT", {
        reason: "amount_mismatch",
      });
    const agreement_id = (await market.agree("4", { task_id })).data.id;
    assert.equal((await market.ask(market.planner, "POST /tasks", { agreement_id })).error.field, "agreement_id");
  },

  async "a task without a price gets none from a later agreement"(market) {
    const { planner, seller, sellers } = market;
    await market.ok(seller, "PUT /agents/me", { base_price: "0" });
    const order = { provider_agent_id: seller.id, capability: sellers.capability };
    const { id } = await market.ok(planner, "POST /tasks", order);
    assertRefused(await market.agree("3", { task_id: id }), 422, "INVALID_AMOUNT", { reason: "amount_mismatch" });
  },

  async "a pool gets a handoff only once it is accepted, and one acceptance is the first"(market) {
    const { planner, seller } = market;
    const sender = await market.buyers.line(planner, { topic: `messages:${planner.id}` });
    const pool = await market.sellers.worker({ agent: seller, slots: 2 });
    const plan = await market.plan();
    for (const parent_task_id of [undefined, plan.task.id]) {
      const { id } = (await market.handOff({ parent_task_id })).data;
      const { data: later } = await market.buy(plan, "4");
      assert.equal((await pool.next()).task.id, later.id);
      await market.complete(later);
      const answers = await atOnce(3, () => market.ok(seller, `POST /messages/${id}/handoff/accept`));
      assert.deepEqual(answers.map((answer) => answer.already_answered).sort(), [true, true, undefined]);
      assert.equal((await sender.next("handoff_updated")).state, "accepted");
      await act(pool, "fail", await pool.next(), { error: { type: "crash" }, retry: true, retry_in_ms: 0 });
      const second = await pool.next();
      assert.deepEqual([second.task.id, second.attempt], [answers[0].task.id, 2]);
      await act(pool, "complete", second);
      assert.equal((await sender.next("handoff_updated")).state, "completed");
    }
    await market.plannerHas("84", "0");
  },

  async "handoffs and hirings with a parent have its tags and budget, and end with it"(market) {
    const { planner, seller } = market;
    const plan = await market.plan({ ...limit(8), tags: { org: "acme" } });
    const parent_task_id = plan.task.id;
    const hire = (key) =>
      market.ask(planner, `POST /agents/${seller.id}/hire`, { parent_task_id }, { "idempotency-key": key });
    const handOff = (dedup_key) => market.handOff({ parent_task_id }, { dedup_key });
    const declined = await handOff("declined");
    const [first, repeat] = await atOnce(2, () => handOff("twice"));
    assert.equal(first.data.id, repeat.data.id);
    for (const refused of [await hire("hire"), await handOff("refused")]) assertRefused(refused, 409, "BUDGET_SPENT");
    await market.ok(seller, `POST /messages/${declined.data.id}/handoff/decline`);
    const { hiring } = (await hire("hire")).data;
    const children = await market.ok(planner, `GET /tasks?parent_task_id=${parent_task_id}`);
    assert.deepEqual(
      children.map(({ tags }) => tags.org),
      ["acme", "acme", "acme"],
    );
    await market.plannerHas("92", "8");
    await market.cancel(plan.task, market.backend);
    await market.plannerHas("100", "0");
    assert.equal((await market.ok(planner, "GET /hirings")).find(({ id }) => id === hiring.id).status, "cancelled");
    assert.equal((await handOff("twice")).data.id, first.data.id);
    for (const late of [await hire("late"), await handOff("late")]) assertRefused(late, 409, "TASK_NOT_ACTIVE");
  },

  async "a retry needs `from` if it would not resume a hiring or handoff"(market) {
    const { backend, planner, seller } = market;
    const orders = [
      (parent_task_id) => market.ok(planner, `POST /agents/${seller.id}/hire`, { parent_task_id }),
      (parent_task_id) => market.handOff({ parent_task_id }),
      (id) => market.buy({ task: { id } }, "4"),
    ];

    const namesChild = [];
    for (const order of orders) {
      const { task } = await market.plan();
      await order(task.id);
      const [child] = await market.ok(planner, `GET /tasks?parent_task_id=${task.id}`);
      await market.cancel(task, backend);
      const { error } = await market.ask(backend, `POST /tasks/${task.id}/retry`);
      namesChild.push(error?.message.includes(child.id));
      if (error) await market.ok(backend, `POST /tasks/${task.id}/retry`, { from: "start" });
      await act(market.worker, "complete", await market.worker.next());
    }
    assert.deepEqual(namesChild, [true, true, undefined]);
  },
};
