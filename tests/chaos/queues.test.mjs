// Workers and nodes are killed and paused at random under paid tasks. `scripts/chaos queues` runs it for minutes.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { onCluster } from "../harness/cluster.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { assertSound, credit, money } from "../harness/money.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sleep } from "../harness/server.mjs";
import { Pool } from "./pool.mjs";

const IS_WHOLE = process.env.TEST_QUEUES_MS !== undefined;
const DURATION_MS = Number(process.env.TEST_QUEUES_MS ?? 12_000);
const SEED = Number(process.env.TEST_QUEUES_SEED ?? 1);
/** The short run's tasks are few and therefore longer, so that a worker that is killed has some. */
const [PER_SECOND, WORK_MS_MAX] = IS_WHOLE ? [50, 800] : [7, 1_700];
const DEADLINE_MS = 240_000;
const FUNDS = 1_000_000;

describe("queues in chaos", () => {
  const world = onCluster({ balancer: false });

  test("each task has one result and one payment, and is done again only when its worker was lost", async (t) => {
    t.diagnostic(`seed ${SEED}`);
    const [fleet, { postgres }] = [await Fleet.make(world.one, world.open), world.cluster];
    await credit(world.one, fleet.client, String(FUNDS));
    const agents = await inBatches(3, () => fleet.agent());
    const [begun, completed] = [new Map(), []];
    const pool = new Pool(world, "queue-worker.mjs", agents, IS_WHOLE, (said, worker) => {
      if (said.begun) begun.set(said.begun, [...(begun.get(said.begun) ?? []), { ...said, worker, node: worker.node }]);
      if (said.completed) completed.push(said);
    });
    const { workers, faults } = pool;

    const [began, giving] = [Date.now(), []];
    const give = async (n) => {
      const body = {
        capability: fleet.capability,
        price: "1",
        tries_max: 20,
        deadline_ms: DEADLINE_MS,
        input: { ms: (n * 137) % WORK_MS_MAX, streams: n % 4 === 0 },
      };
      if (n % 5 === 0) body.provider_agent_id = agents[n % 3].id;
      for (let turn = n; ; turn += 1) {
        const answer = await fleet
          .ask(fleet.client, "POST", body, { at: pool.balance(turn), headers: { "idempotency-key": `${n}` } })
          .catch(() => ({}));
        if (answer.status === 201) return answer.data.id;
        // Its node was killed with it, and its key is free after a minute; the short run does not wait for that.
        if (answer.status === 409 && !IS_WHOLE) return undefined;
        await sleep(500);
      }
    };
    const load = async () => {
      for (const n of range((DURATION_MS / 1_000) * PER_SECOND)) {
        await sleep(began + (n * 1_000) / PER_SECOND - Date.now());
        giving.push(give(n));
      }
    };
    await Promise.all([load(), pool.breakUntil(began + DURATION_MS - 4_000, SEED)]);
    const given = (await Promise.all(giving)).filter(Boolean);
    await becomes(() => sleep(500).then(() => postgres.query("SELECT count(*) FROM work")), [["0"]], DEADLINE_MS);

    const rows = await postgres.query(`SELECT id, status, provider, output, ended_at - created_at,
      (SELECT count(*) FROM timeline WHERE task = id AND event IN ('task_completed', 'task_failed')) FROM tasks`);
    assert.deepEqual(
      rows.filter(([, status, , , ms, ends]) => status !== "completed" || Number(ms) > DEADLINE_MS || ends !== "1"),
      [],
    );
    const results = new Map(rows.map(([id, , provider, output]) => [id, { provider, ...JSON.parse(output) }]));
    assert.deepEqual(
      [given.filter((id) => !results.has(id)), rows.length <= giving.length],
      [[], true],
      "nothing is forgotten or made twice",
    );
    assert.deepEqual(
      completed.filter((said) => results.get(said.completed).attempt !== said.attempt),
      [],
      "an answered result is the result",
    );
    for (const [id, { provider, name }] of results) assert.equal(provider, workers[name].agent.id, id);
    for (const [id, attempts] of begun) {
      attempts.sort((one, other) => one.attempt - other.attempt);
      for (const [n, next] of attempts.slice(1).entries()) {
        const { worker, node, at, attempt } = attempts[n];
        // A paused worker whose socket stands is not lost. One that is paused may begin an attempt after the next has.
        const isLoss = ({ kind, of, from, to }) =>
          kind !== "worker paused" &&
          [worker, node].includes(of) &&
          from <= next.at &&
          to >= at - 1_000 - (of === node ? pool.pauseMs : 0);
        assert.ok(
          attempt < next.attempt && faults.some(isLoss),
          `${id} was taken from worker ${worker.name} at ${node}, which was not lost`,
        );
      }
    }
    const earned = agents.map(({ id }) => [rows.filter((row) => row[2] === id).length, 0]);
    const balances = await Promise.all(
      [fleet.client, ...agents].map(async (agent) => (await money(world.one, agent)).map(Number)),
    );
    assert.deepEqual(balances, [[FUNDS - rows.length, 0], ...earned]);
    await assertSound(world.one);
    const longestMs = rows.reduce((most, row) => Math.max(most, Number(row[4])), 0);
    t.diagnostic(
      JSON.stringify({
        tasks: rows.length,
        takenOver: [...results.values()].filter(({ attempt }) => attempt > 1).length,
        longestMs,
        ...pool.counts(),
      }),
    );
  });
});

