// A cluster on which a hosted agent's clients, owner and host can each have a node of their own.

import assert from "node:assert/strict";
import { before } from "node:test";
import { ownerOfAgent } from "../../chaos/load/owner.mjs";
import { onCluster } from "../../harness/cluster.mjs";
import { promised } from "../../harness/exact-times.mjs";
import { client, Hosting } from "../../harness/hosting.mjs";
import { until } from "../../harness/server.mjs";

export const NAMES = ["n1", "n2", "n3"];

/** The world of `onCluster`, with its nodes as `edge`, `owner` and `third`, and the `agent` that hosts. */
export function onThreeNodes(options) {
  const world = onCluster({ balancer: false, ...options });
  let rooms = 0;
  before(async () => {
    [world.edge, world.owner, world.third] = world.nodes;
    world.agent = await world.edge.agent({ owner: await world.edge.user() });
  });
  world.host = async (node) => {
    const hosting = await Hosting.start(node, world.agent, { file: "failing.mjs" });
    world.open.push(() => hosting.kill());
    return hosting;
  };
  /** The name of a new instance that `owner` owns. */
  world.room = () => {
    while (ownerOfAgent("room", ++rooms, NAMES) !== world.owner.name);
    return String(rooms);
  };
  world.connect = async (node, name) => {
    const connected = client(node, "room", name, { host: `${node.address}:${node.port}` });
    world.open.unshift(() => connected.close());
    await until("it is greeted", () => connected.identified);
    return connected;
  };
  return world;
}

/** Waits until a client's calls are answered again, and gives what the instance says about itself. */
export async function served(connected) {
  const began = Date.now();
  const about = await until("service again", () => connected.call("about").catch(() => null), promised(10_000));
  assert.ok(Date.now() - began < promised(10_000));
  return about;
}
