// Workers on sockets in turns with a bare SKIP LOCKED loop on the same PostgreSQL, and with a loop on SQLite.
//
//   node queues.mjs [PART…]     rate, profile, cluster, backlog, pinned, idle, sqlite

import { execFile, spawn } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { Cluster } from "../chaos/cluster.mjs";
import { forget, runFolder } from "../chaos/folders.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sleep, until } from "../harness/server.mjs";
import { metric } from "../harness/streams.mjs";

const WORKERS = 64;
const TASKS = 6_400;
const ROUNDS = 3;
const PINNED_MS = Number(process.env.BENCH_PINNED_SECONDS ?? 600) * 1_000;
const LOOP = `BEGIN;
SELECT id FROM jobs WHERE state = 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED \\gset
UPDATE jobs SET state = 1 WHERE id = :id;
COMMIT;
UPDATE jobs SET state = 2 WHERE id = :id;`;

const run = promisify(execFile);
const median = (values) => values.sort((a, b) => a - b)[values.length >> 1];
const times = async (count, measure) => {
  const all = [];
  for (const _ of range(count)) all.push(await measure());
  return all;
};

function report(what, figure, goal, isMet) {
  if (!isMet) process.exitCode = 1;
  console.log(`| ${what} | ${figure} | ${goal} | ${isMet ? "met" : "MISSED"} |`);
}

function compare(what, pairs, goal) {
  const [ours, base, ratio] = [([one]) => one, ([, other]) => other, ([one, other]) => one / other].map((of) =>
    median(pairs.map(of)),
  );
  report(what, `${ratio.toFixed(2)}: ${Math.round(ours)} of ${Math.round(base)} a second`, `≥ ${goal}`, ratio >= goal);
}

class Bench {
  static async with(options, measure) {
    const [folder, open] = [runFolder("bench"), []];
    const set = ["queue.open_per_owner_max=2000000", "queue.claims_per_agent_max=20000"];
    const cluster = await Cluster.start({
      count: 1,
      folder,
      network: "loopback",
      redis: false,
      balancer: false,
      set,
      ...options,
    });
    try {
      const fleet = await Fleet.make(cluster.nodes[0], open);
      const bench = Object.assign(new Bench(), { folder, fleet, nodes: cluster.nodes, postgres: cluster.postgres });
      const does = (claim, line) => (bench.onClaim?.(), line.say("complete", claim).then(() => bench.onDone?.()));
      bench.workers = await inBatches(WORKERS, (n) =>
        fleet.worker({ slots: 0, keeps: false, does, at: cluster.nodes[n % cluster.nodes.length] }),
      );
      // What backlogs are copies of.
      bench.model = await fleet.give({ delay_ms: 86_400_000 });
      await measure(bench);
    } finally {
      open.forEach((close) => close());
      await cluster.close();
      forget(folder);
    }
  }

  turn = Date.now() * 1_000;

  async fill(count) {
    if (!this.postgres) return inBatches(count, () => this.fleet.give());
    const numbers = `generate_series(${this.turn + 1}, ${(this.turn += count)}) AS n WHERE id = '${this.model.id}'`;
    const [id, columns] = [
      "lpad(to_hex(n), 32, '0')::uuid",
      "status, client, client_owner, provider, capability, input, created_at, updated_at, queue",
    ];
    return this.postgres.query(
      `INSERT INTO tasks (id, ${columns}) SELECT ${id}, ${columns} FROM tasks, ${numbers};
      INSERT INTO work SELECT ${id}, lane, owner, party, priority, 'queued', available_at, n, due_at, NULL,
      regexp_replace(state, '\\{"delayed":[^}]*\\}', '"queued"') FROM work, ${numbers}`,
      600_000,
    );
  }

  slots(slots, workers = this.workers) {
    return Promise.all(workers.map((line) => line.push("work.ready", { slots })));
  }

  done(count) {
    return new Promise((resolve) => (this.onDone = () => (count -= 1) === 0 && resolve()));
  }

