// A seller returns a payment, and a buyer disputes one. cluster.test.mjs runs the shared cases on several nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { cookieOf, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { assertSound } from "../harness/money.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { collect } from "../harness/phoenix.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { LOOPBACK, Receiver } from "../rest/lib/receiver.mjs";
import { Market } from "./lib/market.mjs";
import {
  allowDisputes,
  balances,
  delivered,
  disputed,
  disputedTurn,
  order,
  refund,
  REFUND_CASES,
  REVIEW_MS,
} from "./lib/refund-cases.mjs";

const onSoundNode = onNodeWith({ finalCheck: assertSound });

onSoundNode(
  "disputes and idle conversations",
  [`conversations.retention_ms=${REVIEW_MS}`, "drills.enabled=true"],
  (world) => {
    test("retention keeps a conversation until the dispute over its turn is closed", async () => {
      const market = await Market.open([world.server], world.closers);
      const { id } = await disputedTurn(market, "chat");
      const statusAfterRetention = async () => {
        await world.server.advanceClock(2 * REVIEW_MS, { purge: true });
        return (await market.ask(market.planner, "GET /conversations/chat")).status;
      };

      assert.equal(await statusAfterRetention(), 200);
      await market.ok(market.planner, `POST /tasks/${id}/dispute/withdraw`);
      assert.equal(await statusAfterRetention(), 404);
    });
  },
);

