// `scripts/chaos rules`: workers and nodes are killed and paused, and PostgreSQL fails over, under tasks with rules.
// With TEST_MUSTER_BEFORE, the binary of a release that can roll to this one, the nodes start as that and are upgraded one by one.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Rules } from "../harness/rules.mjs";
import { sleep } from "../harness/server.mjs";
import { Pool } from "./pool.mjs";
import { failover } from "./standby.mjs";

const DURATION_MS = Number(process.env.TEST_RULES_MS ?? 60_000);
const SEED = Number(process.env.TEST_SEED ?? 1);
const BEFORE = process.env.TEST_MUSTER_BEFORE;
const [PER_SECOND, ORGS, RUNNING] = [20, 5, 3];

/** At each commit of a claim, PostgreSQL itself notes how many claims that task's organisation has. */
const WATCH = `CREATE TABLE alive (claims bigint);
  CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO alive SELECT count(*) FROM work JOIN tasks USING (id)
      WHERE phase = 'claimed' AND tags = (SELECT tags FROM tasks WHERE id = NEW.id);
    RETURN NULL;
  END $$;
  CREATE CONSTRAINT TRIGGER watch AFTER INSERT OR UPDATE ON work DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.phase = 'claimed') EXECUTE FUNCTION watch()`;

describe("rules in chaos", () => {
  const world = onCluster({ balancer: false, before: BEFORE });

  test("no more claims are alive than a rule allows, none leaks, and usage adds up", async (t) => {
    const [fleet, { cluster }] = [await Fleet.make(world.one, world.open), world];
    const number = async (query) => Number(await cluster.postgres.query(query));
    const rules = new Rules(fleet);
    await rules.set("each", { per: "org", running: RUNNING });
    await rules.set("budget", { use: { requests: 1e9 }, every_ms: 86_400_000, then: "wait" });
    await cluster.postgres.query(WATCH);
    const said = { begun: [], counted: [] };
    const agents = await inBatches(3, () => fleet.agent());
    const pool = new Pool(world, "rules-worker.mjs", agents, true, (note) =>
      Object.keys(said).forEach((kind) => note[kind] && said[kind].push(note[kind])),
    );
    const give = async (n) => {
      const body = { key: `${n}`, tags: { org: n % ORGS }, tries_max: 20, input: { ms: (n * 37) % 400 } };
      for (let turn = n; !(await fleet.give(body, { at: pool.balance(turn) }).catch(() => sleep(500))); turn += 1);
    };
    const tasks = range((DURATION_MS / 1_000) * PER_SECOND);
    const giving = Promise.all(tasks.map((n) => sleep((n * 1_000) / PER_SECOND).then(() => give(n))));
    for (const { name } of BEFORE ? world.nodes : []) await sleep(DURATION_MS / 12).then(() => cluster.restart(name));
    await pool.breakUntil(Date.now() + DURATION_MS / 3, SEED);
    await failover(cluster.postgres, cluster.network);
    await cluster.launchService("postgres");
    await pool.breakUntil(Date.now() + DURATION_MS / 3, SEED + 2);
    await giving;
    const completed = () => sleep(1_000).then(() => number("SELECT count(*) FROM tasks WHERE status = 'completed'"));
    await becomes(completed, tasks.length, DURATION_MS + 240_000);

    assert.equal(await number("SELECT max(claims) FROM alive"), RUNNING);
    assert.deepEqual(await rules.use("each"), { running: 0, held: 0, used: null });
    const stored = new Map(await cluster.postgres.query("SELECT task, count(*) FROM task_usage GROUP BY task"));
    const countsOf = (ids) => ids.reduce((all, id) => all.set(id, (all.get(id) ?? 0) + 1), new Map());
    const [begun, counted] = [countsOf(said.begun), countsOf(said.counted)];
    // A worker that was killed during a report does not know whether it was counted.
    const isWrong = ([id, most]) => !(counted.get(id) <= stored.get(id) && stored.get(id) <= most);
    assert.deepEqual([...begun].filter(isWrong), []);
    const total = await number("SELECT count(*) FROM task_usage");
    assert.deepEqual((await rules.use("budget")).used, { requests: `${total}` });
    const reports = { begun: said.begun.length, counted: said.counted.length, stored: total };
    t.diagnostic(JSON.stringify({ seed: SEED, tasks: tasks.length, ...reports, ...pool.counts() }));
  });
});