  /** Completions a second, from the first claim on. */
  async rate(count = TASKS) {
    await this.fill(count);
    let began;
    this.onClaim = () => (began ??= performance.now());
    await Promise.all([this.done(count), this.slots(1)]);
    const rate = (count * 1_000) / (performance.now() - began);
    await this.slots(0);
    return rate;
  }

  async pgbench(script, connections, count) {
    const file = path.join(this.folder, "script.sql");
    writeFileSync(file, script);
    const words = ["-n", "-M", "prepared", "-c", connections, "-t", count / connections, "-f", file, this.postgres.url];
    return Number(/tps = ([\d.]+)/.exec((await run("pgbench", words)).stdout)[1]);
  }

  async loop() {
    await this.postgres.query(`CREATE TABLE IF NOT EXISTS jobs (id bigserial PRIMARY KEY, state int NOT NULL);
      CREATE INDEX IF NOT EXISTS waiting ON jobs (id) WHERE state = 0;
      INSERT INTO jobs (state) SELECT 0 FROM generate_series(1, ${TASKS + WORKERS}); ANALYZE jobs`);
    return this.pgbench(LOOP, WORKERS, TASKS);
  }

  async besideLoop(what, goal) {
    compare(what, await times(ROUNDS, async () => [await this.rate(), await this.loop()]), goal);
  }

  /** From before the request to the claim at a worker, less what any request takes with this client. */
  async latency(what, worker, moreMs) {
    const commitMs = 1_000 / (await this.pgbench("INSERT INTO jobs (state) VALUES (2)", 1, 500));
    const timed = async (act) =>
      median(
        await times(300, () =>
          sleep(2)
            .then(() => performance.now())
            .then(async (began) => (await act()) - began),
        ),
      );
    await this.slots(1, [worker]);
    const claimed = () => new Promise((resolve) => (this.onClaim = () => resolve(performance.now())));
    const whole = await timed(async () => (await Promise.all([claimed(), this.done(1), this.fleet.give()]))[0]);
    const ms = whole - (await timed(() => this.nodes[0].request("GET", "/live").then(() => performance.now())));
    report(what, `${ms.toFixed(2)} ms`, `≤ 2 × ${commitMs.toFixed(2)} + ${moreMs} ms`, ms <= 2 * commitMs + moreMs);
  }

  /** What PostgreSQL did from each batch's read of its workers to the commit of its claim, by its own log. */
  async profile() {
    for (const statement of ["ALTER SYSTEM SET log_min_duration_statement = 0", "SELECT pg_reload_conf()"])
      await this.postgres.query(statement);
    await this.latency("created to assigned, p50, with every statement logged", this.workers[0], 1);
    const requests = [];
    for (const [, ms, step, sql] of readFileSync(this.postgres.log, "utf8").matchAll(
      /duration: ([\d.]+) ms +(\w+)[^:]*: (.*)/g,
    )) {
      if (step === "bind" && sql.includes("FROM work_strikes WHERE agent = agents.id"))
        requests.push({ statements: 0, statementsMs: 0, commits: 0, commitsMs: 0 });
      const request = requests.at(-1);
      if (!request || request.commits === 1) continue;
      const kind = sql === "COMMIT" ? "commits" : "statements";
      request[`${kind}Ms`] += Number(ms);
      if (step === "execute" || step === "statement") request[kind] += 1;
    }
    const usual = (name) => median(requests.map((request) => request[name]));
    for (const kind of ["statements", "commits"])
      console.log(`| of that in PostgreSQL: ${usual(kind)} ${kind} | ${usual(`${kind}Ms`).toFixed(2)} ms | | |`);
  }

  rounds() {
    return metric(this.nodes[0], "muster_work_rounds_total");
  }
}

