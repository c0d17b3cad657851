// What a token costs while 200 chats get 50 a second each: on both stores and on the BullMQ stack, alternately. With
// TEST_CITUS_URL, also where a distributed store writes.

import { setTimeout as sleep } from "node:timers/promises";
import { chat, chats, medians, together } from "./scenarios.mjs";
import { System, cpuMs } from "./systems.mjs";

const ROUNDS = Number(process.env.BENCH_ROUNDS ?? 5);
const TOKENS = 200 * 250;
const WAL_BYTES = "SELECT pg_current_wal_lsn() - '0/0'";

const STARTS = {
  embedded: (system) => system.startMuster({ onPostgres: false }),
  postgres: (system) => system.startMuster({ onPostgres: true }),
  "BullMQ stack": (system) => system.startStack({ onPostgres: false }),
};

/** Includes the tasks' own rows, and the deletion of the journals. */
async function withDatabase(system) {
  const { postgres } = system;
  const read = async (sql) => Number(await postgres.query(sql));
  const settled = async () => {
    while ((await read("SELECT count(*) FROM stream_journals")) > 0) await sleep(500);
    await postgres.query("VACUUM stream_journal_rows");
    return [await read(WAL_BYTES), await read("SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables")];
  };
  const before = await settled();
  const beganCpuMs = cpuMs(postgres.child.pid);
  const figures = await chats(system);
  const databaseCpuUs = ((cpuMs(postgres.child.pid) - beganCpuMs) * 1_000) / TOKENS;
  const [walBytes, storedBytes] = (await settled()).map((bytes, at) => (bytes - before[at]) / TOKENS);
  return { ...figures, databaseCpuUs, walBytes, storedBytes };
}

/** The same chats for two minutes, with few tokens and with many. */
async function walOfCitus(system) {
  const positions = async () =>
    (await system.postgres.query(`SELECT result FROM run_command_on_all_nodes($$${WAL_BYTES}$$) ORDER BY nodeid`)).map(
      Number,
    );
  for (const gapMs of [200, 20]) {
    const before = await positions();
    await together(100, (index) => sleep(index * 2.1).then(() => chat(system, { tokens: 120_000 / gapMs, gapMs })));
    const written = (await positions()).map((bytes, at) => ((bytes - before[at]) / 1e6).toFixed(1));
    console.log(
      `${(100 * 120_000) / gapMs} tokens; MB of WAL on the coordinator and each worker: ${written.join(", ")}`,
    );
  }
}

const rounds = { embedded: [], postgres: [], "BullMQ stack": [] };
for (let round = 0; round < ROUNDS; round += 1) {
  for (const [name, start] of Object.entries(STARTS))
    rounds[name].push(await System.measure(start, name === "postgres" ? withDatabase : chats));
}
console.table(Object.fromEntries(Object.entries(rounds).map(([name, all]) => [name, medians(all, 1)])));
if (process.env.TEST_CITUS_URL) await System.measure((system) => system.startMuster({ onCitus: true }), walOfCitus);
process.exit();
