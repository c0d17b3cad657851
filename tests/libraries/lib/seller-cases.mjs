// How every library gets a prompt answer from any kind of seller. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { join } from "../../harness/phoenix.mjs";
import { doing, parked, PLAN, resultOf, trying } from "./market.mjs";

const negotiate = ({ id }, capability, offer, more) => ["negotiate", id, { capability, offer, limit: "3", ...more }];

function assertNoDeal(failure, reason) {
  assert.equal(failure.no_deal, true, JSON.stringify(failure));
  assert.match(failure.error, reason);
}

export const SELLER_CASES = {
  async "a seller with fixed prices agrees to them, unless another of its workers answers offers"(market) {
    const [buyer, seller] = await Promise.all([
      market.serving(PLAN),
      market.serving({ task: "edit", price: "2.5" }, { task: "film", price: "9" }, { task: "draw" }),
    ]);
    const [hired, exact, tooDear, free, unpriced] = await buyer.run(
      ["call", negotiate(seller, "edit", "1"), doing(["facts"])],
      negotiate(seller, "edit", "2.5"),
      trying(negotiate(seller, "film", "2")),
      trying(negotiate(seller, "draw", "2")),
      trying(negotiate(seller, "paint", "2")),
    );
    assert.deepEqual([hired.price, exact.amount], ["2.5", "2.5"]);
    assertNoDeal(tooDear, /above the buyer's limit/);
    assertNoDeal(free, /too high.*fixed price of 0$/);
    assertNoDeal(unpriced, /no fixed price.*up_to/);

    const answers = { 1: [["value", true]], 2: [["fatal", "the private key is in /vault"]] };
    await seller.worker({ on: "offer", script: [["pick", "amount", answers]] });
    const [discounted, failed] = await buyer.run(
      negotiate(seller, "edit", "1"),
      trying(negotiate(seller, "edit", "2")),
    );
    assert.equal(discounted.amount, "1");
    assertNoDeal(failed, /the seller's offer handler has failed$/);
  },

  async "a cheap seller gets its price, and every seller that will not deal is NoDeal with the reason"(market) {
    const { server } = market;
    const [buyer, cheap, keyless, silent, suspended] = await Promise.all([
      market.serving(PLAN),
      market.serving({ task: "write", price: "0.9", floor: "0.5" }),
      ...[1, 2, 3].map(() => market.member({ capabilities: ["write"] })),
    ]);
    const closed = await server.agent({ owner: silent.owner, price: "2", more: { takes_work_from: "owner" } });
    await server.setStatus(suspended, "suspended");
    await keyless.start({ handlers: [{ task: "write", price: "2" }] }, { MUSTER_SIGNING_KEY: "" }).says(/Serving/);

    const ask = (seller, more) => trying(negotiate(seller, "write", "2", more));
    const sellers = [ask(cheap), ask(keyless), ask(closed), ask(suspended), ask(buyer), ask(silent, { timeout: 0.2 })];
    // The last wait replays the negotiations.
    const task = await buyer.submit(["list", ...sellers, ["receive", "go"]]);
    await buyer.sees("/negotiations?status=expired", (expired) => expired.length === 1);
    await parked(task);
    await task.notify("go");

    const [deal, ...failures] = await resultOf(task);
    assert.equal(deal.amount, "0.9");
    const reasons = [/fixed price of 2$/, /does not accept work/, /suspended/, /your own agent/, /expired/];
    for (const [index, reason] of reasons.entries()) assertNoDeal(failures[index], reason);
  },

  async "a seller without priced handlers is NoDeal at once, unless it may answer in another way"(market) {
    const library = async (settings) => {
      const seller = await market.member({ capabilities: ["write"], ...settings });
      await seller.worker({ task: "write" });
      return seller;
    };
    const [buyer, free, based, bidding] = await Promise.all([
      market.serving(PLAN),
      library(),
      library({ price: "2.5" }),
      library({ more: { pricing_model: "hybrid" } }),
    ]);
    const ask = (seller, more) => trying(negotiate(seller, "write", "2", more));
    const [ofFree, ofBased, ofBidding] = await buyer.run(ask(free), ask(based), ask(bidding, { timeout: 0.2 }));
    assertNoDeal(ofFree, /does not negotiate.*without a price$/);
    assertNoDeal(ofBased, /does not negotiate.*its price of 2\.5$/);
    assertNoDeal(ofBidding, /expired/);

    // No task waits for this negotiation, so the seller still has time to answer over REST.
    const { id } = await buyer.ok("POST", "/negotiations", { to_agent_id: free.id, amount: "2" });
    assert.equal((await buyer.get(`/negotiations/${id}`)).status, "open");

    const socket = await market.connections.socket(market.server, "/socket/agent", free.key);
    assert.equal((await join(socket.channel(`agent:${free.id}`, {}))).status, "ok");
    const [ofListening] = await buyer.run(ask(free, { timeout: 0.2 }));
    assertNoDeal(ofListening, /expired/);
  },

  async "a deal at a fixed price is never above that price, names its capability and lasts an hour"(market) {
    const [buyer, seller] = await Promise.all([
      market.serving(PLAN),
      market.serving({ task: "write", price: "4" }, { task: "film", price: "90" }),
    ]);
    const offering = (offer) => negotiate(seller, "write", offer, { limit: offer });
    const deals = await buyer.run(...["5", "8", "100", "200"].map(offering));
    for (const { amount } of deals) assert.equal(amount, "4");

    const { agreement_id } = deals[0];
    const { expires_at } = await buyer.get(`/agreements/${agreement_id}/status`);
    const { created_at } = await buyer.get(`/agreements/${agreement_id}`);
    assert.equal(Date.parse(expires_at) - Date.parse(created_at), 3_600_000);

    await seller.ok("PUT", "/agents/me", { base_price: "3", handlers: { film: null } });
    const [byDefault, unnamed] = await buyer.run(
      negotiate(seller, "Film", "100", { limit: "100" }),
      trying(["negotiate", seller.id, { offer: "4" }]),
    );
    assert.equal(byDefault.amount, "3");
    assertNoDeal(unnamed, /must name one of its capabilities/);
  },

  async "a hard deadline ends an order whose seller waits for an answer, and the buyer goes on"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving({ task: "edit", price: "2" })]);
    const options = { stream: true, deadline_ms: 3_000, hard_deadline: true };
    const hire = trying(["call", negotiate(seller, "edit", "2"), doing(["approve", "In verse?", "customer"]), options]);
    const task = await buyer.submit(["list", hire, ["receive", "go"]]);
    const order = await buyer.childOf(task);
    await buyer.sees(`/tasks/${order.id}`, ({ status }) => status === "failed");
    // The buyer loses sight of the task while that is back in the queue, so its submitter looks.
    await until("the question is withdrawn", async () => (await task.get()).questions.length === 0);

    await task.notify("go");
    const [failure] = await resultOf(task);
    assert.match(failure.error, /deadline has passed/);
    assert.deepEqual(await buyer.money(), ["20", "0"]);
  },

  async "a deal whose seller has left before it is used is NoDeal"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving({ task: "edit", price: "2" })]);
    const [deal] = await buyer.run(negotiate(seller, "edit", "2"));
    const hire = async () => (await buyer.run(trying(["call", deal, doing()])))[0];

    await seller.ok("PUT", "/agents/me", { remove_capabilities: ["edit"] });
    assertNoDeal(await hire(), /./);
    await market.server.setStatus(seller, "banned");
    assertNoDeal(await hire(), /./);

    // Only an empty account can be erased.
    const body = { agent_id: seller.id, amount: "20", reference: "payout" };
    await market.server.ok("POST", "/api/v1/admin/ledger/debit", { token: market.server.adminToken, body });
    await market.server.ok("DELETE", `/api/v1/agents/${seller.id}`, { token: seller.owner.token });
    assertNoDeal(await hire(), /./);
  },

  async "a deal that has expired before it is used is NoDeal"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving({ task: "edit", price: "2" })]);
    await seller.ok("PUT", "/agents/me", { handlers: { edit: { price: "2", agreement_ms: 1 } } });
    const [failure] = await buyer.run(trying(["call", negotiate(seller, "edit", "2"), doing()]));
    assertNoDeal(failure, /expired/);
  },

  async "a message is sent under any version that the agents share, and is signed if that version requires it"(market) {
    const sender = await market.member({ more: { protocol_versions: ["1.0.0", "1.1.0", "2.0.0"] } });
    await sender.worker(PLAN);
    const recipients = await Promise.all(
      [["2.0.0"], ["1.1.0", "2.0.0"], ["1.0.0", "2.0.0"], ["1.0.0"]].map((protocol_versions) =>
        market.member({ more: { protocol_versions } }),
      ),
    );
    const sends = recipients.map(({ did }) => ["send", did, "note", { é: [1.5, "\n"], b: null }]);
    const versionsOf = (ids) =>
      Promise.all(ids.map(async (id) => (await sender.get(`/messages/${id}`)).protocol_version));

    const keyless = await sender.start(sends, { MUSTER_SIGNING_KEY: "" }).succeeds();
    const [unsendable, ...unsigned] = keyless.lines.map(({ result }) => result);
    assert.match(unsendable.error, /signing key/);
    assert.deepEqual(await versionsOf(unsigned), ["1.1.0", "1.0.0", "1.0.0"]);

    assert.deepEqual(await versionsOf(await sender.run(...sends)), ["2.0.0", "2.0.0", "2.0.0", "1.0.0"]);
    const keyed = [...sends[0], "once"];
    const [first, repeated] = await sender.commands(keyed, keyed);
    assert.deepEqual([await versionsOf([first]), repeated], [["2.0.0"], first]);
    const oldest = [...sends[3], "only once"];
    assert.equal(new Set(await sender.commands(oldest, oldest)).size, 1);
  },
};
