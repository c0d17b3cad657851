// How handlers of every library demand a price and charge for what was used. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { assertSound, credit } from "../../harness/money.mjs";
import { doing, parked, PLAN, resultOf, trying } from "./market.mjs";

const DRAW = { task: "draw" };
const charge = (amount) => ["charge", amount];

export const PAYMENT_CASES = {
  async "a missing price and a low up_to are not the seller's failures"(market) {
    const [buyer, seller] = await Promise.all([
      market.member({ funds: "5" }),
      market.member({ capabilities: ["draw"] }),
    ]);
    const order = async (script, terms) => {
      const body = { provider_agent_id: seller.id, capability: "draw", input: doing(...script), ...terms };
      return buyer.client.task((await buyer.ok("POST", "/tasks", body)).id);
    };

    const unpaid = await order([]);
    const priced = await seller.worker({ ...DRAW, price: "1" });
    await assert.rejects(resultOf(unpaid), /in escrow/);
    await priced.kill();
    await seller.ok("PUT", "/agents/me", { handlers: { draw: null } });

    await seller.worker(DRAW);
    await assert.rejects(resultOf(await order([charge("2")], { up_to: "1" })), /up_?to/i);
    const metrics = await seller.sees(`/analytics/agents/${seller.id}/metrics`, (sums) => sums.tasks_cancelled === 2);
    assert.deepEqual([metrics.tasks_failed, (await seller.get("/agents/me")).reputation], [0, 2.5]);
  },

  async "a charge is paid once across a killed worker and a retry, and never above up_to"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving(DRAW)]);
    const draw = (...script) => ["call", seller.id, doing(...script), { up_to: "1" }];
    const balances = async () => [...(await buyer.money()), (await seller.money())[0]];
    const parallel = ["all", [charge("0.1")], [charge("0.000001")]];
    const task = await buyer.submit(
      draw(charge("0.1"), charge("0.1"), parallel, ["note", "paid"], ["gate", "a"], charge("0.2"), ["facts"]),
    );
    const child = await buyer.childOf(task);
    await market.noted(child, "paid");
    assert.deepEqual(await balances(), ["19", "0.699999", "20.300001"]);
    await seller.process.kill();
    await market.openGate("a");
    await seller.worker(DRAW);
    assert.equal((await resultOf(task)).up_to, "1");
    assert.deepEqual(await balances(), ["19.499999", "0", "20.500001"]);

    // The retry also replays the charge that was refused.
    const greedy = ["list", charge("0.6"), trying(charge("0.400001")), ["note", "waits"], ["gate", "b"], charge("0.4")];
    const order = { provider_agent_id: seller.id, capability: "draw", input: doing(greedy), up_to: "1" };
    const cancelled = buyer.client.task((await buyer.ok("POST", "/tasks", order)).id);
    await market.noted(cancelled, "waits");
    await cancelled.cancel();
    assert.deepEqual(await balances(), ["18.899999", "0", "21.100001"]);
    await market.openGate("b");
    assert.match((await resultOf(await cancelled.retry()))[1].error, /up_?to/i);
    assert.deepEqual(await balances(), ["18.499999", "0", "21.500001"]);

    const over = await buyer.submit(draw(charge("0.499999"), charge("0.6")));
    const failing = await buyer.childOf(over);
    await assert.rejects(resultOf(failing), /up_?to/i);
    const { attempt, error } = await failing.get();
    assert.deepEqual([attempt, error.type], [1, "invalid_amount"]);
    await assert.rejects(resultOf(over), { name: "TaskFailed" });
    const [unheld] = await buyer.run(["call", seller.id, doing(trying(charge("0.1")))]);
    assert.match(unheld.error, /up_?to/i);
    const own = await buyer.submit(["call", "plan", doing(charge("5.00000000"), ["value", 1])]);
    assert.equal(await resultOf(own), 1, "an agent's own task is free");
    const [free] = await (await buyer.childOf(own)).steps();
    assert.equal(free?.status, "completed", "a free charge is recorded");
    assert.deepEqual(await balances(), ["18", "0", "22"]);
    await assertSound(market.server);
  },

  async "a buyer that could not afford a seller does not hire it in a replay after a top-up"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving(DRAW)]);
    const hire = (price) => ["call", seller.id, doing(["value", price]), { price }];
    const task = await buyer.submit(["list", trying(hire("25")), hire("3"), ["note", "hired"], ["receive", "go"]]);
    await market.noted(task, "hired");
    await parked(task);
    await credit(market.server, buyer, "100");
    await task.notify("go");
    const [refused, bought] = await resultOf(task);
    assert.deepEqual([Boolean(refused.error), bought, await buyer.money()], [true, "3", ["117", "0"]]);
  },

  async "a new price spares the work that has money in escrow"(market) {
    const [buyer, seller] = await Promise.all([market.member({ funds: "5" }), market.serving(DRAW)]);
    const submit = async (price, ...script) => {
      const task = await buyer.client.submit(
        seller.id,
        doing(...script, ["note", "runs"], ["gate", "a"], ["value", 1]),
        { price },
      );
      await market.noted(task, "runs");
      return task;
    };
    const step = ["step", "first", []];
    const [begun, unbegun, unpaid] = await Promise.all([submit("1", step), submit("1"), submit(undefined, step)]);
    await seller.process.kill();
    await market.openGate("a");
    await seller.worker({ ...DRAW, price: "2" });
    assert.deepEqual([await resultOf(begun), await resultOf(unbegun)], [1, 1]);
    await assert.rejects(resultOf(unpaid), /in escrow/);
  },

  async "an order that waits through a deploy is done at the price at which it was accepted"(market) {
    const [buyer, seller] = await Promise.all([market.member({ funds: "5" }), market.serving({ ...DRAW, price: "4" })]);
    await seller.process.kill();
    const task = await buyer.client.submit(seller.id, doing(["value", 1]), { price: "4" });
    await seller.worker({ ...DRAW, price: "5" });
    assert.equal(await resultOf(task), 1);
    assert.deepEqual(await buyer.money(), ["1", "0"]);
  },

  async "a seller lists its prices, limits and withdraws a deal, and compares itself"(market) {
    const handlers = [
      { task: "carve", price: "4", floor: "2", deal_lifetime: 600 },
      { task: "cast", price: "90" },
      { task: "polish", metered: true },
    ];
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving(...handlers)]);
    const quotes = await buyer.commands(...handlers.map(({ task }) => ["quote", task]));
    assert.deepEqual(quotes, [
      ["4", "negotiable", 3],
      ["90", "fixed", 3],
      [null, "metered", 3],
    ]);
    const watch = buyer.start([["watch", "carve"]]);
    await watch.says(/"price": ?"4"/);

    const [deal] = await buyer.run(["negotiate", seller.id, { offer: "4", capability: "carve" }]);
    const id = deal.agreement_id;
    const [before, after, { agent }] = await seller.commands(
      ["deal_status", id],
      ["withdraw_deal", id],
      ["benchmarks", "cast"],
    );
    assert.deepEqual([before.status, after.status, agent.price], ["unused", "withdrawn", "90"]);
    const { created_at } = await buyer.get(`/agreements/${id}`);
    assert.equal(Date.parse(before.expires_at) - Date.parse(created_at), 600_000);
  },

  async "a replay does not give a map the results of another capability"(market) {
    const seller = await market.serving(DRAW, { task: "film" });
    const plan = (...capabilities) => ({
      ...PLAN,
      script: [...capabilities.map((name) => ["map", seller.id, {}, name]), ["note", "mapped"], ["gate", "a"]],
    });
    const buyer = await market.serving(plan("draw", "film"));
    const task = await buyer.submit();
    await market.noted(task, "mapped");
    await buyer.process.kill();
    await market.openGate("a");
    await buyer.worker(plan("film", "draw"));
    await assert.rejects(resultOf(task), /the map\(\) calls to .* different order/);
  },

  async "a map that got no child can be corrected and retried"(market) {
    const seller = await market.serving(DRAW);
    const plan = (capability) => ({ ...PLAN, script: [["map", seller.id, { script: [["value", 1]] }, capability]] });
    const buyer = await market.serving(plan("darw"));
    const task = await buyer.submit();
    await assert.rejects(resultOf(task), /no handler for this capability/);
    await buyer.process.kill();
    await buyer.worker(plan("draw"));
    assert.equal(await resultOf(await task.retry()), 1);
  },

  async "a priced handler rejects a lower price, but an order from before its price keeps its terms"(market) {
    const [buyer, seller] = [await market.member({ funds: "5" }), await market.member({ capabilities: ["draw"] })];
    const submit = (price) => buyer.client.submit(seller.id, doing(["note", "ran"]), { price });
    const early = await submit("1");
    await seller.worker({ ...DRAW, price: "2" });
    await Promise.all([resultOf(early), market.noted(early, "ran")]);
    await assert.rejects(submit("1.999999"), { code: /invalid_amount/i });
    const paid = await submit("2");
    await Promise.all([resultOf(paid), market.noted(paid, "ran")]);
    assert.deepEqual(await buyer.money(), ["2", "0"]);
  },
};
