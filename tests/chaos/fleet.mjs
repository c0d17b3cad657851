// `scripts/chaos fleet`: the agents of examples/fleet run with two processes each, on three nodes behind the load
// balancer, while workers and nodes are killed. Every plan must end as an undisturbed one does.

import assert from "node:assert/strict";
import { readdir, readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { describe, test } from "node:test";
import { Client } from "muster-agents/client";
import { AGENTS, ExampleFleet, inExample } from "../examples/lib/fleet.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { inRepository } from "../harness/manual.mjs";
import { assertSound, credit } from "../harness/money.mjs";
import { sleep } from "../harness/server.mjs";
import { micros } from "../harness/signer.mjs";
import { random } from "./scenario.mjs";

const DURATION_MS = Number(process.env.TEST_FLEET_MS ?? 120_000);
const SEED = Number(process.env.TEST_SEED ?? 1);
const PLANS_AT_ONCE = 6;
/** It is shorter than a vote's timeout, which would hide a lost ballot. */
const PLAN_MS = 240_000;
const OVERTIME_MS = 600_000;
/** Long enough for the load balancer to notice. */
const NODE_DOWN_MS = 2_000;
const UNDISTURBED = "tides";
const ESBUILD = inRepository("sdk/typescript/node_modules/.bin/esbuild");
const PROGRAMS = { planner: inExample("planner.py"), writer: inExample("writer.py"), archivist: "../archivist.mjs" };

/** Returns what a user has once the task has ended, and counts the restarts on the way. */
async function read(task, counts) {
  let parts = [];
  for await (const part of task.parts()) {
    if (part.type === "restart") counts.restarts += 1;
    parts = part.type === "restart" ? parts.filter(({ seq }) => seq <= part.keep_seq) : [...parts, part];
  }
  const fields = (type, field) => parts.filter((part) => part.type === type).map((part) => part[field]);
  return { text: fields("text", "text").join(""), files: fields("file", "name"), result: await task.result() };
}

class Run {
  counts = { planner: 0, writer: 0, archivist: 0, nodes: 0, restarts: 0 };
  plans = [];
  /** The promises of the disturbed plans' outcomes. */
  orders = [];

  constructor(world, fleet) {
    Object.assign(this, { world, fleet });
    this.client = new Client({ url: world.front.url, key: fleet.agents.user.key });
  }

  async startWorkers() {
    await this.fleet.project.start([ESBUILD, inExample("archivist.ts"), "--outfile=archivist.mjs"]).succeeds();
    this.pools = await Promise.all(AGENTS.map((name) => Promise.all(range(2).map(() => this.#startWorker(name)))));
  }

  #startWorker(name) {
    const worker = this.fleet.start(name, PROGRAMS[name]);
    worker.ended.then(() => writeFile(path.join(this.world.folder, `${name}-${worker.process.pid}.log`), worker.err));
    return worker.says(/Serving/);
  }

  async order(topic) {
    const plan = { topic };
    this.plans.push(plan);
    plan.task = await this.client.submit("plan", topic, { budget: { "@paid": "5" }, if_spent: "ask" });
    const late = new Promise((resolve) => setTimeout(resolve, PLAN_MS, "it has not ended").unref());
    plan.outcome = await Promise.race([read(plan.task, this.counts).catch(String), late]);
    return plan.outcome;
  }

  /** The run goes on after `end` until a kill has interrupted a stream. */
  #goesOn(end) {
    return Date.now() < end + (this.counts.restarts > 0 ? 0 : OVERTIME_MS);
  }

  async orderUntil(end) {
    while (this.#goesOn(end)) {
      this.orders.push(this.order(`topic-${this.plans.length}`));
      await this.orders.at(-1);
    }
  }

  /**
   * Each round kills a node and one process of each agent, and then waits for the open plans. A task therefore loses at
   * most two claims to kills. A third would rightly fail it.
   */
  async killUntil(end, dice) {
    const later = (kill, victim) => sleep(dice.between(0, 4_000)).then(() => kill(victim));
    while (this.#goesOn(end)) {
      await Promise.all([
        later((node) => this.#killNode(node), dice.pick(this.world.nodes)),
        ...AGENTS.map((name) => later((place) => this.#killWorker(name, place), dice.below(2))),
      ]);
      await Promise.all(this.orders);
    }
  }

  async #killWorker(name, place) {
    const pool = this.pools[AGENTS.indexOf(name)];
    await pool[place].kill();
    this.counts[name] += 1;
    pool[place] = await this.#startWorker(name);
  }

  async #killNode(node) {
    await node.kill();
    this.counts.nodes += 1;
    await sleep(NODE_DOWN_MS);
    await this.world.cluster.restart(node.name);
    await this.world.cluster.seen();
  }

  async count(rows) {
    return Number(await this.world.cluster.postgres.query(`SELECT count(*) FROM ${rows}`));
  }

  /** Waits until all tasks have ended, and returns the numbers that each plan must change by the same amount. */
  async totals() {
    await becomes(() => this.count("tasks WHERE ended_at IS NULL"), 0, PLAN_MS);
    assert.equal(await this.count("ledger_accounts WHERE kind = 'escrow' AND balance <> 0"), 0, "money is in escrow");
    const balances = await this.fleet.balances();
    return {
      ...Object.fromEntries(AGENTS.map((name, place) => [name, Number(micros(balances[place][0]))])),
      tasks: await this.count("tasks"),
      completed: await this.count("tasks WHERE status = 'completed'"),
      negotiations: await this.count("negotiations"),
      votes: await this.count("team_entries"),
      messages: await this.count("messages WHERE status = 'acknowledged'"),
    };
  }

  async archived() {
    const folder = this.fleet.project.home.file("archivist");
    const names = (await readdir(folder)).filter((name) => name.endsWith(".txt"));
    return Promise.all(names.map((name) => readFile(path.join(folder, name), "utf8")));
  }
}

describe(`the example fleet in chaos, with the seed ${SEED}`, () => {
  const world = onCluster({ set: ["queue.grace_ms=2000"] });

  test("every plan pays what an undisturbed one pays, and its user reads each word once", async (t) => {
    const fleet = await ExampleFleet.setUp(t, world.front);
    await credit(world.front, fleet.agents.planner, "1000000");
    const run = new Run(world, fleet);
    await run.startWorkers();
    const before = await run.totals();
    const undisturbed = await run.order(UNDISTURBED);
    assert.equal(undisturbed.result, "Published. It has 16 words.", JSON.stringify(undisturbed));
    assert.equal(new Set(undisturbed.text.trim().split(" ")).size, 16);
    const afterOne = await run.totals();
    assert.equal(before.planner - afterOne.planner, 3_700_000);

    const end = Date.now() + DURATION_MS;
    const loops = await Promise.allSettled([
      run.killUntil(end, random(SEED)),
      ...range(PLANS_AT_ONCE).map(() => run.orderUntil(end)),
    ]);
    for (const { reason } of loops) assert.ifError(reason);
    const { plans, counts } = run;
    t.diagnostic(JSON.stringify({ plans: plans.length, ...counts, logs: world.folder }));

    for (const { code, err } of fleet.project.programs) assert.ok(!code, `a worker ended by itself: ${err}`);
    for (const { topic, task, outcome } of plans) {
      const expected = { id: task.id, outcome: { ...undisturbed, text: undisturbed.text.replace(UNDISTURBED, topic) } };
      assert.deepEqual({ id: task.id, outcome }, expected);
      // A reader that comes afterwards gets the stored stream.
      assert.deepEqual({ id: task.id, outcome: await read(task, counts) }, expected);
    }
    const totals = Object.entries(before).map(([name, first]) => [
      name,
      first + (afterOne[name] - first) * plans.length,
    ]);
    assert.deepEqual(await run.totals(), Object.fromEntries(totals));
    await assertSound(world.front);
    assert.deepEqual((await run.archived()).sort(), plans.map(({ outcome }) => outcome.text).sort());
    const topicsOf = (items) => items.map(({ topic }) => topic).sort();
    assert.deepEqual(topicsOf(await fleet.publications()), topicsOf(plans));
    assert.ok(counts.restarts > 0, "no kill interrupted a stream");
  });
});
