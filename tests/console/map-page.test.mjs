// The HTML of the console's map: who sees what, and what a crowded map leaves out. pages.test.mjs looks at the picture.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { cookieOf } from "../harness/admin.mjs";
import { onNode } from "../harness/node.mjs";
import { until } from "../harness/server.mjs";
import { publishingFleet } from "./lib/map-fleet.mjs";

const MARKUP = `"'><img src=x>{{7*7}}`;

const agentsIn = (html) => [...html.matchAll(/class="map-agent[^>]* data-key="([^"]+)"/g)].map(([, id]) => id).sort();
const linesIn = (html) => [...html.matchAll(/class="map-line" data-key="([^"]+)"/g)].map(([, ends]) => ends).sort();
const idsOf = (...agents) => agents.map(({ id }) => id).sort();

onNode("the page of the map", [], (world) => {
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
});
