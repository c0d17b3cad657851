// The data of the fleet map: its sums against the ledger, what a user may see, and the lists behind its lines.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { allPages, cookieOf } from "../harness/admin.mjs";
import { Pair, assertSound, credit, money, signingAgent } from "../harness/money.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { Fleet } from "../harness/queues.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { micros } from "../harness/signer.mjs";
import { idAt, idIn, numbersBelow, query } from "../harness/stored.mjs";
import { DAY_MS, HOUR_MS } from "../harness/time.mjs";

const NO_TRAFFIC = {
  hires: 0,
  messages: 0,
  payments: 0,
  paid: "0",
  fees: "0",
  refunds: 0,
  refunded: "0",
  fees_refunded: "0",
};
const DEPOSIT = "100";

const line = (from, to, traffic) => ({ from: from.id, to: to.id, ...NO_TRAFFIC, ...traffic });
const onMapNode = onNodeWith({
  set: ["drills.enabled=true", "alerts.failure_tasks_min=1", `tasks.retention_ms=${2 * DAY_MS}`],
  finalCheck: assertSound,
  extend(world) {
    world.get = (who, path, params = {}) => world.ok("GET", `/admin/${path}?${new URLSearchParams(params)}`, who);
    world.map = (who, params) => world.get(who, "map", params);
    world.hire = (client, provider, terms) =>
      world.ok("POST", "/tasks", client, { provider_agent_id: provider.id, capability: "code", ...terms });
    world.buy = async (client, provider, price) => {
      const task = await world.hire(client, provider, { price });
      return world.ok("PUT", `/tasks/${task.id}/complete`, provider, { output: "done" });
    };
    world.send = (from, to) => world.ok("POST", "/messages", from, { to_agent_id: to.id, type: "note", payload: {} });
  },
});

