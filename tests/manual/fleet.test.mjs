// The programs of the guide to fleets, as they are printed, and its table of negotiations.

import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import { test } from "node:test";
import { Client } from "muster-agents/client";
import { ExampleFleet } from "../examples/lib/fleet.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { codeBlocks, inRepository } from "../harness/manual.mjs";
import { partsOf } from "../libraries/lib/project.mjs";

const PAGE = "docs/fleet.md";
const CLIENT = "from muster_agents import Client";
const WORKER = "from muster_agents import Worker\nworker = Worker()";
const MODELS = `
async def model(text):
    yield "All about "
    yield text
def render(subject): return "<svg/>"`;
const BARGAIN = `
@worker.task("bargain")
async def bargain(task):
    try:
        return (await task.negotiate("did:web:writer", **task.input)).amount
    except NoDeal:
        return "NoDeal"`;
/** For each file that a block's first line names: its agent, and the code before and after its blocks. */
const FILES = {
  "writer.py": ["writer", WORKER + MODELS, "worker.run()"],
  "planner.py": ["planner", WORKER + BARGAIN, "worker.run()"],
  "archivist.mjs": [
    "archivist",
    'import { Worker } from "muster-agents"; const worker = new Worker();',
    "worker.run()",
  ],
  "user.py": ["user", CLIENT, ""],
  "team.py": ["planner", CLIENT, ""],
};
const fileOf = ({ code }) => code.split(/\s/)[1];
const servers = trackServers();

test("the guide to fleets", { timeout: 300_000 }, async (t) => {
  const blocks = (await codeBlocks(PAGE)).filter(({ language }) => language !== "sh");
  assert.deepEqual(new Set(blocks.map(fileOf)), new Set(Object.keys(FILES)));
  const server = await servers.start();
  const fleet = await ExampleFleet.setUp(t, server);
  async function start(name) {
    const [agent, before, after] = FILES[name];
    const printed = blocks.filter((block) => fileOf(block) === name).map(({ code }) => code);
    await writeFile(fleet.project.home.file(name), [before, ...printed, after].join("\n"));
    return fleet.start(agent, `../${name}`);
  }
  const serve = async (name) => (await start(name)).says(/Serving/);
  const [archivist] = await Promise.all(["archivist.mjs", "writer.py", "planner.py"].map(serve));
  const { user, planner } = fleet.agents;
  const client = new Client({ url: server.url, key: user.key });
  const resultOf = async (capability, input) => (await client.submit(capability, input)).result();

  await t.test("buys an article for 3, and two pictures for 0.10 each", async () => {
    assert.equal((await (await start("user.py")).succeeds()).out, "All about tides\n");
    const pictures = await partsOf(await client.submit("illustrate", {}), "file");
    assert.deepEqual(
      pictures.map(({ name }) => name),
      ["map.svg", "chart.svg"],
    );
    assert.equal(await (await fetch(await client.fileUrl(pictures[0]))).text(), "<svg/>");
    assert.deepEqual((await fleet.balances()).flat(), ["16.8", "0", "3.2", "0", "0", "0"]);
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
    await archivist.says(new RegExp(`${planner.id} published: tides`));
    assert.deepEqual(await fleet.publications(), [{ published: "tides" }]);
  });

  await t.test("gets a vote's winner, and none after a tie", async () => {
    await (await start("team.py")).succeeds();
    assert.deepEqual([await resultOf("decide", "tides"), await resultOf("decide", "rumours")], ["yes", null]);
  });
});
