// Locks that somebody holds for long, as in psql or on a frozen node, and the counters of rules on several nodes.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { inBatches } from "../harness/hosted-load.mjs";
import { lockRows } from "../harness/locks.mjs";
import { credit } from "../harness/money.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Rules } from "../harness/rules.mjs";
import { until } from "../harness/server.mjs";
import { metric } from "../harness/streams.mjs";
import { HOUR_MS } from "../harness/time.mjs";

/** A call that waits for a lock must not time out on a slow machine. */
const PATIENT = ["limits.store_call_timeout_ms=60000"];

describe("rules and locks on a cluster", () => {
  const world = onCluster({ count: 2, balancer: false, set: PATIENT });
  const query = (sql) => world.cluster.postgres.query(sql);
  const use = (fleet, { agent }, { task }, at) =>
    fleet.ok(agent, `POST /${task.id}/usage`, { id: randomUUID(), amounts: { tokens: "1" } }, { at });

  async function fleetWithRules({ running = 100, slots = 1 } = {}) {
    const fleet = await Fleet.make(world.one, world.open);
    const rules = new Rules(fleet);
    await rules.set("running", { per: "org", running });
    await rules.set("budget", { per: "org", use: { tokens: 1_000 }, every_ms: HOUR_MS, then: "fail" });
    return { fleet, rules, worker: await fleet.worker({ slots }) };
  }

  const claimed = ({ fleet, worker }, org) => fleet.give({ tags: { org } }).then(() => worker.next());

  async function finish({ fleet, worker }, claim) {
    await use(fleet, worker, claim);
    await worker.say("stream_chunk", claim, { content: "hello" });
    assert.equal((await worker.say("complete", claim)).reason, undefined);
  }

  async function lock(rows) {
    const release = await lockRows(world.cluster.postgres, rows);
    world.open.push(release);
    return release;
  }

  const ROWS = {
    task: ({ task }) => `tasks WHERE id = '${task.id}'`,
    "queue entry": ({ task }) => `work WHERE id = '${task.id}'`,
    stream: ({ task }) => `streams WHERE task = '${task.id}'`,
    allowance: ({ task }) => `allowances WHERE id IN (SELECT allowance FROM rule_claims WHERE task = '${task.id}')`,
  };

  for (const [name, rowsOf] of Object.entries(ROWS)) {
    test(`a locked ${name} delays only its own task`, async () => {
      const [own, other] = [await fleetWithRules(), await fleetWithRules()];
      const claim = await claimed(own, "locked");
      const neighbour = { ...own, worker: await own.fleet.worker() };
      const neighbourClaim = await claimed(neighbour, "free");
      await own.worker.say("stream_chunk", claim, { content: "hello" });
      const release = await lock(rowsOf(claim));
      let isAnswered = false;
      const completing = own.worker.say("complete", claim).finally(() => (isAnswered = true));
      for (let round = 0; round < 3; round += 1) await finish(other, await claimed(other, "free"));
      await finish(neighbour, neighbourClaim);
      assert.equal(isAnswered, false);
      await until("a lock timeout is counted", () => metric(world.one, "muster_store_lock_timeouts_total"));
      release();
      assert.equal((await completing).reason, undefined);
      await own.fleet.reaches(claim.task, "completed");
      assert.equal((await own.rules.use("running", "locked")).running, 0);
    });
  }

  const post = ({ fleet }, path, body) => fleet.node.ok("POST", `/api/v1${path}`, { key: fleet.client.key, body });
  const addTurn = (own, name) =>
    post(own, `/conversations/${name}/turns`, { capability: own.fleet.capability, message: "Hi" });

  /** Each returns the rows to lock, and a call that needs them although it names none of them. */
  const INDIRECT = {
    async "next turn"(own) {
      await addTurn(own, "chat");
      const [claim, next] = [await own.worker.next(), await addTurn(own, "chat")];
      return [ROWS.task({ task: next }), () => own.worker.say("complete", claim)];
    },
    async grandchild(own) {
      const { fleet, worker } = own;
      const childOf = ({ task }) =>
        fleet
          .ok(worker.agent, "POST", { capability: fleet.capability, parent_task_id: task.id })
          .then(() => worker.next());
      const root = await claimed(own, "a");
      const grandchild = await childOf(await childOf(root));
      // The request may be answered first, because a cancellation reaches each generation in a transaction of its own.
      const cancelTree = () =>
        post(own, `/tasks/${root.task.id}/cancel`, {}).then(() => fleet.reaches(grandchild.task, "cancelled", 60_000));
      return [ROWS.task(grandchild), cancelTree];
    },
    async "count of a worker's outcomes"(own) {
      const claim = await claimed(own, "a");
      return [`pending_outcomes WHERE agent = '${own.worker.agent.id}'`, () => own.worker.say("complete", claim)];
    },
    async balance(own) {
      const { fleet, worker } = own;
      await credit(fleet.node, fleet.client, "10");
      const task = await fleet.give({ price: "2" });
      await worker.next();
      return [`ledger_accounts WHERE account = '${fleet.client.id}'`, () => post(own, `/tasks/${task.id}/cancel`, {})];
    },
  };

  for (const [name, prepare] of Object.entries(INDIRECT)) {
    test(`a locked ${name} delays only the call that needs it`, async () => {
      const [own, other] = [await fleetWithRules({ slots: 3 }), await fleetWithRules()];
      const [rows, call] = await prepare(own);
      const release = await lock(rows);
      let isAnswered = false;
      const calling = call().finally(() => (isAnswered = true));
      for (let round = 0; round < 2; round += 1) await finish(other, await claimed(other, "free"));
      assert.equal(isAnswered, false);
      release();
      assert.equal((await calling).reason, undefined);
    });
  }

  test("more locked timers than a batch holds keep no other from firing", async () => {
    const [own, other] = [await Fleet.make(world.one, world.open), await fleetWithRules()];
    await inBatches(510, () => own.give({ delay_ms: HOUR_MS }));
    const release = await lock(`tasks WHERE client = '${own.client.id}'`);
    await query(`UPDATE work SET due_at = 1 WHERE owner = '${own.owner.id}'`);
    const task = await other.fleet.give({ delay_ms: 100 });
    assert.equal((await other.worker.next()).task.id, task.id);
    await query(`UPDATE work SET due_at = available_at WHERE owner = '${own.owner.id}'`);
    release();
  });

  test("a limit is exact and no report is lost when the reports arrive at two nodes", async () => {
    const limited = await fleetWithRules({ running: 2, slots: 10 });
    const { fleet, rules, worker } = limited;
    const claims = [await claimed(limited, "a"), await claimed(limited, "a")];
    await inBatches(4, () => fleet.give({ tags: { org: "a" } }));
    for (const round of [0, 1, 2]) {
      await inBatches(10, (n) => use(fleet, worker, claims[0], world.nodes[n % 2]));
      await worker.say("complete", claims.shift());
      claims.push(await worker.next());
      assert.deepEqual((await rules.use("budget", "a")).used, { tokens: `${10 * (round + 1)}` });
      assert.deepEqual(await rules.use("running", "a"), { running: 2, held: 3 - round, used: null });
    }
  });

  test("a report rewrites no row under the same key, which a long backup would make slow to find", async () => {
    const limited = await fleetWithRules();
    const claim = await claimed(limited, "a");
    const report = () => use(limited.fleet, limited.worker, claim);
    const rows = () =>
      query(`SELECT a.xmin, version FROM allowances a JOIN allowance_versions USING (id)
        WHERE a.owner = '${limited.fleet.owner.id}' AND claims = 0`);
    await report();
    const [[written, version]] = await rows();
    await report();
    assert.deepEqual(await rows(), [[written, `${Number(version) + 1}`]]);
  });
});
