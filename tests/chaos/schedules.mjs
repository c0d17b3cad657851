// `scripts/chaos schedules`: nodes with skewed clocks are killed and paused, and PostgreSQL fails over, while schedules fall due.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Schedules } from "../harness/schedules.mjs";
import { sleep } from "../harness/server.mjs";
import { Pool } from "./pool.mjs";
import { failover } from "./standby.mjs";

const DURATION_MS = Number(process.env.TEST_SCHEDULES_MS ?? 60_000);
const SEED = Number(process.env.TEST_SEED ?? 1);
const [REPEATING, SINGLE_PER_SECOND, EVERY_MS, APART_MS] = [20, 10, 2_000, 10_000];

/** PostgreSQL itself notes each time that a schedule says it has started. A schedule keeps only its last ten. */
const WATCH = `CREATE TABLE started (name text, due_at text, task uuid);
  CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE run json := convert_from(NEW.runs, 'UTF8')::json -> 0; BEGIN
    INSERT INTO started VALUES (NEW.name, run ->> 'due_at', (run ->> 'task_id')::uuid);
    RETURN NULL;
  END $$;
  CREATE TRIGGER watch AFTER UPDATE ON schedules FOR EACH ROW WHEN (NEW.runs <> OLD.runs) EXECUTE FUNCTION watch()`;
const TASKS = "SELECT queue::json #>> '{schedule,name}', queue::json #>> '{schedule,due_at}', id FROM tasks";

describe("schedules in chaos", () => {
  const world = onCluster({ balancer: false, set: ["drills.enabled=true"] });

  test("each due time makes exactly one task", async (t) => {
    const [fleet, { cluster }] = [await Fleet.make(world.one, world.open), world];
    const query = (text) => cluster.postgres.query(text);
    await query(WATCH);
    const schedules = new Schedules(fleet);
    // Every other one is a turn, each in a conversation of its own.
    const declare = (name, n, timing) =>
      schedules.set(name, {
        ...timing,
        if_busy: "queue",
        conversation: n % 2 ? name : undefined,
        task: { tries_max: 20, input: { ms: 1 } },
      });
    const singles = range((DURATION_MS / 1_000) * SINGLE_PER_SECOND);
    await inBatches(singles.length, (n) =>
      declare(`single-${n}`, n, { after_ms: 5_000 + (n * 1_000) / SINGLE_PER_SECOND }),
    );
    await inBatches(REPEATING, (n) => declare(`repeating-${n}`, 0, { every_ms: EVERY_MS }));
    await world.two.moveClock(APART_MS);
    await world.three.moveClock(2 * APART_MS);
    const pool = new Pool(world, "rules-worker.mjs", await inBatches(3, () => fleet.agent()), true, () => {});

    // The drill makes a node sweep, so that all nodes compete for the same times.
    let isOver = false;
    const competing = world.nodes.map(async (node) => {
      while (!isOver) await Promise.all([node.alive && !node.paused && node.moveClock(0).catch(() => {}), sleep(200)]);
    });
    await pool.breakUntil(Date.now() + DURATION_MS / 3, SEED);
    await failover(cluster.postgres, cluster.network);
    await cluster.launchService("postgres");
    await pool.breakUntil(Date.now() + DURATION_MS / 3, SEED + 2);
    const waiting = () =>
      sleep(1_000).then(() => query("SELECT count(next_at) FROM schedules WHERE name LIKE 'single-%'"));
    await becomes(waiting, [["0"]], DURATION_MS + 120_000);
    await inBatches(REPEATING, (n) => schedules.ok("PATCH", `/repeating-${n}`, { paused: true }));
    isOver = true;
    await Promise.all(competing);

    const [tasks, started] = [await query(TASKS), await query("SELECT * FROM started")];
    const lines = (rows) => rows.map((row) => row.join(" ")).sort();
    assert.deepEqual(lines(tasks), lines(started));
    assert.equal(new Set(tasks.map(([name, dueAt]) => `${name} ${dueAt}`)).size, tasks.length);
    assert.equal(tasks.filter(([name]) => name.startsWith("single-")).length, singles.length);
    assert.equal(new Set(tasks.map(([name]) => name)).size, singles.length + REPEATING);
    t.diagnostic(JSON.stringify({ seed: SEED, tasks: tasks.length, singleTimes: singles.length, ...pool.counts() }));
  });
});
