// `scripts/chaos events`: workers and nodes with skewed clocks are killed and paused, and PostgreSQL fails over, while
// events come before, during and after their tasks are parked.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sleep, until } from "../harness/server.mjs";
import { Pool } from "./pool.mjs";
import { random } from "./scenario.mjs";
import { failover } from "./standby.mjs";

const DURATION_MS = Number(process.env.TEST_EVENTS_MS ?? 60_000);
const SEED = Number(process.env.TEST_SEED ?? 1);
const [PER_SECOND, EVENTS, APART_MS] = [4, 6, 2_000];
const END_MS = DURATION_MS + 240_000;
/** A worker parks a waiting task after two seconds, so the pauses near that meet the parking. */
const PAUSES_MS = [0, 0, 50, 1_950, 2_020, 2_080, 4_000];
const WAYS = ["id", "tags", "url"];

/** A timeout would hide a task that its event has not woken, so most have none. */
const inputOf = (n) => ({
  count: EVENTS,
  hasUrl: WAYS[n % WAYS.length] === "url",
  atOnce: n % 4 === 1 ? 3 : 1,
  timeoutMs: n % 4 === 2 ? 2_050 : undefined,
  ms: (n * 37) % 100,
});

describe("events in chaos", () => {
  const world = onCluster({ balancer: false, set: ["drills.enabled=true"] });
  const skewClocks = () => Promise.all(world.nodes.map((node, place) => node.moveClock(place * APART_MS)));

  test("each acknowledged event is received once and in order", async (t) => {
    const [fleet, { cluster }] = [await Fleet.make(world.one, world.open, "orders"), world];
    const number = async (query) => Number(await cluster.postgres.query(query));
    const [urls, dice] = [new Map(), random(SEED + 4)];
    const agents = await inBatches(3, () => fleet.agent());
    await skewClocks();
    const pool = new Pool(world, "events-worker.mjs", agents, true, ({ task, url }) => url && urls.set(task, url));

    let [turn, repeats] = [0, 0];
    /** Repeats a request on one node after another, until it is acknowledged. */
    async function post(path, options) {
      for (; ; repeats += 1) {
        const asking = pool.balance((turn += 1))?.request("POST", path, options);
        const answer = await asking?.catch(() => undefined);
        if (answer?.status < 300) return answer.data;
        assert.ok(!answer || answer.status >= 500 || [408, 409, 429].includes(answer.status), answer?.text);
        await sleep(300);
      }
    }
    const asClient = (path, body) => post(`/api/v1${path}`, { key: fleet.client.key, body });
    const senders = {
      id: ({ id }, key) => asClient(`/tasks/${id}/events`, { name: "paid", body: key, key }),
      tags: ({ tags }, key) => asClient("/events", { tags, name: "paid", body: key, key }),
      async url({ id }, key) {
        const url = await until("its URL", () => urls.get(id), END_MS);
        return post(new URL(url).pathname, { body: key, headers: { "webhook-id": key } });
      },
    };
    const bodiesOf = (n) => range(EVENTS).map((nth) => `${n}/${nth}`);
    async function order(n, pausesMs) {
      await sleep((n * 1_000) / PER_SECOND);
      const request = { capability: "orders", key: `${n}`, tags: { order: n }, tries_max: 20, input: inputOf(n) };
      const task = await asClient("/tasks", request);
      for (const [nth, body] of bodiesOf(n).entries()) {
        await sleep(pausesMs[nth]);
        await senders[WAYS[n % WAYS.length]](task, body);
      }
      return task;
    }
    const pauses = () => range(EVENTS).map(() => dice.pick(PAUSES_MS));
    const ordering = Promise.all(range((DURATION_MS / 1_000) * PER_SECOND).map((n) => order(n, pauses())));
    await pool.breakUntil(Date.now() + DURATION_MS / 3, SEED);
    await failover(cluster.postgres, cluster.network);
    await cluster.launchService("postgres");
    // A node that was restarted has the real time again.
    await skewClocks().catch(() => {});
    await pool.breakUntil(Date.now() + DURATION_MS / 3, SEED + 2);
    const tasks = await ordering;
    const open = () => sleep(1_000).then(() => number("SELECT count(*) FROM tasks WHERE ended_at IS NULL"));
    await becomes(open, 0, END_MS);

    const outputs = await inBatches(tasks.length, async (n) => (await fleet.show(tasks[n])).output);
    assert.deepEqual(outputs, range(tasks.length).map(bodiesOf));
    const total = tasks.length * EVENTS;
    assert.equal(await number("SELECT count(*) FROM task_events"), total);
    assert.equal(await number("SELECT count(*) FROM steps WHERE event IS NOT NULL"), total);
    const woken = await number("SELECT count(*) FROM timeline WHERE event = 'task_woken'");
    assert.ok(woken > 0 && woken < total, "some events find their task parked, and some do not");
    t.diagnostic(JSON.stringify({ seed: SEED, tasks: tasks.length, events: total, woken, repeats, ...pool.counts() }));
  });
});
