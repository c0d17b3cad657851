// Retention and `store copy` at size, on both stores: node data.mjs [purge] [level] [copy] [embedded] [postgres]

import { execFileSync } from "node:child_process";
import { Loopback } from "../chaos/network.mjs";
import { Postgres } from "../chaos/services.mjs";
import { forget, runFolder } from "../chaos/folders.mjs";
import { scratch } from "../harness/cli.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Server, binary, sleep } from "../harness/server.mjs";
import { query, storeBytes, urlOf } from "../harness/stored.mjs";
import { ROOMY } from "../harness/streams.mjs";
import { HOUR_MS } from "../harness/time.mjs";

const TASKS = Number(process.env.TEST_TASKS ?? 1_000_000);
const PURGE_MS_MAX = 40 * 60_000;
const chosen = (names) =>
  names.some((name) => process.argv.includes(name)) ? names.filter((name) => process.argv.includes(name)) : names;
const megabytes = (bytes) => Math.round(bytes / 1e6);

async function withPostgres(use) {
  const folder = runFolder("bench-data");
  const network = new Loopback();
  const postgres = await Postgres.start({ host: await network.host("postgres"), network, folder });
  await use(postgres.url).finally(() => postgres.close());
  forget(folder);
}

async function withNode(store, set, use) {
  const run = async (url) => {
    const server = await Server.start({
      set: [...ROOMY, "drills.enabled=true", ...set],
      env: { MUSTER_STORE_URL: url },
    });
    const fleet = await Fleet.make(server, []);
    await use(server, fleet).finally(() => server.end());
  };
  return store === "postgres" ? withPostgres(run) : run(undefined);
}

/** Stops the node, and adds tasks that have just ended, each with a timeline, a stream and a chunk. */
async function seed(server, { client, owner }, count) {
  await server.stop();
  const literal = ({ id }) => (urlOf(server) ? `'${id}'::uuid` : `x'${id.replaceAll("-", "")}'`);
  const id = urlOf(server) ? "lpad(to_hex(n), 32, '0')::uuid" : "CAST(char(1) || printf('%015d', n) AS BLOB)";
  const text = `'"${"word ".repeat(40)}"'`;
  const at = `${Date.now() - count} + n`;
  for (const statement of [
    `INSERT INTO tasks (id, status, client, client_owner, provider, capability, input, output, created_at, updated_at, ended_at, has_chunks)
     WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ${count})
     SELECT ${id}, 'completed', ${literal(client)}, ${literal(owner)}, ${literal(client)}, 'old', ${text}, ${text}, ${at}, ${at}, ${at}, true FROM numbers`,
    "INSERT INTO timeline (task, entry, at, event, agent) SELECT id, n, ended_at, 'task_created', client FROM tasks CROSS JOIN (SELECT 1 AS n UNION SELECT 2 UNION SELECT 3) entries ORDER BY 1, 2",
    "INSERT INTO streams (task, epoch, first_seq, last_seq, closed) SELECT id, 1, 1, 1, true FROM tasks",
    `INSERT INTO chunks (task, seq, key, body) SELECT id, 1, NULL, CAST(${text} AS ${urlOf(server) ? "bytea" : "BLOB"}) FROM tasks`,
    ...(urlOf(server) ? ["VACUUM ANALYZE"] : []),
  ]) {
    await query(server, statement);
  }
}

async function answer(claim, line) {
  await line.say("stream_chunk", claim, { content: "word ".repeat(40) });
  await line.say("complete", claim, { output: "done" });
}

/** Submits and reads some 40 tasks a second. Gives the median and the 99th percentile of each, in milliseconds. */
async function probe(fleet, isOver) {
  const times = { submit: [], read: [] };
  while (!(await isOver())) {
    for (let n = 0; n < 100; n += 1) {
      await sleep(10 + (n % 17));
      const began = performance.now();
      const task = await fleet.give({ input: "word ".repeat(200) });
      const submitted = performance.now();
      await fleet.show(task);
      times.submit.push(submitted - began);
      times.read.push(performance.now() - submitted);
    }
  }
  const at = (all, share) => all.sort((a, b) => a - b)[Math.floor(all.length * share)];
  return Object.fromEntries(
    Object.entries(times).flatMap(([name, all]) => [
      [`${name} p50`, at(all, 0.5)],
      [`${name} p99`, at(all, 0.99)],
    ]),
  );
}

const after =
  (ms, from = Date.now()) =>
  () =>
    Date.now() - from > ms;

const purge = (store) =>
  withNode(store, [`tasks.retention_ms=${HOUR_MS}`], async (server, fleet) => {
    await seed(server, fleet, TASKS);
    await server.startAgain();
    await fleet.worker({ slots: 20, does: answer, keeps: false });
    // Past the first count of the owner's bytes.
    await probe(fleet, after(TASKS / 40));
    const usual = await probe(fleet, after(30_000));
    const full = await storeBytes(server);
    const deleted = async () =>
      Number(/^muster_tasks_deleted_total (\d+)/m.exec((await server.request("GET", "/metrics")).text)[1]);
    await server.advanceClock(2 * HOUR_MS);
    await probe(fleet, async () => (await deleted()) > 0);
    const began = Date.now();
    const purging = await probe(fleet, async () => (await deleted()) >= TASKS || Date.now() - began > PURGE_MS_MAX);
    console.log(
      `${store}: ${await deleted()} tasks purged in ${Math.round((Date.now() - began) / 1000)} s; ${megabytes(full)} MB, then ${megabytes(await storeBytes(server))}`,
    );
    for (const [name, ms] of Object.entries(usual))
      console.log(
        `  ${name}: ${ms.toFixed(2)} ms, purging ${purging[name].toFixed(2)} ms, ratio ${(purging[name] / ms).toFixed(2)}`,
      );
  });

const level = (store) =>
  withNode(store, ["tasks.retention_ms=10s"], async (server, fleet) => {
    await fleet.worker({ slots: 50, does: answer, keeps: false });
    const sizes = [];
    // PostgreSQL vacuums once a minute.
    for (let minute = 0; minute < 8; minute += 1) {
      await Promise.all([1, 2, 3, 4].map(() => probe(fleet, after(60_000))));
      sizes.push(megabytes(await storeBytes(server)));
    }
    console.log(`${store}: MB after each minute of steady load: ${sizes.join(", ")}`);
  });

const MEASURE = `
import resource, subprocess, sys, time
began = time.time()
subprocess.run(sys.argv[1:], check=True, capture_output=True)
print(f"{time.time() - began:.1f} s, {resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024} MiB")`;

async function copy() {
  const measured = (from, to) =>
    execFileSync("python3", ["-c", MEASURE, binary(), "store", "copy", "--from", from, "--to", to]).toString().trim();
  for (const count of [TASKS / 20, TASKS / 2]) {
    await withNode("embedded", [], async (server, fleet) => {
      await seed(server, fleet, count);
      const back = await scratch();
      await withPostgres(async (url) =>
        console.log(
          `${count} tasks: to PostgreSQL ${measured(server.dataDir, url)}; back ${measured(url, back.folder)}`,
        ),
      );
      await back.remove();
    });
  }
}

for (const part of chosen(["purge", "level", "copy"])) {
  if (part === "copy") await copy();
  else for (const store of chosen(["embedded", "postgres"])) await { purge, level }[part](store);
}
process.exit(0);
