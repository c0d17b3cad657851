// How every library finds, addresses and watches other agents. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { Proxy } from "../../harness/proxy.mjs";
import { until } from "../../harness/server.mjs";
import { doing, parked, PLAN, resultOf, trying } from "./market.mjs";

const PAGE_ITEMS = 100;

export const DISCOVERY_CASES = {
  async "handlers and clients discover with every filter and across pages, and a replay finds the same"(market) {
    const capability = "survey";
    const ids = {};
    for (const [name, price] of Object.entries({ a: "5", b: "4", c: "3", d: "2.5", e: "1" })) {
      const member = await market.member({ name, price, capabilities: ["other", capability] });
      ids[name] = member.id;
      if (name === "c") await market.connections.agent(market.server, member);
    }
    const seeker = await market.serving(PLAN);
    await seeker.sees(`/agents/discover?capability=${capability}`, ([first]) => first.online);
    // Agents that are online come first, and a new agent's reputation is 2.5.
    const searches = [
      [{}, "cedba"],
      [{ sort_by: "name" }, "cabde"],
      [{ sort_by: "price", limit: 4 }, "cedb"],
      [{ online: true }, "c"],
      [{ status: "offline" }, "edba"],
      [{ min_price: "2.5", max_price: "4", min_reputation: 2.5 }, "cdb"],
      [{ min_reputation: 2.6 }, ""],
    ];
    const requests = searches.map(([filters]) => ["discover", capability, filters]);
    const expected = searches.map(([, names]) => [...names].map((name) => ({ id: ids[name], capability })));
    const inCrowd = () => market.server.agent({ owner: seeker.owner, capabilities: ["crowd"] });
    const crowd = await Promise.all(Array.from({ length: PAGE_ITEMS + 1 }, inCrowd));
    const [paged, ...filtered] = await seeker.commands(["discover", "crowd", {}], ...requests);
    assert.deepEqual(filtered, expected);
    assert.deepEqual(paged.map(({ id }) => id).sort(), crowd.map(({ id }) => id).sort());

    const task = await seeker.submit(["list", ...requests, ["receive", "go"]]);
    await parked(task);
    await market.member({ price: "3", capabilities: [capability] });
    await task.notify("go", "replayed");
    assert.deepEqual(await resultOf(task), [...expected, "replayed"]);
  },

  async "a target is a discovered agent, an id or a DID, and a client reads its balance and analytics"(market) {
    const handlers = ["sing", "dance"].map((task) => ({ task, script: [["value", task]] }));
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving(...handlers)]);
    const targets = [
      [["discover", "dance", {}], {}, { price: "0.25" }],
      [seller.id, {}, { capability: "sing" }],
      [seller.id, {}, { capability: "dance" }],
      [seller.did, {}, { capability: "sing" }],
    ];
    const expected = ["dance", "sing", "dance", "sing"];
    const [called, unknown] = await buyer.run(
      ["all", ...targets.map((target) => [["call", ...target]])],
      trying(["call", "did:test:nobody", doing()]),
    );
    assert.deepEqual(called, expected);
    assert.ok(unknown.error);

    await buyer.sees(`/analytics/agents/${buyer.id}/metrics`, ({ tasks_completed }) => tasks_completed === 1);
    const results = await buyer.commands(...targets.map((target) => ["run", ...target]), ["balance"], ["analytics"]);
    const [balance, analytics] = results.splice(-2);
    assert.deepEqual(results, expected);
    assert.deepEqual([balance.available, balance.escrow, analytics.tasks_completed], ["19.5", "0", 1]);
  },

  async "a watch reports each agent that comes or goes once, also while its connection is broken"(market) {
    const { server, connections, t } = market;
    const arrive = async (capability = "patrol") => {
      const member = await market.member({ capabilities: [capability] });
      return Object.assign(member, { channel: await connections.agent(server, member) });
    };
    const proxy = await Proxy.before(server);
    t.after(() => proxy.end());
    const [watcher, staying] = [await market.member(), await arrive()];
    const program = watcher.start([["watch", "patrol"]], { MUSTER_URL: proxy.url });
    let read = 0;
    async function reports(...changes) {
      await until("the watch reports", () => program.lines.length >= read + changes.length);
      const lines = program.lines.slice(read).map(({ watched, id }) => `${watched} ${id}`);
      assert.deepEqual(lines.sort(), changes, program.out);
      read += changes.length;
    }
    await reports(`online ${staying.id}`);
    await arrive("unwatched");
    const second = await connections.agent(server, staying);
    const leaving = await arrive();
    await reports(`online ${leaving.id}`);
    second.socket.disconnect();

    proxy.passes = () => false;
    proxy.cut();
    leaving.channel.socket.disconnect();
    const late = await arrive();
    await watcher.sees("/agents/discover?capability=patrol&status=offline", ([first]) => first?.id === leaving.id);
    proxy.passes = () => true;
    proxy.cut();
    await reports(`offline ${leaving.id}`, `online ${late.id}`);
    staying.channel.socket.disconnect();
    await reports(`offline ${staying.id}`);
  },

  async "a call with a key is rejected with the remedy, before it has a child"(market) {
    const caller = await market.serving(PLAN);
    const task = await caller.submit(["call", "plan", doing(), { key: "order-1" }]);
    await assert.rejects(resultOf(task), /does not accept `key`.*inside a step/);
    assert.deepEqual([(await task.get()).attempt, await caller.get(`/tasks?parent_task_id=${task.id}`)], [1, []]);
  },
};
