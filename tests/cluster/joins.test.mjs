// Many agents join a cluster that is large enough for its nodes to subscribe by wildcard.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sleep } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const NODES = 6;
const AGENTS = sized(20, 60);

describe("joins at one of six nodes", () => {
  const world = onCluster({ count: NODES, balancer: false });

  test("each agent gets what another node publishes right after its join, and later, once", async () => {
    const fleet = await Fleet.make(world.one, world.open);
    const agents = await Promise.all(Array.from({ length: AGENTS }, () => fleet.agent()));
    const notify = async (line, at) => {
      const body = { to_agent_id: line.agent.id, type: "note", payload: {} };
      await world.nodes[1 + (at % (NODES - 1))].ok("POST", "/api/v1/messages", { key: fleet.client.key, body });
      await line.next("new_message");
    };
    const lines = [];
    for (const [at, agent] of agents.entries()) {
      lines.push(await fleet.line(agent));
      await notify(lines[at], at);
    }
    // By then the node has withdrawn its wildcard.
    await sleep(3_000);
    await Promise.all(lines.map(notify));
    assert.deepEqual(
      lines.flatMap((line) => line.all("new_message")),
      [],
    );
  });
});
