// Work that arrives together shares its round trips to PostgreSQL. `scripts/bench remote` has the figures under load.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, before, describe, test } from "node:test";
import { RULES, startNodes } from "../bench/remote/cluster.mjs";
import { RemoteSystem } from "../bench/remote/remote-system.mjs";
import { together } from "../bench/main-job/scenarios.mjs";
import { Files } from "../harness/files.mjs";
import { lockRows } from "../harness/locks.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Rules } from "../harness/rules.mjs";
import { until } from "../harness/server.mjs";
import { DAY_MS } from "../harness/time.mjs";

const COUNT = 100;
const SETTINGS = [
  "drills.enabled=true",
  `tasks.retention_ms=${2 * DAY_MS}`,
  `conversations.retention_ms=${2 * DAY_MS}`,
  `limits.message_retention_ms=${DAY_MS}`,
  `limits.message_ids_kept_ms=${DAY_MS}`,
];

describe("a node in cluster mode, on a remote database", () => {
  const system = new RemoteSystem();
  let fleet, worker, claims;
  before(async () => {
    const [node] = await startNodes(system, 1, SETTINGS);
    fleet = await Fleet.make(node, []);
    worker = await fleet.worker({ slots: COUNT });
  });
  after(() => {
    worker.close();
    return system.close();
  });

  /** The periodic jobs add some 25 round trips a second, which do not count. */
  async function assertTrips(t, most, act) {
    await system.proxy.setDelay(10);
    const began = performance.now();
    await act();
    const { trips } = await system.proxy.takeCounts();
    await system.proxy.setDelay(0);
    t.diagnostic(`${trips} round trips`);
    assert.ok(trips > 0 && trips <= most + (30 * (performance.now() - began)) / 1_000, `${trips} round trips`);
  }

  const count = async (rows) => Number(await system.postgres.query(`SELECT count(*) FROM ${rows}`));

  test("submits and claims tasks under rules with at most two round trips each", async (t) => {
    for (const [name, rule] of RULES["both rules"].entries()) await new Rules(fleet).set(name, rule);
    await assertTrips(t, 2 * COUNT, async () => {
      await together(COUNT, (n) => fleet.give({ key: randomUUID(), tags: { org: `${n}` } }));
      await until("all are claimed", () => worker.all("task.assigned").length === COUNT);
      claims = worker.all("task.assigned");
    });
  });

  test("counts usage with at most two round trips for a report", async (t) => {
    const report = (n) =>
      fleet.ok(worker.agent, `POST /${claims[n].task.id}/usage`, { id: "1", amounts: { tokens: 1 } });
    await assertTrips(t, 2 * COUNT, () => together(COUNT, report));
  });

  test("deletes streams, tasks, conversations, messages and files with at most one round trip each", async (t) => {
    const { node, client } = fleet;
    const complete = async (claim) => {
      await worker.say("stream_chunk", claim, { content: "hello" });
      await worker.say("complete", claim);
    };
    await Promise.all(claims.map(complete));
    worker.on("/task.assigned", complete);
    const post = (path, body) => node.ok("POST", `/api/v1${path}`, { key: client.key, body });
    await together(COUNT / 2, (n) =>
      post(`/conversations/c${n}/turns`, { capability: fleet.capability, message: "Hi" }),
    );
    await together(COUNT / 2, () => post("/messages", { to_agent_id: worker.agent.id, type: "note", payload: {} }));
    for (let n = 0; n < COUNT / 2; n += 1) await new Files(node, client).upload(Buffer.from("text"));
    await until("all have ended", async () => (await count("work")) === 0);
    // Each plain task and each turn is both a stream and a task.
    await assertTrips(t, 4.5 * COUNT, () => node.advanceClock(3 * DAY_MS, { purge: true }));
    for (const rows of ["tasks", "chunks", "conversations", "messages", "files"]) {
      await until(`no ${rows} are left`, async () => (await count(rows)) === 0);
    }
  });

  test("deletes all other conversations and streams while the oldest is locked", async (t) => {
    const { node, client, capability } = fleet;
    await fleet
      .worker({ does: (claim, line) => line.say("complete", claim) })
      .then((line) => t.after(() => line.close()));
    for (const name of ["locked", "free"]) {
      await node.ok("POST", `/api/v1/conversations/${name}/turns`, {
        key: client.key,
        body: { capability, message: "Hi" },
      });
    }
    await fleet.give();
    await until("all have ended", async () => (await count("work")) === 0);
    const release = await lockRows(system.postgres, "streams ORDER BY task LIMIT 1");
    t.after(release);
    const purgeUntil = async (ms, rows, left) => {
      await node.advanceClock(ms, { purge: true });
      await until(`${left} of ${rows} are left`, async () => (await count(rows)) === left);
    };
    await purgeUntil(1.5 * DAY_MS, "tasks WHERE has_chunks", 1);
    await purgeUntil(DAY_MS, "conversations", 1);
    release();
    // This waits until the lock is gone.
    await system.postgres.query("SELECT FROM streams FOR UPDATE");
    await purgeUntil(1, "conversations", 0);
  });
});
