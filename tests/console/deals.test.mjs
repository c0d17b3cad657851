// What the console says about agents and their deals, checked in the HTML that the node renders.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import { cookieOf, list, submit } from "../harness/admin.mjs";
import { openChannel } from "../harness/money.mjs";
import { accept, offer } from "../harness/negotiations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { commit, record } from "../harness/step-records.mjs";
import { idAt, numbersBelow, query } from "../harness/stored.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { Market } from "../money/lib/market.mjs";

describe("agents and deals in the console", () => {
  const world = onQueues(["ledger.platform_fee_bps=1000"]);
  const operator = () => ({ token: world.server.adminToken });

  async function get({ token }, address) {
    const headers = { cookie: await cookieOf(world.server, token) };
    return world.server.request("GET", `/console/${address}`, { headers });
  }

  /** Returns the words of a page's main part. */
  async function read(who, address) {
    const { status, text } = await get(who, address);
    assert.equal(status, 200, `${address}\n${world.server.logs}`);
    const main = text.slice(text.indexOf("<main"));
    return main.replace(/<\/?(a|b|bdi)( [^>]*)?>/g, "").replace(/(<[^>]*>|\s)+/g, " ");
  }

  async function formHeaders({ token }) {
    return { origin: world.server.url, cookie: await cookieOf(world.server, token) };
  }

  async function openMarket() {
    const market = await Market.open([world.server], world.open);
    await market.ok(market.planner, "PUT /agents/me", { name: "Planner" });
    await market.ok(market.seller, "PUT /agents/me", { name: "Writer" });
    return market;
  }

  /** The planner offers 2, the writer asks for 4, and the planner accepts the mean. */
  async function bargain(market, more) {
    const { planner, seller } = market;
    const id = randomUUID();
    const opening = { to_agent_id: seller.id, session_id: id, ...offer(id, planner, 1, "2"), ...more };
    await market.ok(planner, "POST /negotiations", opening);
    await market.ok(seller, `POST /negotiations/${id}/counter`, offer(id, seller, 1, "4"));
    return market.ok(planner, `POST /negotiations/${id}/accept`, accept(id, planner, "3", ["2", "4"]));
  }

  test("a negotiation shows its offers, its price and its tasks to both owners, and to nobody else", async () => {
    const market = await openMarket();
    const { id: agreement_id, session_id } = await bargain(market);
    const address = `negotiations/${session_id}`;
    assert.match(await read(market.buyers.owner, "negotiations"), /accepted agreed at 3 Planner Writer 2 /);
    assert.match(await read(market.buyers.owner, address), /No task is using the agreement.* unused/);

    const plan = await market.plan();
    await market.cancel((await market.buy(plan, null, { agreement_id })).data);
    const { data: hired } = await market.buy(plan, null, { agreement_id });
    await market.complete(hired);
    await market.buy(plan, "4", { input: { text: agreement_id }, metadata: { agreement: agreement_id } });

    for (const who of [market.buyers.owner, market.sellers.owner, operator()]) {
      const shown = await read(who, address);
      assert.match(shown, /Planner agreed to pay Writer 3 USD accepted .*Planner buyer 2 .*Writer seller 4 /);
      assert.match(shown, /Accepted by Planner\. The agreed price is the mean of the latest offers, 2 and 4\./);
      assert.deepEqual(shown.match(/(completed|cancelled|pending)( \d){3}/g), ["completed 3 0 0", "cancelled 0 0 3"]);
    }

    const byAgreement = `negotiations/agreements/${agreement_id}`;
    assert.ok(
      (await get(market.sellers.owner, `tasks/${hired.id}`)).text.replaceAll("&#x2f;", "/").includes(byAgreement),
    );
    assert.ok((await get(market.sellers.owner, byAgreement)).text.includes(`/console/tasks/${hired.id}`));
    const stranger = await world.server.user();
    for (const path of [address, byAgreement]) assert.equal((await get(stranger, path)).status, 404);

    await market.cancel(plan.task, market.backend);
    const deletion = await submit(world.server, `tasks/${hired.id}/delete`, {}, await formHeaders(operator()));
    assert.equal(deletion.status, 303, await deletion.text());
    assert.match(await read(operator(), address), /The agreement is in use\. A task is not listed here if it was/);
  });

  test("a timeline names the other agent instead of ids and internal events, unless that agent is hidden", async () => {
    const market = await openMarket();
    const plan = await market.plan();
    const { id: agreement_id, session_id } = await bargain(market, { waiting_task_id: plan.task.id });
    await market.buy(plan, null, { agreement_id });
    await commit(market.worker, plan, [
      record(1, `negotiate with ${market.seller.id}`),
      record(2, `muster:deal:${session_id}`, { kind: "event" }),
      record(3, `muster:deal:${randomUUID()}`, { kind: "event" }),
      record(4, market.seller.id, { kind: "call" }),
      record(5, `${market.seller.id}[1]`, { kind: "call" }),
    ]);

    const address = `tasks/${plan.task.id}`;
    const { events } = await list(world.server, operator(), address);
    assert.ok(events.length > 0);
    for (const path of [address, `${address}/steps`]) {
      const shown = await read(market.buyers.owner, path);
      assert.match(
        shown,
        /Step negotiate with Writer .*Wait in the negotiation between Planner and Writer, agreed at 3/,
      );
      assert.match(shown, /Wait for the other agents to answer .*Call Writer .*Call Writer\[1\]/);
      assert.doesNotMatch(shown, /muster:deal|callback URL/);
    }
    assert.match(await read(market.buyers.owner, address), /Child \S+ by Writer:/);
    assert.match(await read(market.buyers.owner, `${address}/steps/2`), /Wait for an answer in the negotiation/);

    const hide = { token: market.sellers.owner.token, body: { visible_to: "owner" } };
    await world.server.ok("PUT", `/api/v1/agents/${market.seller.id}`, hide);
    for (const path of [address, `negotiations/${session_id}`])
      assert.doesNotMatch(await read(market.buyers.owner, path), /Writer/);
  });

  test("the task of a message or an offer shows its sender", async () => {
    const market = await openMarket();
    const { planner, seller, sellers } = market;
    await market.ok(seller, "PUT /agents/me", { handlers: { "on:note": {}, "on:offer": {} } });
    await market.ok(planner, "POST /messages", { to_agent_id: seller.id, type: "note", payload: { text: "Hello" } });
    const id = randomUUID();
    await market.ok(planner, "POST /negotiations", {
      to_agent_id: seller.id,
      session_id: id,
      ...offer(id, planner, 1, "2"),
    });

    const [offered, noted] = await list(world.server, sellers.owner, "tasks");
    assert.deepEqual([noted.sender.name, noted.client.name], ["Planner", "Writer"]);
    assert.match(await read(sellers.owner, "tasks"), /Price offer .* on:offer Planner .*Hello .* on:note Planner /);
    assert.match(await read(sellers.owner, `tasks/${noted.id}`), /Message from Planner to Writer.*Sender Planner/);
    assert.ok((await get(sellers.owner, `tasks/${offered.id}`)).text.includes(`/console/negotiations/${id}`));
    assert.match(await read(sellers.owner, "negotiations"), /open latest offer 2/);

    await market.ok(seller, `POST /negotiations/${id}/reject`, { reason: "<i>too low" });
    assert.match(
      await read(sellers.owner, `negotiations/${id}`),
      /no deal.*Rejected by Writer\. Reason: &lt;i&gt;too low/,
    );
  });

  test("a team shows its members and votes to its members' owners, but no open ballot", async () => {
    const market = await openMarket();
    const { planner, seller } = market;
    const team = await market.ok(planner, "POST /teams", { name: "Desk", members: [seller.id] });
    const vote = async (question, period_s, ballots) => {
      const body = { question, period_s, options: ["yes", "no"] };
      const { vote_id } = await market.ok(planner, `POST /teams/${team.id}/votes`, body);
      for (const [agent, option] of ballots)
        await market.ok(agent, `POST /teams/${team.id}/votes/${vote_id}/ballot`, { option });
    };
    await vote("Publish?", 60, [[seller, "no"]]);
    await vote("Merge?", 60, [
      [planner, "yes"],
      [seller, "no"],
    ]);
    await world.advance(61_000);
    await vote("Hire?", 600, [[seller, "yes"]]);

    for (const who of [market.buyers.owner, market.sellers.owner, operator()]) {
      const shown = await read(who, `teams/${team.id}`);
      assert.match(shown, /Members Planner, Writer .*Hire\? 1 yes no Planner .*Closed votes/);
      assert.match(shown, /Merge\? tie yes: 1 no: 1 Planner .*Publish\? no yes: 0 no: 1 Planner/);
    }
    assert.match(await read(market.sellers.owner, "teams"), /Desk 1 2 Planner/);

    await market.ok(seller, `DELETE /teams/${team.id}/members/${seller.id}`);
    assert.equal((await get(market.sellers.owner, `teams/${team.id}`)).status, 404);
    assert.deepEqual(await list(world.server, market.sellers.owner, "teams"), []);
  });

  test("an agent's page begins with who it is and what it sells, and ends with the dangerous actions", async () => {
    const owner = await world.server.user("Studio");
    const agent = await world.server.agent({
      owner,
      name: "Writer",
      capabilities: ["write", "draw", "edit"],
      price: "0",
    });
    const handlers = { write: { price: "4" }, "on:offer:write": {}, draw: { metered: true } };
    await world.server.ok("PUT", "/api/v1/agents/me", { key: agent.key, body: { handlers } });

    const shown = await read(owner, `agents/${agent.id}`);
    assert.match(shown, /^ Agent Pause Writer offline Owner Studio /);
    assert.match(shown, /What it sells .* write 4 USD, negotiable draw metered edit no listed price Keys and tokens/);
    assert.match(shown, /Dangerous actions End user Delete their data Delete agent $/);
  });

  test("the sockets of one process are one row, and neither a name nor another agent's id joins them", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent({ name: "Writer", capabilities: ["write", "draw"] });
    const connect = (more) => fleet.worker({ agent, name: "box", capabilities: ["write"], ...more });
    await connect({ process_id: "one" });
    await connect({ process_id: "one", capabilities: ["draw"] });
    await connect({ process_id: "two" });
    await connect();
    await connect({ process_id: "one", agent: await fleet.agent({ name: "Other", capabilities: ["write"] }) });

    const rows = (await read(fleet.owner, "connections")).match(/(Writer|Other)( box)? phoenix( \d sockets)?/g);
    assert.deepEqual(rows.sort(), [
      "Other box phoenix",
      "Writer box phoenix",
      "Writer box phoenix 2 sockets",
      "Writer phoenix",
    ]);
    assert.match(await read(fleet.owner, `agents/${agent.id}`), /2 sockets \S+ \S+ draw write /);
    assert.equal((await list(world.server, fleet.owner, "connections")).length, 5);

    const { text } = await get(fleet.owner, "connections");
    const [, id] = /2 sockets.*?action="[^"]*?([0-9a-f-]{36})/s.exec(text);
    const disconnect = async (who) =>
      (await submit(world.server, `connections/${id}/disconnect`, {}, await formHeaders(who))).status;
    assert.deepEqual([await disconnect(await world.server.user()), await disconnect(fleet.owner)], [404, 303]);
    await until(
      "both sockets are closed",
      async () => (await list(world.server, fleet.owner, "connections")).length === 3,
    );
  });

  test("the overview adds up the payments, fees and refunds of a day, and the money that is held", async () => {
    await world.advance(25 * HOUR_MS);
    const moneyOf = async (who) => {
      const { paid, refunded, earned, held } = (await list(world.server, who, "overview")).money;
      return [paid, refunded, earned, held];
    };
    const [, , , heldBefore] = await moneyOf(operator());

    const market = await openMarket();
    const plan = await market.plan();
    const { data: paid } = await market.buy(plan, "10");
    await market.complete(paid);
    await market.ok(market.seller, `POST /tasks/${paid.id}/refund`, { amount: "2", key: "late" });
    await market.cancel((await market.buy(plan, "7")).data);
    await market.buy(plan, "5");
    await openChannel(world.server, { deposit: "10" });

    const assertSums = async () => {
      assert.deepEqual(await moneyOf(market.buyers.owner), ["10", "2", "0", "5"]);
      assert.deepEqual(await moneyOf(market.sellers.owner), ["0", "0", "7.2", "0"]);
      assert.deepEqual(await moneyOf(operator()), ["10", "2", "7.2", String(Number(heldBefore) + 25)]);
    };
    await assertSums();
    assert.match(
      await read(market.buyers.owner, ""),
      /Money in the last 24 hours Paid 10 USD Refunded 2 USD Earned 0 USD Held now 5 USD/,
    );

    // Other owners' entries make the ledger too large for one request, which must not change the sums.
    const [{ at }] = await list(world.server, operator(), "transactions");
    const later = `${Date.parse(at) + 1} + n`;
    await world.advance(HOUR_MS);
    await query(
      world.server,
      `INSERT INTO ledger_entries (id, kind, operation, at) ${numbersBelow(2_001)}
      SELECT ${idAt(world.server, later, "n")}, 'credit', 'filler:' || n, ${later} FROM numbers`,
    );
    assert.match(await read(market.buyers.owner, ""), /Money since .* is still being counted\. Paid 0 USD/);
    await until("the day is counted", async () => (await moneyOf(operator()))[0] !== "0");
    await assertSums();
    assert.match(await read(market.buyers.owner, ""), /last 24 hours The payments were last counted .* Paid 10 USD/);
  });
});
