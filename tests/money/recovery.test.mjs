// Money after something went wrong: a lost reply, a step that runs twice, a side that is gone, and a dispute.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { assertSound, credit, money, openChannel, signingAgent } from "../harness/money.mjs";
import { accept, offer, signing } from "../harness/negotiations.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { query } from "../harness/stored.mjs";
import { DAY_MS } from "../harness/time.mjs";

onNodeWith({ finalCheck: assertSound })("recovering money", ["drills.enabled=true", "alerts.every_ms=100"], (world) => {
  const post = ({ key }, path, body, headers) => world.server.request("POST", `/api/v1${path}`, { key, body, headers });
  const asOperator = (method, path, body) =>
    world.server.ok(method, `/api/v1/admin${path}`, { ...world.operator, body });

  test("a transfer is recognised by its key or signature after later transfers, and after the channel has closed", async () => {
    const pair = await openChannel(world.server);
    const [payer, payee] = await pair.join(world.connections);
    const propose = (transfer, key) => payer.ask("propose_transfer", { ...transfer.propose, key });
    const first = await pair.transfer(pair.a, "1");
    await propose(first, "step-1");
    await payee.ask("acknowledge_transfer", first.ack);
    assert.equal((await propose(first, "step-2")).refused.reason, "invalid_nonce", "another key is another payment");
    await pair.pay([payer, payee], pair.a, "2");
    assert.equal((await propose(await pair.transfer(pair.a, "3"), "step-1")).refused.reason, "idempotency_mismatch");
    assert.equal((await propose(first, "")).refused.field, "key");

    for (const status of ["open", "closed"]) {
      const repeats = [
        await propose(await pair.transfer(pair.a, "1"), "step-1"),
        await propose(first),
        await payee.ask("acknowledge_transfer", first.ack),
      ];
      for (const { duplicate, nonce, balance_a } of repeats)
        assert.deepEqual([duplicate, nonce, balance_a], [true, 1, "7"], status);
      assert.equal((await payer.ask("close", pair.closing("7", "13", 2))).status, "closed");
    }
    assert.deepEqual(await money(world.server, pair.a), ["97", "0"]);

    await asOperator("POST", "/ledger/debit", { agent_id: pair.a.id, amount: "97" });
    await world.server.ok("DELETE", `/api/v1/agents/${pair.a.id}`, world.operator);
    await until(
      "the receipts are erased",
      async () => (await query(world.server, "SELECT count(*) FROM transfer_receipts")) === "0",
    );
  });

  test("a repeated signed opening or offer is no error, and nor is a repeated acceptance with a key", async () => {
    const [client, provider, id] = [await signing(world.server), await signing(world.server), randomUUID()];
    const opening = { to_agent_id: provider.id, session_id: id, ...offer(id, client, 1, "2") };
    const acceptance = accept(id, client, "3", ["2", "4"]);
    const agreements = [];
    for (let run = 0; run < 2; run += 1) {
      assert.equal((await post(client, "/negotiations", opening)).data.id, id);
      assert.equal((await post(provider, `/negotiations/${id}/counter`, offer(id, provider, 1, "4"))).data.round, 2);
      agreements.push((await post(client, `/negotiations/${id}/accept`, { ...acceptance, key: "step" })).data);
    }
    assert.equal(agreements[0].amount, "3");
    assert.deepEqual(agreements[1], agreements[0]);
    assert.equal((await post(client, `/negotiations/${id}/accept`, acceptance)).status, 409);
    assert.equal((await post(provider, `/negotiations/${id}/accept`, { ...acceptance, key: "step" })).status, 409);
    assert.equal((await post(client, "/negotiations", { ...opening, ...offer(id, client, 1, "5") })).status, 409);
  });

  test("a request that lacked money runs once under the same key after a top-up", async () => {
    const [client, provider] = [await signingAgent(world.server, { credit: "1" }), await signing(world.server)];
    const hire = () =>
      post(
        client,
        `/agents/${provider.id}/hire`,
        { input: "x", price: "4", queue: true },
        { "idempotency-key": "step" },
      );
    assertRefused(await hire(), 422, "INSUFFICIENT_BALANCE");
    await credit(world.server, client, "9");
    assert.deepEqual([(await hire()).status, (await hire()).status], [201, 201]);
    assert.deepEqual(await money(world.server, client), ["6", "4"]);
  });

  test("a dispute raises an alert for both sides until the operator has resolved it", async () => {
    const pair = await openChannel(world.server);
    const alerted = async () =>
      (await asOperator("GET", "/alerts")).filter(({ type }) => type === "payment_dispute").length;
    await (await pair.joinAs(world.connections, pair.a)).ask("dispute", { reason: "Nothing was delivered." });
    await until("the alerts", async () => (await alerted()) === 2);
    await asOperator("POST", `/payment-channels/${pair.id}/resolve`, {});
    await until("their end", async () => (await alerted()) === 0);
  });

  test("a channel that one side has closed alone is paid out a day later, also after a restart", async () => {
    const pair = await openChannel(world.server);
    const [one, other] = await pair.join(world.connections);
    await pair.pay([one, other], pair.a, "2");
    const { closes_at } = await one.ask("close", { ...pair.closing("8", "12", 1), signature_b: undefined });
    await until("the notice", () => other.of("channel_closing").length === 1);
    assert.deepEqual([other.of("channel_closing")[0].closes_at, (await pair.show()).closes_at], [closes_at, closes_at]);
    assert.deepEqual(await money(world.server, pair.a), ["90", "8"]);

    const late = await pair.transfer(pair.b, "1");
    assert.equal((await other.ask("propose_transfer", late.propose)).refused.status, "closing");

    await world.connections.close();
    await world.server.stop();
    await world.server.startAgain();
    await world.server.advanceClock(DAY_MS);
    await until("the payout", async () => (await money(world.server, pair.a))[0] === "98");
    assert.deepEqual(await money(world.server, pair.b), ["102", "0"]);
  });
});
