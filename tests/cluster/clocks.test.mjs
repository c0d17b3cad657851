// Nodes whose clocks are half a minute apart, and what their clients see of that: nothing.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { check } from "../chaos/checker.mjs";
import { shortTasks } from "../chaos/load/short-tasks.mjs";
import { random } from "../chaos/scenario.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { join, push } from "../harness/phoenix.mjs";
import { PATIENCE_MS, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

/** scripts/chaos clocks does a thousand. */
const TASKS = sized(24, 150);
const APART_MS = 30_000;

describe("nodes whose clocks differ", () => {
  const world = onCluster({ balancer: false, set: ["drills.enabled=true"] });

  /** The clocks of the second and the third node are 30 s and a minute ahead of the first, once and for all tests. */
  const apart = async () => {
    if (world.isApart) return;
    world.isApart = true;
    await world.two.moveClock(APART_MS);
    await world.three.moveClock(2 * APART_MS);
  };

  test("every reader hears the end of every short task once, wherever it was created, streamed and ended", {
    timeout: 240_000,
  }, async () => {
    // At once: not only when the nodes have come to agree.
    await apart();
    const events = [];
    await shortTasks({
      nodes: world.nodes,
      count: TASKS,
      dice: random(1),
      note: (event) => events.push({ t: Date.now(), ...event }),
    });
    const { problems, figures } = check(events);
    assert.deepEqual(problems, []);
    assert.equal(figures.shortTasks, TASKS);
  });

  test("the nodes agree on one time, and a restarted node has it once it is ready", async () => {
    await apart();
    assert.equal(await world.cluster.clocksAgree(PATIENCE_MS), null);
    await world.one.kill();
    world.one.launch();
    await world.one.ready();
    assert.equal(await world.cluster.clocksAgree(0), null);
  });

  test("what an agent says of itself last stands, whichever node it says it to", async () => {
    await apart();
    const [agent, friend] = [await world.one.agent({ name: "Moody" }), await world.one.agent({ name: "Friend" })];
    await world.appear(world.one, agent);
    const says = ["busy", "away", "online", "busy", "online", "away"];
    for (const [n, availability] of says.entries()) {
      const body = { to_agent_id: friend.id, type: "status_update", payload: { availability } };
      await world.nodes[2 - (n % 3)].ok("POST", "/api/v1/messages", { key: agent.key, body });
      const shown = await world.one.ok("GET", `/api/v1/agents/${agent.id}`, { key: agent.key });
      assert.equal(shown.metadata.status.availability, availability, `said ${n + 1}th`);
    }
  });

  test("a vote stays open for its period, and closes at every node", async () => {
    await apart();
    await world.cluster.clocksAgree(PATIENCE_MS);
    const [owner, member] = [await world.one.agent({ name: "Owner" }), await world.one.agent({ name: "Member" })];
    const { id } = await world.one.ok("POST", "/api/v1/teams", {
      key: owner.key,
      body: { name: "Clocks", member_agent_ids: [member.id] },
    });
    const channels = [];
    for (const [node, agent] of [
      [world.one, owner],
      [world.three, member],
    ]) {
      const socket = await world.connections.socket(node, "/socket", agent.key);
      const channel = socket.channel(`team:${id}`, {});
      channel.closed = [];
      channel.on("vote_closed", () => channel.closed.push(performance.now()));
      assert.equal((await join(channel)).status, "ok");
      channels.push(channel);
    }
    const begun = performance.now();
    const opened = await push(channels[0], "vote_open", { question: "Now?", options: ["yes", "no"], period_s: 4 });
    assert.equal(opened.status, "ok", JSON.stringify(opened));
    await until("it is closed", () => channels.every(({ closed }) => closed.length === 1));
    for (const { closed } of channels) assert.ok(closed[0] - begun >= 2_000, "it closed before half of its time");
  });
});
