// Prices in discovery, and the terms of accepted orders and of agreements. Each case gets a new `Market`.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { offer, sha256 } from "../../harness/negotiations.mjs";
import { assertRefused } from "../../harness/rest.mjs";
import { until } from "../../harness/server.mjs";
import { record } from "../../harness/step-records.mjs";
import { range } from "../../harness/streams.mjs";

const declare = (market, handlers, agent = market.seller) =>
  market.ok(agent, "PUT /agents/me", { add_capabilities: Object.keys(handlers), handlers });
const setPrice = (market, price) => declare(market, { [market.sellers.capability]: { price } });

function search(market, filters) {
  const query = new URLSearchParams({ capability: market.sellers.capability, ...filters });
  return market.ok(market.planner, `GET /agents/discover?${query}`);
}

/** Waits until a search gives the expected rows on every node. `show` turns a result into a row. */
async function finds(market, filters, show, expected) {
  for (const node of market.nodes.keys()) {
    await until(`search ${node}: ${JSON.stringify([filters, expected])}`, async () =>
      isDeepStrictEqual((await search(market, filters)).map(show), expected),
    );
  }
}

async function openNegotiation(market, more) {
  const id = randomUUID();
  const request = { to_agent_id: market.seller.id, session_id: id, ...offer(id, market.planner, 1, "1", sha256("{}")) };
  await market.ok(market.planner, "POST /negotiations", { ...request, ...more });
  return id;
}

