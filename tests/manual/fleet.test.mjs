// Adds the fleet guide's optional snippets to its programs, and checks them and the table of negotiations.

import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import { test } from "node:test";
import { Client } from "muster-agents/client";
import { ExampleFleet } from "../examples/lib/fleet.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { codeBlocks, guideFile, inRepository } from "../harness/manual.mjs";
import { until } from "../harness/server.mjs";
import { partsOf } from "../libraries/lib/project.mjs";

const PAGE = "docs/fleet.md";
const BARGAIN = `
@worker.task("bargain")
async def bargain(task):
    try:
        return (await task.negotiate("did:web:writer", **task.input)).amount
    except NoDeal:
        return "NoDeal"`;
const FILES = ["writer.py", "planner.py", "archivist.ts", "team.py"];
const fileOf = ({ code }) => code.split(/\s/)[1];
const servers = trackServers();

test("the guide to fleets", { timeout: 300_000 }, async (t) => {
  const blocks = (await codeBlocks(PAGE)).filter(({ language }) => language !== "sh");
  assert.deepEqual(new Set(blocks.map(fileOf)), new Set(FILES));
  const server = await servers.start();
  const fleet = await ExampleFleet.setUp(t, server);
  const snippetsOf = (name) => blocks.filter((block) => fileOf(block) === name).map(({ code }) => code);
  async function start(agent, name, code) {
    await writeFile(fleet.project.home.file(name), code);
    return fleet.start(agent, `../${name}`);
  }
  async function serve(name, extra = "") {
    const [agent] = name.split(".");
    const program = await guideFile(PAGE, `${agent}/${name}`);
    const code = program.replace(/^.*worker\.run\(/m, (run) => [...snippetsOf(name), extra, run].join("\n"));
    // The archivist has no type annotations, so Node 20 can run it as JavaScript.
    await (await start(agent, name.replace(".ts", ".mjs"), code)).says(/Serving/);
  }
  await Promise.all([serve("archivist.ts"), serve("writer.py"), serve("planner.py", BARGAIN)]);
  const { user, planner } = fleet.agents;
  const client = new Client({ url: server.url, key: user.key });
  const resultOf = async (capability, input) => (await client.submit(capability, input)).result();

  await t.test("buys an article for 3, a review for 0.50, and two pictures for 0.10 each", async () => {
    assert.equal(await resultOf("plan", "tides"), "Bought 3 words for 3.");
    const pictures = await partsOf(await client.submit("illustrate", {}), "file");
    assert.deepEqual(
      pictures.map(({ name }) => name),
      ["map.svg", "chart.svg"],
    );
    assert.equal(await (await fetch(await client.fileUrl(pictures[0]))).text(), "<svg/>");
    assert.deepEqual((await fleet.balances()).flat(), ["16.3", "0", "3.2", "0", "0.5", "0"]);
  });

  await t.test("makes the offers of its table", async () => {
    const rows = (await readFile(inRepository(PAGE), "utf8")).match(/^\| \d.*/gm);
    assert.equal(rows.length, 4);
    for (const row of rows) {
      const [, offer, limit, offers, price] = row.replaceAll("`", "").split(/ ?\| ?/);
      assert.equal(await resultOf("bargain", { offer, limit, capability: "write" }), price);
      const [latest] = await server.ok("GET", "/api/v1/negotiations", { key: planner.key });
      assert.equal(latest.offers.map(({ amount }) => amount).join(", "), offers);
    }
  });

  await t.test("accepts and rejects offers in a handler", async () => {
    assert.equal(await resultOf("bargain", { offer: "1", capability: "translate" }), "1");
    assert.equal(await resultOf("bargain", { offer: "0.9", capability: "translate" }), "NoDeal");
  });

  await t.test("sends a message and publishes", async () => {
    await resultOf("announce", "tides");
    const archive = () => readFile(fleet.project.home.file("archivist/archive.txt"), "utf8").catch(() => "");
    await until("the article is archived", archive);
    assert.equal(await archive(), `All about tides (from ${planner.id})\n`);
    assert.deepEqual(await fleet.publications(), [{ published: "tides" }]);
  });

  await t.test("gets a vote's winner, and none after a tie", async () => {
    await (await start("planner", "team.py", snippetsOf("team.py")[0])).succeeds();
    assert.deepEqual([await resultOf("decide", "tides"), await resultOf("decide", "rumours")], ["yes", null]);
  });
});
