// Checks what the fleet guide promises besides the output of its commands, which guides.test.mjs compares.

import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import { test } from "node:test";
import { Client } from "muster-agents/client";
import { ExampleFleet } from "../examples/lib/fleet.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { parseSession, START_NODE } from "../harness/guides.mjs";
import { guideFile, inRepository, parseBlocks } from "../harness/manual.mjs";

const PAGE = "docs/fleet.md";
const BARGAINER = `
from muster_agents import NoDeal, Worker

worker = Worker(strict=True)

@worker.task("bargain")
async def bargain(task):
    try:
        return (await task.negotiate("did:web:writer", **task.input)).amount
    except NoDeal:
        return "NoDeal"

worker.run()`;
const guide = await readFile(inRepository(PAGE), "utf8");
const servers = trackServers();

test("the first payment takes at most eight commands, and only muster and Python", () => {
  const blocks = parseBlocks(guide);
  const paid = blocks.findIndex(({ code }) => /muster money balances.*writer +4 /s.test(code));
  const untilPaid = blocks.slice(0, paid + 1);
  assert.deepEqual(new Set(untilPaid.map(({ language }) => language)), new Set(["console", "python"]));

  const lines = untilPaid.filter(({ file }) => !file).flatMap(({ code }) => parseSession(code));
  assert.equal(lines[0].command, START_NODE);
  // Each command of a line counts, even a `cd`.
  const commands = lines.flatMap(({ command }) => command.split(/&&|[;|]|\$\(/));
  assert.ok(commands.length <= 8, commands.join("\n"));
  for (const command of commands) assert.match(command, /^[ (]*(muster|cd|(exec )?python) /);
  assert.doesNotMatch(guide, /\b(jq|openssl|curl)\b|\$ export/);
});

test("the guide's writer makes the offers of the guide's table", { timeout: 300_000 }, async (t) => {
  const server = await servers.start();
  const fleet = await ExampleFleet.setUp(t, server);
  async function serve(agent, code) {
    await writeFile(fleet.project.home.file(`${agent}/worker.py`), code);
    await fleet.start(agent, "worker.py").says(/Serving/);
  }
  await Promise.all([serve("writer", await guideFile(PAGE, "writer/writer.py")), serve("planner", BARGAINER)]);
  const { user, planner } = fleet.agents;
  const client = new Client({ url: server.url, key: user.key });

  const rows = guide.match(/^\| \d.*/gm);
  assert.equal(rows.length, 4);
  for (const row of rows) {
    const [, offer, limit, offers, price] = row.replaceAll("`", "").split(/ ?\| ?/);
    const task = await client.submit("bargain", { offer, limit, capability: "write" });
    assert.equal(await task.result(), price);
    const [latest] = await server.ok("GET", "/api/v1/negotiations", { key: planner.key });
    assert.equal(latest.offers.map(({ amount }) => amount).join(", "), offers);
  }
});
