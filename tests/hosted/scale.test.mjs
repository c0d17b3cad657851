// Many instances and many connections. `scripts/chaos no-host` leaves them without a host for minutes.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { promised } from "../harness/exact-times.mjs";
import { inBatches, range, rawClient, residentKiB } from "../harness/hosted-load.mjs";
import { World } from "../harness/hosted-world.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const FILE = "failing.mjs";
const CONNECTIONS = sized(600, 10_000);
const INSTANCES = sized(300, 1_000);
const ABOUT = JSON.stringify({ type: "rpc", id: "1", method: "about", args: [] });
const started = ({ logs }) => [...logs.matchAll(/^started (.+)$/gm)].map(([, name]) => name).sort();

describe("hosted agents in numbers", () => {
  test(`${CONNECTIONS} idle connections outlast a time without any host`, async (t) => {
    const world = await World.ofTest(t);
    const hosting = await world.host(FILE);
    const before = residentKiB(world.server.process.pid);
    const open = (n) => rawClient(`${world.server.ws}/agents/room/${n % INSTANCES}?_pk=${n}`);
    const clients = await inBatches(CONNECTIONS, open);
    await until("all are greeted", () => clients.every(({ isGreeted }) => isGreeted), 120_000);
    await hosting.stop();
    await sleep(Number(process.env.TEST_AGENTS_MS ?? 3_000));
    const opening = Date.now();
    const late = await inBatches(100, (n) => open(CONNECTIONS + n));
    assert.ok(Date.now() - opening < promised(4_000));
    const grown = residentKiB(world.server.process.pid) - before;
    t.diagnostic(`the node grew by ${grown} KiB`);
    assert.ok(grown < sized(35, 100) * 1024);
    const next = await world.host(FILE);
    const chosen = range(100).map((n) => (n * 7_919) % CONNECTIONS);
    for (const n of chosen) clients[n].send(ABOUT);
    await until(
      "all are answered",
      () => chosen.every((n) => clients[n].heard.length > 0) && late.every(({ isGreeted }) => isGreeted),
      promised(2_000),
    );
    assert.deepEqual(
      chosen.map((n) => Number(JSON.parse(clients[n].heard[0]).result.seat)),
      chosen,
    );
    const woken = [...new Set([...chosen, ...range(100)].map((n) => String(n % INSTANCES)))].sort();
    await until("the host has told of all", () => started(next).length >= woken.length);
    assert.deepEqual(started(next), woken);
    assert.deepEqual(
      [...clients, ...late].flatMap(({ code }) => code ?? []),
      [],
    );
  });

  test("instances are spread over the hosts, and none moves to a new one", async (t) => {
    const world = await World.ofTest(t);
    const hosts = await Promise.all(range(4).map(() => world.host(FILE)));
    const clients = await inBatches(INSTANCES, (n) => rawClient(`${world.server.ws}/agents/room/${n}`));
    const places = async () => {
      for (const one of clients) one.send(ABOUT);
      await until("all are answered", () => clients.every(({ heard }) => heard.length > 0));
      return clients.map(({ heard }) => JSON.parse(heard.pop()).result);
    };
    const first = await places();
    const counts = hosts.map(({ process }) => first.filter(({ pid }) => pid === process.pid).length);
    assert.ok(
      counts.every((count) => count >= 0.2 * INSTANCES && count <= 0.3 * INSTANCES),
      String(counts),
    );
    await world.host(FILE);
    await sleep(1_000);
    assert.deepEqual(await places(), first);
  });
});