onMapNode("the map of a market with a fee of a quarter", ["ledger.platform_fee_bps=2500"], (world) => {
  let publisher, studio, planner, writer, artist, idle;

  async function buyWork() {
    const article = await world.buy(planner, writer, "4");
    await world.ok("POST", `/tasks/${article.id}/refund`, writer, { amount: "1", key: "typo" });
    await world.buy(planner, writer, "8");
    await world.buy(writer, artist, "2");

    // Neither of these escrows is paid out.
    const cancelled = await world.hire(planner, writer, { price: "5" });
    await world.ok("POST", `/tasks/${cancelled.id}/cancel`, planner, {});
    await world.hire(planner, writer, { price: "7" });
  }

  async function buyMeteredWork() {
    const fleet = await Fleet.make(world.server, world.closers);
    await world.ok("PUT", "/agents/me", artist, { capabilities: ["code", fleet.capability] });
    const worker = await fleet.worker({ agent: artist });
    await world.hire(writer, artist, { capability: fleet.capability, up_to: "3" });
    const claim = await worker.next();
    for (const charged of ["0.4", "1.2"]) await worker.say("renew", claim, { charged });
  }

  /** The writer pays 3 and the planner 0.5. The operator then resolves a dispute by giving 1 back to the writer. */
  async function useChannel() {
    const terms = { counterparty_agent_id: writer.id, deposit: "10", counterparty_deposit: "10" };
    const { id } = await world.ok("POST", "/payment-channels", planner, terms);
    await world.ok("POST", `/payment-channels/${id}/accept`, writer, {});
    const pair = new Pair(world.server, id, planner, writer);
    const sides = await pair.join(world.connections);
    await pair.pay(sides, writer, "3");
    await pair.pay(sides, planner, "0.5");
    await sides[1].ask("dispute", { reason: "too much" });
    const payouts = { balance_a: "11.5", balance_b: "8.5" };
    await world.ok("POST", `/admin/payment-channels/${id}/resolve`, world.operator, payouts);
  }

  before(async () => {
    const server = await until("the node is there", () => world.server);
    publisher = await server.user("Publisher");
    studio = await server.user("Studio");
    planner = await signingAgent(server, { name: "Planner", owner: publisher, credit: DEPOSIT });
    idle = await server.agent({ name: "Idle", owner: publisher });
    writer = await signingAgent(server, { name: "Writer", owner: studio, credit: DEPOSIT });
    artist = await signingAgent(server, { name: "Artist", owner: await server.user("Atelier"), credit: DEPOSIT });

    await buyWork();
    await buyMeteredWork();
    await useChannel();
    // The task that handles this message is not a hire, and neither is a task that nobody has taken.
    await world.ok("PUT", "/agents/me", writer, { handlers: { "on:note": {} } });
    await world.send(planner, writer);
    await world.ok("POST", "/tasks", planner, { capability: "unserved" });
  });

  test("the lines have every kind of payment, and explain each balance", async () => {
    const map = await world.map(world.operator);
    const refund = { refunds: 1, refunded: "1", fees_refunded: "0.25" };
    assert.deepEqual(map.lines, [
      line(planner, writer, { hires: 4, messages: 1, payments: 4, paid: "13.5", fees: "3", ...refund }),
      line(writer, artist, { hires: 2, payments: 3, paid: "3.2", fees: "0.8" }),
      line(writer, planner, { payments: 1, paid: "3" }),
    ]);
    assert.deepEqual([map.coverage, map.retained_from, map.totals.paid], ["complete", null, "19.7"]);
    assert.equal(Date.parse(map.to) - Date.parse(map.from), DAY_MS);

    for (const agent of [planner, writer, artist]) {
      const { sent, received } = map.agents.find(({ id }) => id === agent.id);
      const spent = micros(sent.paid) - micros(sent.refunded);
      const returned = micros(received.refunded) - micros(received.fees_refunded);
      const earned = micros(received.paid) - micros(received.fees) - returned;
      const [available, held] = await money(world.server, agent);
      assert.equal(micros(available) + micros(held), micros(DEPOSIT) - spent + earned, agent.name);
    }
  });

  test("a line and an agent lead to the tasks, messages and payments that they count", async () => {
    const listsOf = (who, filter) =>
      Promise.all(["tasks", "messages", "ledger/payments"].map((path) => world.get(who, path, filter)));

    for (const who of [world.operator, publisher, studio]) {
      const map = await world.map(who);
      const period = { created_after: map.from, created_before: map.to };
      for (const { from, to, ...traffic } of map.lines) {
        const pair = { from_agent_id: from, to_agent_id: to };
        const [tasks, messages, payments] = await listsOf(who, { ...pair, ...period });
        assert.deepEqual(
          [tasks.length, messages.length, payments.length],
          [traffic.hires, traffic.messages, traffic.payments + traffic.refunds],
        );
        const sum = payments.reduce((total, { amount }) => total + micros(amount), micros("0"));
        assert.equal(sum, micros(traffic.paid) + micros(traffic.refunded));
        assert.deepEqual(await listsOf(who, { ...pair, created_after: map.to }), [[], [], []]);
        assert.deepEqual(await listsOf(who, { agent_id: from, created_before: map.from }), [[], [], []]);
      }

      for (const { id, sent, received } of map.agents) {
        const payments = await world.get(who, "ledger/payments", { agent_id: id, ...period });
        assert.equal(payments.length, sent.payments + sent.refunds + received.payments + received.refunds);
      }
      const all = await world.ask("GET", "/admin/ledger/payments?limit=2", who);
      assert.equal(all.body.meta.pagination.total_count, map.totals.payments + map.totals.refunds);
    }

    const open = await world.get(publisher, "tasks", {
      from_agent_id: planner.id,
      to_agent_id: writer.id,
      status: "open",
    });
    assert.equal(open.length, 1);
    const cookie = await cookieOf(world.server, publisher.token);
    const page = await world.server.request("GET", "/console/payments", { headers: { cookie } });
    assert.match(page.text, /1 refunded to the payer/);
  });

  test("a user sees a counterparty's dealings with their own agents, and nothing else of it", async () => {
    const map = await world.map(publisher);
    const described = map.agents.map(({ name, own, owner }) => [name, own, owner?.name]);
    assert.deepEqual(described.sort(), [
      ["Idle", true, "Publisher"],
      ["Planner", true, "Publisher"],
      ["Writer", false, undefined],
    ]);
    assert.equal(map.agents.find(({ id }) => id === writer.id).sent.paid, "3");
    assert.deepEqual(map.omitted, { agents: 0, idle_agents: false, lines: 0, traffic: NO_TRAFFIC });

    for (const params of [{ agent_id: artist.id }, { q: artist.id }, { q: "artist" }])
      assert.deepEqual((await world.map(publisher, params)).agents, []);
    assert.equal((await world.map(publisher, { agent_id: writer.id })).totals.paid, "16.5");
    await world.send(writer, artist);
    for (const path of ["tasks", "messages", "ledger/payments"]) {
      assert.deepEqual(await world.get(publisher, path, { from_agent_id: writer.id, to_agent_id: artist.id }), []);
      assert.deepEqual(await world.get(publisher, path, { agent_id: artist.id }), [], path);
    }

    await world.ok("PUT", `/agents/${writer.id}`, studio, { visible_to: "owner" });
    const { name, did, state } = (await world.map(publisher)).agents.find(({ id }) => id === writer.id);
    assert.deepEqual([name, did, state], [null, null, null]);
    assert.deepEqual((await world.map(publisher, { q: "writer" })).agents, []);
  });

  test("a search and a limit narrow the map, which says what it leaves out", async () => {
    const namesOn = async (params) => (await world.map(world.operator, params)).agents.map(({ name }) => name);
    assert.deepEqual(await namesOn({ q: " ARTI" }), ["Writer", "Artist"]);
    assert.deepEqual(await namesOn({ q: idle.did }), ["Idle"]);

    await world.server.agent({ name: "Über 100%_!", owner: studio });
    for (const q of ["über", "%", "0%_!"]) assert.deepEqual(await namesOn({ q }), ["Über 100%_!"], q);
    assert.deepEqual(await namesOn({ q: "wr_ter" }), []);

    await world.server.agent({ name: "Art", owner: studio });
    assert.deepEqual(await namesOn({ q: "art", limit: 2 }), ["Art"]);

    const { lines, omitted } = await world.map(world.operator, { limit: 2 });
    assert.deepEqual([lines.length, omitted.agents, omitted.lines, omitted.traffic.paid], [2, 1, 1, "3.2"]);

    for (const field of ["period", "limit", "agent_id"])
      assertRefused(await world.ask("GET", `/admin/map?${field}=1`, publisher), 422, "VALIDATION_ERROR", { field });
    assertRefused(await world.ask("GET", "/admin/messages?tags=a=b", publisher), 422, "VALIDATION_ERROR");
  });

  async function twoOwners() {
    const [buyer, seller] = [await world.server.user(), await world.server.user()];
    const client = await world.server.agent({ owner: buyer });
    const provider = await world.server.agent({ owner: seller });
    await credit(world.server, client, DEPOSIT);
    return { buyer, seller, client, provider };
  }

  test("only an agent's owner learns that it is busy or failing", async () => {
    const { buyer, seller, client, provider } = await twoOwners();
    const stateFor = async (who) => (await world.map(who)).agents.find(({ id }) => id === provider.id).state;
    const states = async () => [await stateFor(seller), await stateFor(buyer)];
    const task = await world.hire(client, provider, { price: "1" });
    assert.deepEqual(await states(), ["offline", "offline"]);

    await world.connections.agent(world.server, provider);
    await until("the provider is online", async () => (await stateFor(seller)) === "online");
    await world.server.emit(task, provider, "working");
    await until("the provider is busy", async () => (await stateFor(seller)) === "busy");
    assert.deepEqual(await states(), ["busy", "online"]);

    await world.ok("PUT", `/tasks/${task.id}/fail`, provider, { error: { message: "broken" } });
    await until("the provider is failing", async () => (await stateFor(seller)) === "failing");
    assert.deepEqual(await states(), ["failing", "online"]);
  });

  test("an erased agent keeps its payments without its name, also in the sums of its former owner", async () => {
    const { buyer, seller, client, provider } = await twoOwners();
    const stranger = await world.server.user();
    await world.buy(client, provider, "2");
    await world.ok("POST", "/admin/ledger/debit", world.operator, { agent_id: provider.id, amount: "1.5" });
    await world.ok("DELETE", `/agents/${provider.id}`, seller);

    const lines = [line(client, provider, { payments: 1, paid: "2", fees: "0.5" })];
    for (const who of [world.operator, buyer, seller]) {
      const map = await world.map(who, { agent_id: provider.id });
      const { name, own, owner } = map.agents.find(({ id }) => id === provider.id);
      assert.deepEqual([map.lines, name, own, owner?.id], [lines, null, false, who === seller ? seller.id : undefined]);
      assert.equal((await world.get(who, "ledger/payments", { to_agent_id: provider.id })).length, 1);
    }
    assert.equal((await world.get(seller, "overview")).money.earned, "1.5");

    await world.ok("POST", "/admin/ledger/debit", world.operator, { agent_id: client.id, amount: "98" });
    await world.ok("DELETE", `/agents/${client.id}`, buyer);
    assert.equal((await world.get(buyer, "overview")).money.paid, "2");
    for (const who of [buyer, seller]) {
      assert.deepEqual((await world.map(who)).lines, lines);
      assert.equal((await world.get(who, "ledger/payments")).length, 1);
    }
    assert.deepEqual((await world.map(stranger, { agent_id: provider.id })).lines, []);
    assert.deepEqual(await world.get(stranger, "ledger/payments", { agent_id: provider.id }), []);

    // The record of who owned an agent is erased with that owner, and the other owner's remains.
    const recordCount = () => query(world.server, "SELECT count(*) FROM meta WHERE key LIKE 'erased_agent:%'");
    assert.equal(await recordCount(), "2");
    await world.ok("DELETE", `/admin/users/${seller.id}`, world.operator);
    assert.equal(await recordCount(), "1");
    assert.deepEqual((await world.map(buyer)).lines, lines);
  });

  test("a period leaves out what is older, and says when retention may have deleted tasks", async () => {
    const { buyer, client, provider } = await twoOwners();
    await world.buy(client, provider, "2");
    await world.server.advanceClock(3 * DAY_MS, { purge: true });
    await world.send(client, provider);

    const day = await world.map(buyer);
    assert.deepEqual([day.lines, day.retained_from], [[line(client, provider, { messages: 1 })], null]);
    const week = await world.map(buyer, { period: "7d" });
    assert.equal(week.totals.paid, "2");
    assert.equal(Date.parse(week.to) - Date.parse(week.retained_from), 2 * DAY_MS);
  });

  test("the payments of an agent with a long history are found in windows of the ledger", async () => {
    const { buyer, client, provider } = await twoOwners();
    const paid = await world.buy(client, provider, "2");

    // These entries are newer than the payment. They are outside every period, and change no balance.
    const FILLERS = 10_100;
    const entry = idAt(world.server, Date.parse(paid.created_at) + DAY_MS, "n");
    const insert = (table, values) =>
      query(world.server, `INSERT INTO ${table} ${numbersBelow(FILLERS)} SELECT ${values} FROM numbers`);
    await insert("ledger_entries (id, kind, operation, at)", `${entry}, 'transfer', 'filler:' || n, 0`);
    for (const [agent, sign] of [
      [client, 1],
      [provider, -1],
    ]) {
      const posting = `'agent', ${idIn(world.server, agent)}, 0, ${entry}, ${sign} * (n % 2 * 2 - 1)`;
      await insert("ledger_postings (kind, account, side, entry, delta)", posting);
    }

    assert.deepEqual(await world.get(buyer, "ledger/payments"), []);
    const payments = await allPages(world.server, buyer, "payments", 10);
    assert.deepEqual(
      payments.map(({ reference }) => reference),
      [paid.id],
    );
  });

  test("a long history is exact for the part counted so far, and then follows new work", async () => {
    const { buyer, client, provider } = await twoOwners();
    const { created_at } = await world.hire(client, provider, { price: "1" });

    // Three tasks share each millisecond, so that a slice of the count would end among them.
    const OLD_TASKS = 6_000;
    const newest = Date.parse(created_at) - 1;
    const [clientId, providerId] = [idIn(world.server, client), idIn(world.server, provider)];
    await query(
      world.server,
      `INSERT INTO tasks (id, status, client, provider, capability, input, created_at, updated_at, ended_at, has_chunks)
      ${numbersBelow(OLD_TASKS)} SELECT ${idAt(world.server, `${newest} - n / 3`, "n")}, 'completed', ${clientId},
        ${providerId}, 'code', '{}', ${newest}, ${newest}, ${newest}, false FROM numbers`,
    );

    const first = await world.map(buyer);
    assert.equal(first.coverage, "counting");
    assert.equal(first.totals.hires, 1 + 3 * (newest + 1 - Date.parse(first.from)));

    const isCompleteWith = (hires) => async () => {
      const { coverage, totals } = await world.map(buyer);
      return coverage === "complete" && totals.hires === hires;
    };
    await until("the whole day is counted", isCompleteWith(OLD_TASKS + 1));
    await world.hire(client, provider, { price: "1" });
    await until("the new task is counted", isCompleteWith(OLD_TASKS + 2));

    // The old tasks were in the newest edge of the count. Later they are in its base, in its oldest edge, and outside it.
    const isCompleteAfter = (time, hires) => async () =>
      Date.parse((await world.map(buyer)).to) > time && (await isCompleteWith(hires)());
    let elapsedMs = 0;
    for (const [ageMs, hires] of [
      [HOUR_MS, OLD_TASKS + 2],
      [DAY_MS - 300_000, OLD_TASKS + 2],
      [DAY_MS + 300_000, 0],
    ]) {
      await world.server.advanceClock(ageMs - elapsedMs);
      elapsedMs = ageMs;
      await until(`the count has moved on by ${ageMs} ms`, isCompleteAfter(newest + ageMs, hires));
    }
  });
});
