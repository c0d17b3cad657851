// The cases of paid work on one node. cluster.test.mjs runs them on several.

import assert from "node:assert/strict";
import { test } from "node:test";
import { assertSound, money } from "../harness/money.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { idIn, query } from "../harness/stored.mjs";
import { DEPARTURE_CASES } from "./lib/departure-cases.mjs";
import { HANDLER_CASES } from "./lib/handler-cases.mjs";
import { Market } from "./lib/market.mjs";
import { PAID_WORK_CASES } from "./lib/paid-work-cases.mjs";
import { PRICE_CASES } from "./lib/price-cases.mjs";

onNodeWith({ finalCheck: assertSound })("paid work", [], (world) => {
  for (const [name, check] of Object.entries({
    ...PAID_WORK_CASES,
    ...HANDLER_CASES,
    ...DEPARTURE_CASES,
    ...PRICE_CASES,
  }))
    test(name, async () => check(await Market.open([world.server], world.closers)));

  test("stored handlers of an unknown form do not make an agent's work free", async () => {
    const { server } = world;
    const [buyer, seller] = [await server.agent(), await server.agent({ price: "0" })];
    await query(server, `UPDATE agents SET handlers = '{"code":{"price":[]}}' WHERE id = ${idIn(server, seller)}`);
    await assert.rejects(server.task(buyer, seller), /: 50\d /);
  });
});

const STRICT = ["ledger.platform_fee_bps=2500", "limits.mailbox_messages_max=2", "limits.mailbox_sender_percent=100"];

onNodeWith({ finalCheck: assertSound })("with a fee and a small mailbox", STRICT, (world) => {
  test("small charges do not avoid the fee", async () => {
    const market = await Market.open([world.server], world.closers);
    await market.ok(market.seller, "PUT /agents/me", { handlers: { [market.sellers.capability]: { metered: true } } });
    const worker = await market.sellers.worker({ agent: market.seller });
    await market.buy(await market.plan(), null, { up_to: "1" });
    const claim = await worker.next();
    for (const micros of [1, 2, 3, 4]) await worker.say("renew", claim, { charged: `0.00000${micros}` });
    assert.deepEqual(await money(world.server, market.seller), ["0.000003", "0"]);
  });

  test("a message fills the mailbox until its handler has ended", async () => {
    const market = await Market.open([world.server], world.closers);
    const { planner, seller, sellers } = market;
    await market.ok(seller, "PUT /agents/me", { handlers: { "on:note": {} } });
    const send = () => market.ask(planner, "POST /messages", { to_agent_id: seller.id, type: "note", payload: {} });
    assert.deepEqual([(await send()).status, (await send()).status], [201, 201]);
    assertRefused(await send(), 409, "LIMIT_REACHED");
    const worker = await sellers.worker({ agent: seller, capabilities: ["on:note"] });
    await worker.say("complete", await worker.next(), { output: null });
    await until("there is room", async () => (await send()).status === 201);
  });
});
