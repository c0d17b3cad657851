// The HTML of the console's map: who sees what, what it leaves out, and when it is sent. pages.test.mjs looks at the picture.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import WebSocket from "ws";
import { cookieOf } from "../harness/admin.mjs";
import { StoredHistory } from "../harness/history.mjs";
import { onNode } from "../harness/node.mjs";
import { until } from "../harness/server.mjs";
import { DAY_MS, HOUR_MS } from "../harness/time.mjs";
import { publishingFleet } from "./lib/map-fleet.mjs";

const MARKUP = `"'><img src=x>{{7*7}}`;

const agentsIn = (html) => [...html.matchAll(/class="map-agent[^>]* data-key="([^"]+)"/g)].map(([, id]) => id).sort();
const linesIn = (html) => [...html.matchAll(/class="map-line" data-key="([^"]+)"/g)].map(([, ends]) => ends).sort();
const idsOf = (...agents) => agents.map(({ id }) => id).sort();

onNode("the page of the map", [`tasks.retention_ms=${2 * DAY_MS}`], (world) => {
  let server;
  let fleet;
  before(async () => {
    server = await until("the node is there", () => world.server);
    fleet = await publishingFleet(world, (name) => `${name} ${MARKUP}`);
  });

  async function open({ token }, query = {}, status = 200) {
    const headers = { cookie: await cookieOf(server, token) };
    const response = await server.request("GET", `/console/map?${new URLSearchParams(query)}`, { headers });
    assert.equal(response.status, status, response.text);
    return response.text;
  }

  test("a user sees their own agents and those agents' counterparties, whatever they ask for", async () => {
    const { library, planner, archivist, writer, illustrator } = fleet;
    const html = await open(library);
    assert.deepEqual(agentsIn(html), idsOf(planner, archivist));
    assert.deepEqual(linesIn(html), [`${planner.id} ${archivist.id}`, `${archivist.id} ${planner.id}`].sort());

    for (const query of [
      {},
      { q: "writer" },
      { agent_id: planner.id },
      { agent_id: writer.id },
      { from_agent_id: planner.id, to_agent_id: writer.id },
    ]) {
      const page = await open(library, query);
      for (const secret of ["writer &", "Studio", illustrator.id, "7.5 USD", "<td>7.5<", "<td>4.5<", "<td>8<"]) {
        assert.ok(!page.includes(secret), `${JSON.stringify(query)} shows ${secret}`);
      }
    }
  });

  test("names and searches stay text", async () => {
    const { planner, writer } = fleet;
    for (const query of [
      {},
      { q: MARKUP },
      { agent_id: planner.id },
      { from_agent_id: planner.id, to_agent_id: writer.id },
    ]) {
      const html = await open(world.operator, query);
      assert.match(html, /<bdi>writer &quot;&#x27;&gt;&lt;img src=x&gt;\{\{7\*7}}<\/bdi>/);
      assert.doesNotMatch(html, /<img/);
    }
  });

  test("an unknown period is an error", async () => {
    assert.match(await open(world.operator, { period: "1y" }, 422), /role="alert">[^<]*period/);
  });

  test("a crowded map shows the busiest, says what it leaves out, and finds the rest", async () => {
    const owner = await server.user();
    const hub = await server.agent({ owner, name: "hub" });
    const helpers = [];
    for (let number = 10; number < 30; number += 1) {
      const helper = await server.agent({ owner, name: `helper ${number}` });
      await server.task(hub, helper);
      helpers.push(helper);
    }
    const busiest = helpers[17];
    await server.task(hub, busiest);

    const html = await open(owner);
    const shown = agentsIn(html);
    assert.deepEqual([shown.length, linesIn(html).length], [16, 15]);
    assert.ok(shown.includes(hub.id) && shown.includes(busiest.id));
    assert.match(html, /21 hires.*Left out: 5 active agents and 5 lines, with 0 USD paid\./s);

    const omitted = helpers.find(({ id }) => !shown.includes(id));
    assert.deepEqual(agentsIn(await open(owner, { q: omitted.name })), idsOf(hub, omitted));
    const selected = await open(owner, { from_agent_id: hub.id, to_agent_id: omitted.id });
    assert.deepEqual(linesIn(selected), [`${hub.id} ${omitted.id}`]);
  });

  test("a period that is longer than the retention of tasks has a notice", async () => {
    const notice = /Hires and messages that are older than 2 d 0 h may be missing/;
    assert.match(await open(world.operator, { period: "7d" }), notice);
    assert.doesNotMatch(await open(world.operator, { period: "24h" }), /data-key="retention"/);
  });

  test("an idle map stays the same, so its socket sends nothing until there is new work", async (t) => {
    const owner = await server.user();
    const [client, provider] = [await server.agent({ owner }), await server.agent({ owner })];
    await server.task(client, provider);

    // With a selected agent and a long period, the page also has the lists and the notice about retention.
    const query = { period: "7d", agent_id: client.id };
    const page = encodeURIComponent(`/console/map?${new URLSearchParams(query)}`);
    const headers = { cookie: await cookieOf(server, owner.token), origin: server.url };
    const follow = () => {
      const renderings = [];
      const socket = new WebSocket(`${server.ws}/console/live?page=${page}`, { headers });
      socket.on("message", (html) => renderings.push(String(html)));
      t.after(() => socket.terminate());
      return renderings;
    };

    const renderings = follow();
    await until("the first rendering", () => renderings.length > 0);
    const laterRenderings = follow();
    await until("a later rendering", () => laterRenderings.length > 0);
    assert.equal(laterRenderings[0], renderings[0]);

    await server.task(client, provider);
    await until("the new hire is sent", () => renderings.at(-1).includes("2 hires"));
    assert.equal(renderings.length, 2);
  });

  test("an erased agent that was paid is in a box of its own", async () => {
    const { planner, pay } = fleet;
    const seller = await server.agent({ owner: await server.user(), price: "0" });
    await pay(planner, seller, "1");
    await server.ok("POST", "/api/v1/admin/ledger/debit", {
      token: server.adminToken,
      body: { agent_id: seller.id, amount: "1" },
    });
    await server.ok("DELETE", `/api/v1/agents/${seller.id}`, { token: server.adminToken });

    const html = await open(world.operator, { agent_id: planner.id });
    assert.match(html, /class="map-owner" data-key="deleted"><p>\s*<bdi title="Deleted agents">/);
    const inBox = [...html.matchAll(/data-key="([^"]+)" data-owner="deleted"/g)].map(([, id]) => id);
    assert.deepEqual(inBox, [seller.id]);
    assert.match(html, new RegExp(`<bdi>Agent …${seller.id.slice(-8)}</bdi></b> <span[^>]*>deleted<`));
  });

  test("a long history has a notice and exact times until it is counted", async () => {
    const owner = await server.user();
    const start = Date.now() - 20 * DAY_MS;
    const history = new StoredHistory(server, { users: [owner], agentCount: 2, start });
    await history.addAgents();
    await history.addTasks(2_000, { from: 0, to: 1, at: `${Date.now() - 2 * HOUR_MS} + n` });

    const notice = /covers only the newest part of the period\.\s+Muster is still counting the rest/;
    const first = await open(owner, { period: "30d" });
    assert.match(first, notice);
    assert.match(first, /from [-\d]+ [:\d]+ to [-\d]+ [:\d]+ UTC.*created_before=/s);

    const counted = await until("the period is counted", async () => {
      const html = await open(owner, { period: "30d" });
      return !notice.test(html) && html;
    });
    assert.match(counted, /2,000 hires and 0 messages<\/b>\s+in the last 30 days\./);
  });
});
