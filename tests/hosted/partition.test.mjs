// Hosted agents while the network between two nodes is cut.

import assert from "node:assert/strict";
import { test } from "node:test";
import { whyNoNamespaces } from "../chaos/network.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { describeUnless } from "../harness/skips.mjs";
import { onThreeNodes, served } from "./lib/three-nodes.mjs";

describeUnless(await whyNoNamespaces(), "hosted agents on a divided cluster", () => {
  const world = onThreeNodes({ network: "auto" });

  test("the owner and the host's node are cut from each other, and no write is lost", async () => {
    const { host, room, connect, owner, third } = world;
    await host(third);
    const name = room();
    const clients = await Promise.all(world.nodes.map((node) => connect(node, name)));
    const counts = [];
    const count = async (ms) => {
      for (const end = Date.now() + ms; Date.now() < end; await sleep(100)) {
        const answers = await Promise.allSettled(clients.map((one) => one.call("add")));
        counts.push(...answers.flatMap(({ value }) => value ?? []));
      }
    };
    await count(300);
    world.open.push(() => world.cluster.network.clear());
    await world.cluster.network.cut(owner.name, third.name);
    await world.cluster.network.cut(third.name, owner.name);
    await Promise.all([count(sized(12_000, 20_000)), ...clients.map(served)]);
    await world.cluster.network.clear();
    await Promise.all([count(3_000), world.cluster.seen()]);
    const last = await until("a last write", () => clients[0].call("add").catch(() => null));
    assert.ok(new Set(counts).size === counts.length && Math.max(...counts) < last, String(counts));
    await becomes(() => clients.map(({ state }) => state.count), [last, last, last]);
    assert.deepEqual(
      clients.map(({ closes }) => closes),
      [[], [], []],
    );
  });
});
