// How every library unregisters a handler, and what a buyer's handler learns when its seller is gone. fleet-cases.mjs
// describes the instructions.

import assert from "node:assert/strict";
import { doing, parked, PLAN, resultOf, trying } from "./market.mjs";

export const DEPARTURE_CASES = {
  async "a deploy without a handler keeps its orders and messages, until a worker unregisters the handler"(market) {
    const [buyer, seller] = await Promise.all([
      market.serving(PLAN),
      market.serving({ task: "write", price: "4" }, { on: "note" }),
    ]);
    await seller.process.kill();
    const filmWorker = await seller.worker({ task: "film" });
    const message = await buyer.ok("POST", "/messages", { to_agent_id: seller.id, type: "note", payload: {} });
    const task = await buyer.submit(trying(["call", seller.id, doing(), { capability: "write", price: "4" }]));
    const order = await buyer.childOf(task);
    await buyer.sees(`/tasks/${order.id}`, ({ warnings }) => /is online, but/.test(warnings?.[0]?.message));
    assert.deepEqual(await buyer.money(), ["16", "4"]);

    await filmWorker.kill();
    await seller.worker({ task: "film" }, { unregister: "Write" }, { unregister: "on:note" });
    assert.match((await resultOf(task)).error, /has removed the handler/);
    assert.deepEqual(await buyer.money(), ["20", "0"]);
    assert.deepEqual((await seller.get("/agents/me")).capabilities, ["film"]);
    await buyer.sees(`/messages/${message.id}`, ({ status }) => status === "queued");

    const contradicting = seller.start({ handlers: [{ on: "note" }, { unregister: "on:note" }] });
    await contradicting.says(/also unregisters it/);
  },

  async "a negotiation ends in NoDeal when its seller is banned or erased"(market) {
    const buyer = await market.serving(PLAN);
    const ban = (seller) => market.server.setStatus(seller, "banned");
    const erase = (seller) => market.server.ok("DELETE", `/api/v1/agents/${seller.id}`, { token: seller.owner.token });
    for (const remove of [ban, erase]) {
      const seller = await market.member({ capabilities: ["write"] });
      const task = await buyer.submit(trying(["negotiate", seller.id, { offer: "2", capability: "write" }]));
      await parked(task);
      await remove(seller);
      assert.equal((await resultOf(task)).no_deal, true);
    }
  },
};
