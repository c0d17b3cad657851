// Money after something went wrong: a lost reply, a step that runs twice, a side that is gone, and a dispute.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { assertSound, credit, money, openChannel, Pair, signingAgent } from "../harness/money.mjs";
import { accept, offer, signing } from "../harness/negotiations.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { collect, join, push } from "../harness/phoenix.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { idIn, query } from "../harness/stored.mjs";
import { DAY_MS, HOUR_MS } from "../harness/time.mjs";

onNodeWith({ finalCheck: assertSound })("recovering money", ["drills.enabled=true", "alerts.every_ms=100"], (world) => {
  const post = ({ key }, path, body, headers) => world.server.request("POST", `/api/v1${path}`, { key, body, headers });
  const asOperator = (method, path, body) =>
    world.server.ok(method, `/api/v1/admin${path}`, { ...world.operator, body });
  const keyed = (who, path, body, key = "step") =>
    world.ask("POST", path, who, body, { headers: { "idempotency-key": key } });

  /** Sends a request twice. In between, its key is left as by a node that died after the commit. Returns the common answer. */
  async function repeatAfterCrash(who, path, body, meanwhile) {
    const first = await keyed(who, path, body);
    assert.ok(first.status < 300, first.text);
    await query(
      world.server,
      "UPDATE keyed_requests SET state = 'pending', lease_until = 0, status = NULL, body = NULL",
    );
    await meanwhile?.();
    const second = await keyed(who, path, body);
    assert.deepEqual([second.status, second.data], [first.status, first.data], second.text);
    assert.notEqual(second.text, first.text, "the stored answer was replayed");
    return first.data;
  }
  const block = (by, other) => world.ok("POST", "/blocks", by, { agent_id: other.id });

  test("opening and cancelling a channel can be repeated after a crash, even if a block came in between", async () => {
    for (const channel_id of [undefined, randomUUID()]) {
      const [a, b] = [await signingAgent(world.server, { credit: "10" }), await signing(world.server)];
      const body = { counterparty_agent_id: b.id, deposit: "10", channel_id };
      const { id } = await repeatAfterCrash(a, "/payment-channels", body, () => block(b, a));
      assert.deepEqual(await money(world.server, a), ["0", "10"]);
      await repeatAfterCrash(a, `/payment-channels/${id}/cancel`, {});
      assert.deepEqual(await money(world.server, a), ["10", "0"]);
      assert.equal((await keyed(b, `/payment-channels/${id}/accept`, {})).status, 409);
    }
  });

  test("accepting, disputing and resolving a channel can be repeated with a key, and move money once", async () => {
    const [a, b] = await Promise.all([1, 2].map(() => signingAgent(world.server, { credit: "10" })));
    const body = { counterparty_agent_id: b.id, deposit: "4", counterparty_deposit: "4", channel_id: randomUUID() };
    const { id } = (await keyed(a, "/payment-channels", body)).data;
    assertRefused(await keyed(a, "/payment-channels", body, "another"), 409, "ALREADY_EXISTS");
    const path = `/payment-channels/${id}`;
    await repeatAfterCrash(b, `${path}/accept`, {});
    assert.equal((await post(b, `${path}/accept`, {})).status, 409);
    assert.equal((await keyed(a, `${path}/accept`, {})).status, 403);

    const [one, other] = await new Pair(world.server, id, a, b).join(world.connections);
    const dispute = { reason: "Nothing came.", evidence: { seq: 3, chunks: [] }, key: "step" };
    assert.equal((await one.ask("dispute", { ...dispute, key: "" })).refused.field, "key");
    assert.deepEqual(await one.ask("dispute", dispute), { status: "disputed" });
    assert.deepEqual(await one.ask("dispute", dispute), { status: "disputed", duplicate: true });
    for (const [side, change] of [
      [other],
      [one, { key: undefined }],
      [one, { reason: "Late." }],
      [one, { evidence: 1 }],
    ])
      assert.equal((await side.ask("dispute", { ...dispute, ...change })).refused.reason, "channel_disputed");

    await repeatAfterCrash(world.operator, `/admin${path}/resolve`, { balance_a: "7" });
    assert.equal((await keyed(world.operator, `/admin${path}/resolve`, {}, "another")).status, 409);
    assert.deepEqual(await one.ask("dispute", dispute), { status: "closed", duplicate: true });
    await until("the end", () => other.names().includes("channel_closed"));
    assert.deepEqual(other.names(), ["dispute_opened", "channel_closed"]);
    assert.deepEqual(await money(world.server, a), ["13", "0"]);
    assert.deepEqual(await money(world.server, b), ["7", "0"]);
  });

  test("a repeated opening is recognised after a lower price or a block would refuse a new one", async () => {
    const [client, provider, id] = [await signing(world.server), await signing(world.server), randomUUID()];
    const opening = { to_agent_id: provider.id, session_id: id, ...offer(id, client, 1, "50") };
    await world.ok("POST", "/negotiations", client, opening);
    for (const change of [{ amount: "49" }, { terms: { words: 9 } }])
      assert.equal(
        (await post(client, "/negotiations", { ...opening, ...change })).error.details.reason,
        "invalid_signature",
      );
    const copied = await post(await signing(world.server), "/negotiations", opening);
    assert.equal(copied.error.details.reason, "invalid_signature");

    await world.ok("PUT", "/agents/me", provider, { base_price: "1" });
    assert.equal((await world.ok("POST", "/negotiations", client, opening)).id, id);
    const unsigned = { to_agent_id: provider.id, session_id: randomUUID(), amount: "1" };
    await repeatAfterCrash(client, "/negotiations", unsigned, () => block(provider, client));
    assert.equal((await world.ok("POST", "/negotiations", client, opening)).id, id);
  });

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
    const [client, provider] = [await signingAgent(world.server, { credit: "1" }), await world.server.agent()];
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

  test("a dispute's alert names its channel, and is raised again for a further one", async () => {
    const first = await openChannel(world.server);
    const { a, b } = first;
    const { id } = await world.ok("POST", "/payment-channels", a, { counterparty_agent_id: b.id, deposit: "1" });
    await world.ok("POST", `/payment-channels/${id}/accept`, b, {});
    const topic = (await world.connections.socket(world.server, "/socket", b.key)).channel(
      `analytics:agent:${b.id}`,
      {},
    );
    const alerts = collect(topic, "alert");
    assert.equal((await join(topic)).status, "ok");
    await push(topic, "subscribe_alerts", {});
    for (const [index, pair] of [first, new Pair(world.server, id, a, b)].entries()) {
      await (await pair.joinAs(world.connections, a)).ask("dispute", { reason: "Nothing was delivered." });
      await until("the alert", () => alerts.length > index);
    }
    const listed = (await asOperator("GET", "/alerts")).find(({ agent }) => agent?.id === a.id);
    assert.deepEqual(listed.channel_ids, [id, first.id]);
    for (const channel of listed.channel_ids) await asOperator("POST", `/payment-channels/${channel}/resolve`, {});
    await until("its end", () => alerts.at(-1).severity === "info");
    assert.deepEqual(
      alerts.map(({ channel_ids }) => channel_ids),
      [[first.id], [id, first.id], undefined],
    );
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

  // This comes after the restart, which would undo its advance of the clock.
  test("a key opens one team or unsigned negotiation across a crash, and another one a day later", async () => {
    for (const [path, bodyFor] of [
      ["/teams", ({ id }) => ({ name: "Desk", members: [id] })],
      ["/negotiations", ({ id }) => ({ to_agent_id: id, amount: "2" })],
    ]) {
      const [opener, other] = [await signing(world.server), await signing(world.server)];
      const first = await repeatAfterCrash(opener, path, bodyFor(other));
      await world.server.advanceClock(DAY_MS);
      const second = (await keyed(opener, path, bodyFor(other))).data;
      assert.deepEqual(
        (await world.ok("GET", path, opener)).map(({ id }) => id),
        [second.id, first.id],
      );
    }
  });
});

onNodeWith({ finalCheck: assertSound })(
  "transfers at a storage quota",
  ["drills.enabled=true", "limits.stored_bytes_per_owner_max=100000"],
  (world) => {
    test("far above the opener's quota, new transfers are refused, but repeats and closing still work", async () => {
      const { server } = world;
      const a = await signingAgent(server, { credit: "10", owner: await server.user("Opener") });
      const b = await signingAgent(server, { owner: await server.user("Other") });
      const { id } = await world.ok("POST", "/payment-channels", a, { counterparty_agent_id: b.id, deposit: "10" });
      await world.ok("POST", `/payment-channels/${id}/accept`, b, {});
      const pair = new Pair(server, id, a, b);
      const first = await pair.transfer(a, "2");
      await pair.pay(await pair.join(world.connections), a, "2");

      // Each receipt counts as 1 KiB, and an open channel may pass the quota by 8 MiB. Copying is quicker than paying so often.
      await query(
        server,
        `INSERT INTO transfer_receipts (channel, nonce, amount, proposal, acknowledgement, at)
      WITH RECURSIVE copies (number) AS (SELECT 1000 UNION ALL SELECT number + 1 FROM copies WHERE number < 10000)
      SELECT channel, number, amount, proposal, acknowledgement, at FROM transfer_receipts, copies WHERE channel = ${idIn(server, pair)}`,
      );
      await until("the recount", async () => {
        await server.advanceClock(HOUR_MS);
        return (await world.ok("GET", "/admin/storage", world.operator)).some(
          ({ stored_bytes }) => stored_bytes > 9_000 * 1024,
        );
      });
      const [one, other] = await pair.join(world.connections);
      const reasonFor = async (side, transfer) =>
        (await side.ask("propose_transfer", transfer.propose)).refused?.reason;
      const neverValid = await pair.transfer(a, "1", { nonce: 500 });
      await until("the node has read the count", async () => (await reasonFor(one, neverValid)) === "quota_exceeded");

      for (const side of [one, other])
        assert.equal(await reasonFor(side, await pair.transfer(side.who, "1")), "quota_exceeded");
      assert.equal((await one.ask("propose_transfer", first.propose)).duplicate, true);
      assert.equal((await other.ask("close", pair.closing("8", "2", 1))).status, "closed");
      assert.deepEqual(await money(server, b), ["2", "0"]);
    });
  },
);