onSoundNode("refunds and disputes", [LOOPBACK, "webhooks.poll_ms=50", "alerts.every_ms=200"], (world) => {
  const open = () => Market.open([world.server], world.closers);

  for (const [name, check] of Object.entries(REFUND_CASES)) test(name, async () => check(await open()));

  test("both parties learn of a dispute and a refund by socket, webhook and alert", async (t) => {
    const market = await open();
    const names = ["task.dispute_opened", "task.refunded", "task.dispute_closed"];
    const listeners = [];
    for (const party of [market.planner, market.seller]) {
      const receiver = await Receiver.start();
      t.after(() => receiver.end());
      await market.ok(party, "POST /webhooks", { url: receiver.url, events: names });
      const topic = await world.connections.agent(world.server, party);
      listeners.push({ receiver, events: names.map((name) => collect(topic, name)) });
    }

    const task = await disputed(market);
    const alertCount = async () =>
      (await world.ok("GET", "/admin/alerts", world.operator)).filter(({ task_ids }) => task_ids?.includes(task.id))
        .length;
    await until("an alert for each party", async () => (await alertCount()) === 2);
    await refund(market, task, {});
    await until("the end of the alerts", async () => (await alertCount()) === 0);

    for (const { receiver, events } of listeners) {
      await until("the events", () => events.every((received) => received.length === 1));
      const [[opened], [refunded], [closed]] = events;
      const facts = [opened.task.dispute.reason, refunded.task.refunded, closed.task.dispute.status];
      assert.deepEqual(facts, ["<b>empty", "4", "refunded"]);
      for (const name of names) assert.equal((await receiver.next(name)).body.data.task.id, task.id);
    }
  });

  test("the commands dispute, refund, accept and resolve", async () => {
    const market = await open();
    const [buyer, seller] = [market.buyers.owner, market.sellers.owner];
    async function run({ token }, ...args) {
      const env = { MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: token };
      const { stdout, stderr } = await muster(["money", ...args], { env });
      return stdout + stderr;
    }
    const withdrawn = await disputed(market);
    const accepted = await delivered(market, { review_ms: REVIEW_MS });
    const { id } = await delivered(market, { review_ms: REVIEW_MS });

    assert.match(await run(buyer, "accept", accepted.id), /^Accepted task/);
    assert.match(await run(buyer, "withdraw-dispute", withdrawn.id), /^Withdrew the dispute/);
    assert.match(await run(buyer, "dispute", id, "--reason", "too short"), /^Disputed task/);
    assert.match(await run(seller, "refund", id, "--amount", "1"), /--key/);
    assert.match(await run(seller, "refund", id, "--amount", "1", "--key", "k"), /^Refunded 1 of task/);
    assert.match(await run(seller, "refund", id, "--amount", "1", "--key", "k"), /^Already refunded 1 /);
    assert.match(await run(seller, "disputes"), new RegExp(`^ID.*\\n${id} .* 3 .* too short\\n$`));
    assert.match(await run(world.operator, "resolve", id, "--refund", "0.5"), /the client got back 0\.5,/);
    assert.deepEqual(await balances(market), ["89.5", "0", "10.5"]);
  });

  test("the console offers each party its own forms, and only the operator decides", async () => {
    const { server, operator } = world;
    const market = await open();
    const [buyer, seller] = [market.buyers.owner, market.sellers.owner];
    await allowDisputes(market);
    const { id } = await delivered(market, { review_ms: REVIEW_MS });
    const headersOf = async ({ token }) => ({ origin: server.url, cookie: await cookieOf(server, token) });
    const page = async (who, path) =>
      (await server.request("GET", `/console/${path}`, { headers: await headersOf(who) })).text;
    const formsOn = async (who, path = `tasks/${id}`) =>
      [...(await page(who, path)).matchAll(new RegExp(`${id}\\W[\\w;#&]*payment\\W[\\w;#&]*?([a-z]+)"`, "g"))].map(
        ([, verb]) => verb,
      );
    const send = async (who, verb, fields) =>
      (await submit(server, `tasks/${id}/payment/${verb}`, fields, await headersOf(who))).status;

    assert.deepEqual([await formsOn(buyer), await formsOn(seller)], [["accept", "dispute"], ["refund"]]);
    assert.equal(await send(seller, "dispute", { reason: "no" }), 403);
    assert.equal(await send(buyer, "dispute", { reason: "<i>short" }), 303);
    assert.deepEqual(await formsOn(buyer), ["withdraw"]);

    const part = { amount: "1", key: "console:0" };
    assert.equal(await send(buyer, "refund", part), 403);
    assert.deepEqual([await send(seller, "refund", part), await send(seller, "refund", part)], [303, 303]);
    assert.equal(await send(seller, "refund", { amount: "", key: "console:1" }), 422);

    assert.match(await page(seller, "payment-channels"), /Disputed tasks.*&lt;i&gt;short/s);
    assert.doesNotMatch(await page(await server.user(), "payment-channels"), /Disputed tasks/);
    assert.deepEqual(await formsOn(seller, "payment-channels"), []);
    assert.deepEqual(await formsOn(operator, "payment-channels"), ["resolve"]);
    assert.deepEqual(
      [await send(seller, "resolve", { refund: "0" }), await send(operator, "resolve", { refund: "2" })],
      [403, 303],
    );
    assert.deepEqual(await balances(market), ["99", "0", "1"]);
  });

  test("the buyer can dispute a turn whose conversation was deleted", async () => {
    const market = await open();
    await allowDisputes(market);
    const asBuyer = (route, body) => market.ok(market.planner, route, body);
    const target = { provider_agent_id: market.seller.id, capability: market.sellers.capability };
    const request = { ...target, message: "hello", price: "4", review_ms: REVIEW_MS };
    const turn = await market.complete(await asBuyer("POST /conversations/chat/turns", request));
    await asBuyer("DELETE /conversations/chat");
    await asBuyer(`POST /tasks/${turn.id}/dispute`, { reason: "empty" });
    await market.ok(market.seller, `POST /tasks/${turn.id}/refund`);
    assert.deepEqual(await balances(market), ["100", "0", "0"]);
  });

  test("a refund or dispute that cannot be made says why", async () => {
    const market = await open();
    const paid = await delivered(market);
    for (const [body, code, field] of [
      [{ amount: "1" }, "VALIDATION_ERROR", "key"],
      [{ amount: "1", key: "" }, "VALIDATION_ERROR", "key"],
      [{ amount: "0", key: "k" }, "INVALID_AMOUNT", "amount"],
      [{ amount: "4.000001", key: "k" }, "INVALID_AMOUNT", "amount"],
    ])
      assertRefused(await refund(market, paid, body), 422, code, { field });

    // A misspelt amount must not turn into a refund of everything.
    assert.equal((await refund(market, paid, { ammount: "1", key: "k" })).status, 422);

    await market.ok(market.seller, "PUT /agents/me", { default_price: "0" });
    const cancelled = await market.cancel(await order(market));
    for (const task of [await order(market), cancelled, await delivered(market, { price: undefined })])
      assertRefused(await refund(market, task, {}), 409, "NOT_REFUNDABLE");

    const asBuyer = (route, body) => market.ask(market.planner, `POST /tasks/${paid.id}/${route}`, body);
    assertRefused(await asBuyer("dispute", { reason: " " }), 422, "VALIDATION_ERROR", { field: "reason" });
    assertRefused(await asBuyer("dispute", { reason: "empty" }), 409, "NOT_DISPUTABLE");
    assertRefused(await asBuyer("dispute/withdraw"), 409, "DISPUTE_NOT_OPEN");
    assert.deepEqual(await balances(market), ["92", "4", "4"]);
  });
});