describe("queues through outages", () => {
  // The short run has a shorter grace, and the shortest lease.
  const [GRACE_MS, LEASE_MS] = IS_WHOLE ? [10_000, 60_000] : [6_000, 6_000];
  const world = onCluster({ balancer: false, set: [`queue.grace_ms=${GRACE_MS}`] });
  const away = () => sleep(LEASE_MS + 3_000);
  const OUTAGES = {
    async "all nodes are stopped cleanly"() {
      assert.deepEqual(await Promise.all(world.nodes.map((node) => node.stop())), [true, true, true]);
      await away();
      await Promise.all(world.nodes.map(({ name }) => world.cluster.restart(name)));
    },
    async "PostgreSQL is away"() {
      await world.cluster.postgres.kill();
      await away();
      await world.cluster.launchService("postgres");
    },
  };

  for (const [outage, happen] of Object.entries(OUTAGES)) {
    test(`no living worker loses its task or a try when ${outage} for longer than grace and lease`, async () => {
      const fleet = await Fleet.make(world.one, world.open);
      const [onSockets, byRest] = [await fleet.agent(), await fleet.agent()];
      // Each runs until well after the outage, when a wrong expiry would have happened.
      const give = () =>
        fleet.give({ tries_max: 1, lease_ms: LEASE_MS, input: { ms: LEASE_MS + 3_000 + 2 * GRACE_MS } });
      const leased = await inBatches(IS_WHOLE ? 6 : 3, give);
      const claims = await fleet.ok(byRest, "POST /claim", { max: leased.length });
      let isOver = false;
      const renewing = claims.map(async ({ task, attempt }, n) => {
        const ask = (route) => fleet.ask(byRest, route, { attempt }, { at: world.nodes[n % 3] }).catch(() => ({}));
        for (; !isOver; await sleep(500)) await ask(`POST /${task.id}/renew`);
        return (await ask(`PUT /${task.id}/complete`)).status;
      });
      const nodes = world.nodes.map(({ ws, name }) => ({ ws, name }));
      for (const name of range(3)) {
        const env = { WORKER: JSON.stringify({ name, agent: onSockets, nodes }) };
        const worker = spawn(process.execPath, [fileURLToPath(new URL("load/queue-worker.mjs", import.meta.url))], {
          env,
          stdio: ["pipe", "ignore", "inherit"],
        });
        world.open.push(() => worker.kill("SIGKILL"));
      }
      const held = await inBatches(24, give);
      for (const task of held) await fleet.reaches(task, "in_progress");
      await happen();
      const endings = async (tasks) =>
        (await Promise.all(tasks.map((task) => fleet.show(task).catch(() => ({}))))).map(
          ({ status, attempt, tries }) => [status, attempt, tries],
        );
      const completed = (tasks) => tasks.map(() => ["completed", 1, 0]);
      const areCompleted = (tasks) =>
        becomes(() => sleep(500).then(() => endings(tasks)), completed(tasks), DEADLINE_MS / 2);
      // They end at about the same time, so only one is asked for until then.
      await areCompleted(held.slice(-1))
        .then(() => areCompleted(held))
        .finally(() => (isOver = true));
      assert.deepEqual(
        [await Promise.all(renewing), await endings(leased)],
        [leased.map(() => 200), completed(leased)],
      );
    });
  }
});
