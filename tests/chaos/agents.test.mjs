// Hosts and nodes are killed at random under clients that share state, call and stream. `scripts/chaos agents` runs it for minutes.

import assert from "node:assert/strict";
import path from "node:path";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Hosting } from "../harness/hosting.mjs";
import { freePort, sleep, until } from "../harness/server.mjs";
import { Visitor } from "./load/visitor.mjs";
import { random } from "./scenario.mjs";

const IS_WHOLE = process.env.TEST_AGENTS_MS !== undefined;
const DURATION_MS = Number(process.env.TEST_AGENTS_MS ?? 12_000);
const SEED = Number(process.env.TEST_AGENTS_SEED ?? 1);
const CLIENTS = IS_WHOLE ? 200 : 20;
const HOSTS = IS_WHOLE ? 3 : 2;
const ROOMS = CLIENTS / 10;

const PROJECT = path.join(import.meta.dirname, "../projects/room");

for (const isProject of [false, true])
  describe(`hosted agents in chaos: ${isProject ? "a project on Cloudflare's package" : "this library's class"}`, () => {
    const world = onCluster();

    test("no accepted state is lost, copies end equal, and clients notice only what they must", async (t) => {
      t.diagnostic(`seed ${SEED}`);
      const dice = random(SEED);
      const agent = await world.one.agent({ owner: await world.one.user() });
      const ports = await Promise.all(range(HOSTS).map(freePort));
      const startHost = (at) =>
        isProject
          ? Hosting.startProject(world.front, agent, PROJECT, { port: ports[at] })
          : Hosting.start(world.front, agent, { file: "failing.mjs" });
      // Half of a project's clients come by the hosts' own ports.
      const entry = (n) =>
        isProject && n >= CLIENTS / 2 ? { name: `host ${n % HOSTS}`, port: ports[n % HOSTS] } : world.nodes[n % 3];
      const hosts = await Promise.all(range(HOSTS).map(startHost));
      // Each stays with one node, so that it is known whose socket a kill may end.
      const visitors = range(CLIENTS).map(
        (n) => new Visitor(entry(n), n % ROOMS, Math.floor(n / ROOMS), random(SEED + 1 + n), isProject),
      );
      world.open.push(() =>
        Promise.all([...visitors.map((one) => one.leave()), ...hosts.map((hosting) => hosting.kill())]),
      );
      await until("all are greeted", () => visitors.every(({ client }) => client.identified));
      const end = Date.now() + DURATION_MS;
      const working = Promise.all(visitors.map((one) => one.work(end)));
      const kills = { host: 0, node: 0 };
      const killHosts = async () => {
        for (; Date.now() < end; kills.host += 1) {
          await sleep(dice.between(2_000, 8_000));
          const at = dice.below(hosts.length);
          await hosts[at].kill();
          hosts[at] = await startHost(at);
        }
      };
      const killNodes = async (own) => {
        for (; Date.now() < end - 5_000; kills.node += 1) {
          await sleep(own.between(4_000, 12_000));
          const node = own.pick(world.nodes);
          for (const one of visitors) if (one.node === node) one.expectLoss();
          await node.kill();
          await sleep(own.between(0, 5_000));
          await world.cluster.restart(node.name);
          await world.cluster.seen();
        }
      };
      await Promise.all([killHosts(), killNodes(random(SEED - 1)), working]);
      assert.deepEqual(
        visitors.flatMap(({ problems }) => problems),
        [],
      );

      // New processes know only what is stored.
      await Promise.all(hosts.map((hosting) => hosting.stop()));
      hosts.push(...(await Promise.all(range(isProject ? HOSTS : 1).map(startHost))));
      for (const room of range(ROOMS)) {
        const own = visitors.filter((one) => one.room === room);
        let stored;
        // Cloudflare's class does not reconcile two writes that cross, so one more settles them.
        if (isProject && own[0].sharesByWriting)
          await until("a last change", () => own[0].client.call("add").catch(() => false));
        await becomes(
          async () => {
            const about = await own[0].client.call("about").catch(() => ({}));
            stored = about.count;
            return {
              room,
              connections: about.connections,
              differing: own.filter(({ client }) => client.state.count !== stored).length,
            };
          },
          { room, connections: own.length, differing: 0 },
        );
        if (own[0].sharesByWriting) continue;
        const [counts, unknown] = [
          own.flatMap((one) => one.counts),
          own.reduce((sum, one) => sum + one.unknownAdds, 0),
        ];
        assert.ok(counts.length > 0 && new Set(counts).size === counts.length, `room ${room} gave a count twice`);
        assert.ok(
          stored >= counts.length && stored <= counts.length + unknown,
          `room ${room}: ${stored} stored, ${counts.length} confirmed, ${unknown} unknown`,
        );
      }
      assert.deepEqual(
        visitors.flatMap(({ problems }) => problems),
        [],
      );
      const seen = {};
      for (const [what, count] of visitors.flatMap((one) => Object.entries(one.seen)))
        seen[what] = (seen[what] ?? 0) + count;
      t.diagnostic(
        JSON.stringify({
          kills,
          ...seen,
          longestWaitMs: Math.max(...visitors.map(({ longestWaitMs }) => longestWaitMs)),
        }),
      );
    });
  });