const PARTS = {
  rate: () =>
    Bench.with({}, async (bench) => {
      await bench.besideLoop("64 workers, one node, of the loop", 0.8);
      await bench.latency("created to assigned, p50", bench.workers[0], 1);
      await bench.slots(1);
      const clients = await inBatches(16, () => bench.fleet.agent());
      const [before, began] = [await bench.rounds(), performance.now()];
      await Promise.all([
        bench.done(TASKS),
        inBatches(TASKS, (n) => bench.fleet.ok(clients[n % 16], "POST", { capability: bench.fleet.capability })),
      ]);
      const each = ((await bench.rounds()) - before) / TASKS;
      report(
        "writing transactions in a task's life",
        `${each.toFixed(2)} at ${Math.round((TASKS * 1_000) / (performance.now() - began))} a second`,
        "≤ 2.2",
        each <= 2.2,
      );
    }),
  profile: () =>
    Bench.with({}, async (bench) => {
      await bench.rate();
      await bench.loop();
      await bench.profile();
    }),
  cluster: () =>
    Bench.with({ count: 3 }, async (bench) => {
      await bench.besideLoop("64 workers, three nodes, of the loop", 1);
      await bench.latency("created to assigned on another node, p50", bench.workers[1], 3);
    }),
  backlog: () =>
    Bench.with({}, (few) =>
      Bench.with({}, async (many) => {
        await many.fill(1_000_000);
        for (const statement of ["VACUUM ANALYZE", "CHECKPOINT"]) await many.postgres.query(statement, 600_000);
        compare(
          "1,000,000 waiting, of 1,000",
          await times(15, async () => [await many.rate(1_000), await few.rate(1_000)]),
          0.9,
        );
      }),
    ),
  pinned: () =>
    Bench.with({}, (free) =>
      Bench.with({}, async (pinned) => {
        const session = spawn(pinned.postgres.psql, [pinned.postgres.url], { stdio: ["pipe", "ignore", "inherit"] });
        session.stdin.write("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT txid_current();\n");
        const pairs = [];
        for (const end = Date.now() + PINNED_MS; Date.now() < end;)
          pairs.push([await pinned.rate(), await free.rate()]);
        session.stdin.end();
        compare(
          `a transaction open for ${PINNED_MS / 1_000} s and ${pairs.length * TASKS} tasks, of none`,
          pairs.slice(-5),
          0.8,
        );
        const walked = await pinned.postgres.query(
          "SELECT indexrelname, idx_tup_read FROM pg_stat_user_indexes ORDER BY 2 DESC LIMIT 3",
        );
        console.log(
          `| entries of indexes that were read meanwhile | ${walked.map((row) => row.join(" ")).join(", ")} | | |`,
        );
      }),
    ),
  idle: () =>
    Bench.with({}, async (bench) => {
      const [agents, claims] = [await inBatches(1_000, () => bench.fleet.agent()), []];
      await inBatches(10_000, (n) =>
        bench.fleet.worker({
          agent: agents[n % 1_000],
          keeps: false,
          does: (claim, line) => claims.push([claim, line]),
        }),
      );
      const roundsDuring = async (act) =>
        sleep(2_000).then(async () => -(await bench.rounds()) + (await act().then(() => bench.rounds())));
      const idle = await roundsDuring(() => sleep(5_000));
      report("10,000 idle workers, transactions in 5 s beside one read a second", idle, "0", idle === 0);
      await bench.fill(10_000);
      await until("all have a claim", () => claims.length === 10_000);
      const versions = () =>
        bench.postgres
          .query("SELECT sum(w.xmin::text::bigint + t.xmin::text::bigint) FROM work w JOIN tasks t USING (id)")
          .then(String);
      const before = await versions();
      await inBatches(10_000, (n) => claims[n][1].say("renew", claims[n][0]));
      const isSame = before === (await versions());
      report("rows written for renewing 10,000 claims", isSame ? "none" : "some", "none", isSame);
    }),
  sqlite: () =>
    Bench.with({ store: "embedded" }, async (bench) => {
      const words = [
        fileURLToPath(new URL("sqlite-loop.py", import.meta.url)),
        path.join(bench.folder, "loop.db"),
        WORKERS,
        TASKS,
      ];
      compare(
        "SQLite, of its loop",
        await times(ROUNDS, async () => [await bench.rate(), Number((await run("python3", words)).stdout)]),
        0.7,
      );
    }),
};

console.log("| what | measured | goal | |\n| --- | --- | --- | --- |");
for (const part of process.argv.length > 2 ? process.argv.slice(2) : Object.keys(PARTS)) await PARTS[part]();