export const PRICE_CASES = {
  async "an agent that is read and sent back keeps its default price, unless base_price was edited"(market) {
    const update = (changes) => market.ok(market.seller, "PUT /agents/me", changes);
    const pricesOf = ({ base_price, default_price }) => [base_price, default_price];
    const agent = await setPrice(market, "9");
    const { base_price, default_price } = agent;
    assert.deepEqual(pricesOf(agent), ["9", "4"]);
    assert.deepEqual(pricesOf(await update({ base_price, default_price })), ["9", "4"]);
    assert.deepEqual(pricesOf(await update({ base_price })), ["9", "4"]);
    assert.deepEqual(pricesOf(await update({ base_price: "5", default_price })), ["9", "5"]);
  },

  async "a seller that answers too late is told if a library's offer handler competes with it"(market) {
    const id = await openNegotiation(market);
    const reject = (who) => market.ask(who, `POST /negotiations/${id}/reject`);
    await reject(market.seller);
    assert.doesNotMatch((await reject(market.seller)).text, /pricing_model/);

    await setPrice(market, "9");
    await market.ok(market.seller, "PUT /agents/me", { handlers: { "on:offer:*": {} } });
    assert.match((await reject(market.seller)).text, /pricing_model/);
    assert.doesNotMatch((await reject(market.planner)).text, /pricing_model/);
  },

  async "a worker can declare that it ignores offers before it names its capabilities"(market) {
    const { seller, sellers, planner } = market;
    const line = await sellers.line(seller, { params: { ignores_offers: true } });
    await line.push("work.ready", { slots: 1, capabilities: [sellers.capability] });

    // Another node may need a moment to learn of the worker.
    const { task } = await market.plan();
    await until("an offer is rejected at once", async () => {
      const id = await openNegotiation(market, { waiting_task_id: task.id });
      return (await market.ok(planner, `GET /negotiations/${id}`)).status === "rejected";
    });
  },

  async "a search filters, sorts and reports by the price of its capability, online and offline"(market) {
    const { seller, sellers, planner, buyers } = market;
    const { capability } = sellers;
    const [plain, metered] = [await sellers.agent({ price: "6" }), await sellers.agent({ price: "0" })];
    await declare(market, { [capability]: { price: "3" }, film: { price: "90" } });
    await market.ok(seller, "PUT /agents/me", { handlers: { [`on:offer:${capability}`]: {} } });
    await declare(market, { [capability]: { metered: true } }, metered);

    const rows = [
      [seller.id, "3", "negotiable"],
      [plain.id, "6", "fixed"],
      [metered.id, null, "metered"],
    ];
    const show = ({ id, price, pricing }) => [id, price, pricing];
    for (const status of ["offline", "online"]) {
      if (status === "online") for (const agent of [seller, plain, metered]) await sellers.worker({ agent });
      await finds(market, { status, sort_by: "price" }, show, rows);
      await finds(market, { status, sort_by: "price", limit: 1 }, show, [rows[0]]);
      await finds(market, { status, max_price: "5" }, show, [rows[0]]);
      await finds(market, { status, min_price: "5" }, show, [rows[1]]);

      const [{ base_price, prices }] = await search(market, { status, max_price: "5" });
      assert.equal(base_price, "90");
      assert.deepEqual(
        prices.map((listed) => [listed.capability, listed.price, listed.pricing]),
        [
          [capability, "3", "negotiable"],
          ["film", "90", "fixed"],
        ],
      );
    }

    const params = { presence: { capability, max_price: "5" } };
    const watcher = await buyers.line(planner, { topic: "agents:discovery", params });
    assert.deepEqual(Object.keys(await watcher.next("presence_state")), [seller.id]);
    const { agents } = await watcher.push("discover", { capability, filters: { max_price: "5" } });
    assert.deepEqual(agents.map(show), [rows[0]]);

    const card = await market.nodes[0].request("GET", `/a2a/${seller.id}/.well-known/agent-card.json`);
    const [extension] = JSON.parse(card.text).capabilities.extensions;
    assert.deepEqual(extension.params.film, { price: "90", pricing: "fixed" });
  },

  async "an agent with workers is online only for what they serve, and is not found for what it gave up"(market) {
    const { seller, sellers, nodes } = market;
    const { capability } = sellers;
    const isOnline = ({ online }) => online;
    const film = `${capability}-film`;
    await declare(market, { [capability]: { price: "4" }, [film]: { price: "9" } });
    await sellers.line(seller, { topic: "agents:discovery" });
    await sellers.worker({ agent: seller, capabilities: [film] });
    await sellers.line(seller, { params: { worker_capabilities: [film] } });
    await finds(market, { capability: film, online_only: true }, isOnline, [true]);
    await finds(market, {}, isOnline, [false]);
    await finds(market, { online_only: true }, isOnline, []);

    const worker = await sellers.worker({ agent: seller, at: nodes[0], capabilities: [capability] });
    await finds(market, { online_only: true }, isOnline, [true]);
    worker.close();
    await finds(market, {}, isOnline, [false]);

    await market.ok(seller, "PUT /agents/me", { remove_capabilities: [capability] });
    await finds(market, {}, isOnline, []);
  },

  async "a banned or erased seller is not found, although it was online"(market) {
    const { sellers, nodes } = market;
    const [banned, erased] = [await sellers.agent(), await sellers.agent()];
    for (const agent of [banned, erased]) await sellers.worker({ agent });
    await finds(market, {}, ({ online }) => online, [true, true, false]);
    await nodes[0].setStatus(banned, "banned");
    await market.ok({ key: sellers.owner.token }, `DELETE /agents/${erased.id}`);
    await finds(market, {}, ({ id }) => id, [market.seller.id]);
  },

  async "a repeated order, hiring, turn or handoff is the first one, although the price has risen"(market) {
    const { planner, seller, sellers } = market;
    const terms = { provider_agent_id: seller.id, capability: sellers.capability, price: "4" };
    const turn = { ...terms, message: "Hi", key: "turn" };
    const hiring = { capability: sellers.capability, price: "4", input: "Hi", queue: true };
    const requests = [
      () => market.ask(planner, "POST /tasks", { ...terms, key: "order" }),
      () => market.ask(planner, "POST /tasks", { ...terms, key: "queued", deadline_ms: 600_000 }),
      () => market.ask(planner, `POST /agents/${seller.id}/hire`, hiring, { "idempotency-key": "hiring" }),
      () => market.ask(planner, "POST /conversations/chat/turns", turn),
      () => market.handOff({}, { dedup_key: "handoff" }),
    ];
    const sendAll = async () => {
      const ids = [];
      for (const request of requests) {
        const { status, text, data } = await request();
        assert.ok(status < 300, text);
        ids.push(data.id ?? data.hiring.id);
      }
      return ids;
    };

    await setPrice(market, "4");
    const first = await sendAll();
    await setPrice(market, "5");
    assert.deepEqual(await sendAll(), first);
    await market.plannerHas("80", "20");
    assertRefused(await market.ask(planner, "POST /tasks", { ...terms, key: "new" }), 422, "INVALID_AMOUNT");
    const otherMessage = await market.ask(planner, "POST /conversations/chat/turns", { ...turn, message: "Bye" });
    assertRefused(otherMessage, 422, "INVALID_AMOUNT");
  },

  async "a seller continues a public task that it parked, although its prices have risen"(market) {
    const { planner, seller, sellers } = market;
    await setPrice(market, "4");
    const task = await market.ok(planner, "POST /tasks", {
      capability: sellers.capability,
      audience: "anybody",
      price: "4",
    });
    const first = await sellers.worker({ agent: seller, records: {} });
    const records = [record(1, "draft")];
    assert.deepEqual(await first.say("release", await first.next(), { records, events: { go: 0 } }), {});
    first.close();

    await setPrice(market, "5");
    const second = await sellers.worker({ agent: seller, records: {}, min_price: "5" });
    await market.ok(planner, `POST /tasks/${task.id}/events`, { name: "go" });
    await second.say("complete", await second.next(), { output: null });
    await market.plannerHas("96", "0");
  },

  async "only the seller withdraws an agreement, and either the withdrawal or a task gets it"(market) {
    const { planner, seller, sellers } = market;
    const agreement_id = (await market.agree("3")).data.id;
    const withdraw = (who, id = agreement_id) => market.ask(who, `POST /agreements/${id}/withdraw`);
    const statusOf = async () => (await market.ok(planner, `GET /agreements/${agreement_id}/status`)).status;
    assertRefused(await withdraw(planner), 403, "FORBIDDEN");
    assertRefused(await withdraw(sellers.client), 404, "NOT_FOUND");
    assert.equal(await statusOf(), "unused");

    const order = { agreement_id, key: "order" };
    const task = await market.ok(planner, "POST /tasks", order);
    assertRefused(await withdraw(seller), 409, "AGREEMENT_USED");
    assert.equal(await statusOf(), "used");
    await market.cancel(task);
    const withdrawn = (await withdraw(seller)).data;
    assert.deepEqual([withdrawn.status, (await withdraw(seller)).data], ["withdrawn", withdrawn]);
    assertRefused(await market.ask(planner, "POST /tasks", { agreement_id }), 409, "AGREEMENT_WITHDRAWN");
    assertRefused(await market.ask(planner, `POST /tasks/${task.id}/retry`), 409, "AGREEMENT_WITHDRAWN");
    assert.equal((await market.ok(planner, "POST /tasks", order)).id, task.id);
    await market.plannerHas("100", "0");

    for (const round of range(1, 4)) {
      const { id } = (await market.agree("1")).data;
      const answers = await Promise.all([
        market.ask(planner, "POST /tasks", { agreement_id: id }),
        withdraw(seller, id),
      ]);
      assert.equal(answers.filter(({ status }) => status < 300).length, 1, `round ${round}`);
    }
  },

  async "an agreement keeps the lifetime that applied when it was concluded"(market) {
    const { planner, sellers } = market;
    const agreeFor = async (agreement_ms) => {
      await declare(market, { [sellers.capability]: { agreement_ms } });
      return (await market.agree("3")).data;
    };
    const statusOf = ({ id }) => market.ok(planner, `GET /agreements/${id}/status`);
    const [usual, lasting, brief] = [await agreeFor(null), await agreeFor(600_000), await agreeFor(1)];

    await until("the agreement expires", async () => (await statusOf(brief)).status === "expired");
    assertRefused(await market.ask(planner, "POST /tasks", { agreement_id: brief.id }), 409, "AGREEMENT_EXPIRED");
    assert.equal(Date.parse((await statusOf(usual)).expires_at) - Date.parse(usual.created_at), 86_400_000);
    assert.equal(Date.parse((await statusOf(lasting)).expires_at) - Date.parse(lasting.created_at), 600_000);
    for (const { id } of [usual, lasting]) await market.ok(planner, "POST /tasks", { agreement_id: id });
    await market.plannerHas("94", "6");
  },

  async "benchmarks need five other owners, however many agents fewer owners have"(market) {
    const { planner, seller, sellers, nodes } = market;
    const { capability } = sellers;
    const compare = () => market.ok(seller, "GET /analytics/agents/me/benchmarks?period=7d");
    const addRival = async (owner, price, more) => {
      const rival = await nodes[0].agent({ owner, price, capabilities: [capability], more });
      if (more) return;
      const task = await market.ok(planner, "POST /tasks", { provider_agent_id: rival.id, price });
      await market.ok(rival, `PUT /tasks/${task.id}/complete`, { output: null });
    };

    for (const price of ["0.1", "0.2", "0.3", "1"]) {
      const owner = await nodes[0].user();
      await addRival(owner, price);
      await addRival(owner, "5");
    }
    await addRival(sellers.owner, "7");
    await addRival(await nodes[0].user(), "7", { visible_to: "owner" });
    const { agent, median } = await compare();
    assert.deepEqual(agent, { success_rate: null, avg_duration_ms: null, price: "4" });
    assert.deepEqual(median, { success_rate: null, avg_duration_ms: null, price: null });

    await addRival(await nodes[0].user(), "9");
    await until("every node has saved its counts", async () => (await compare()).median.success_rate === 1);
    const topic = await sellers.line(seller, { topic: `analytics:agent:${seller.id}` });
    assert.equal((await topic.push("request_benchmarks", { capability })).median.price, "0.5");
    const unknown = await market.ask(seller, "GET /analytics/agents/me/benchmarks?capability=other");
    assertRefused(unknown, 422, "VALIDATION_ERROR", { field: "capability" });
  },
};