onSoundNode("refunds with a platform fee", ["ledger.platform_fee_bps=1000", "drills.enabled=true"], (world) => {
  const open = () => Market.open([world.server], world.closers);
  const asOperator = (method, route, body) => world.ok(method, `/admin${route}`, world.operator, body);
  const hasRevenue = ({ seller }, amount) =>
    until(`a revenue of ${amount}`, async () => {
      const { total } = await world.ok("GET", `/analytics/agents/${seller.id}/revenue`, seller);
      return total === amount;
    });

  test("the charges of a cancelled task come back with their fee, and leave the seller's revenue", async () => {
    const market = await open();
    await market.ok(market.seller, "PUT /agents/me", { handlers: { [market.sellers.capability]: { metered: true } } });
    const task = await order(market, { price: undefined, up_to: "10" });
    const { attempt } = await market.ok(market.seller, `POST /tasks/${task.id}/claim`);
    await market.ok(market.seller, `POST /tasks/${task.id}/renew`, { attempt, charged: "6" });
    await market.cancel(task);
    assert.equal((await refund(market, task, { amount: "7", key: "k" })).error.details.max, "6");

    await refund(market, task, { amount: "2", key: "k" });
    assert.deepEqual(await balances(market), ["96", "0", "3.6"]);
    await hasRevenue(market, "3.6");
    assert.deepEqual((await market.ok(market.planner, "GET /usage"))[0].amounts, { "@paid": "4" });
    const payments = await market.ok(market.planner, `GET /tasks/${task.id}/payments`);
    const reversal = payments.find(({ kind }) => kind === "reversal");
    assert.deepEqual([reversal.amount, reversal.fee, reversal.from_agent_id], ["2", "0.2", market.seller.id]);

    const retry = await market.ok(market.planner, `POST /tasks/${task.id}/retry`);
    assert.equal((retry.task ?? retry).refunded, undefined);
  });

  test("a refund moves nothing if the seller or the platform lacks its share", async () => {
    const market = await open();
    const task = await delivered(market, { price: "10" });
    const account = { agent_id: market.seller.id, amount: "8" };
    await asOperator("POST", "/ledger/debit", account);
    const poor = await refund(market, task, {});
    assertRefused(poor, 422, "INSUFFICIENT_BALANCE");
    assert.match(poor.error.message, /takes 9 from the provider's balance, which is 1/);

    await asOperator("POST", "/ledger/credit", account);
    await asOperator("POST", "/ledger/fees/withdraw", { amount: (await asOperator("GET", "/ledger")).fees });
    assert.match((await refund(market, task, {})).error.message, /the operator has withdrawn the collected fees/);
    assert.deepEqual(await balances(market), ["90", "0", "9"]);

    await delivered(market, { price: "10" });
    assert.equal((await refund(market, task, {})).data.amount, "10");
  });

  // This comes last, because it moves the clock and restarts the node.
  test("a dispute outlasts the review period and a restart, while other reviews end", async () => {
    const market = await open();
    const task = await disputed(market, { price: "10" });
    const undisputed = await delivered(market, { price: "5", review_ms: REVIEW_MS });
    await refund(market, undisputed, { amount: "1", key: "k" });
    await world.server.kill();
    await world.server.startAgain();
    await world.server.advanceClock(2 * REVIEW_MS);
    await until("the other payment", async () => (await balances(market)).join() === "86,10,3.6");
    assertRefused(await market.ask(market.planner, `POST /tasks/${task.id}/accept`), 409, "TASK_DISPUTED");

    const { dispute, escrow } = await asOperator("POST", `/tasks/${task.id}/resolve`, { refund: "4" });
    assert.deepEqual([dispute.status, dispute.awarded, escrow], ["decided", "4", "released"]);
    assert.deepEqual(await balances(market), ["90", "0", "9"]);
    await hasRevenue(market, "9");
  });
});
