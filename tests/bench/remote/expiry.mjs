// Whether deletion keeps up: each kind of expiry beside its creation, and a long run with short retention.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { residentKiB } from "../../harness/hosted-load.mjs";
import { query } from "../../harness/stored.mjs";
import { DAY_MS, HOUR_MS } from "../../harness/time.mjs";
import { atLeast, atMost, judged, shown } from "../main-job/report.mjs";
import { chat, request, together } from "../main-job/scenarios.mjs";
import { RemoteSystem } from "./remote-system.mjs";
import { NEAR } from "./scaling.mjs";

const CREATING_MS = 10_000;
const MINUTES = Number(process.env.BENCH_MINUTES ?? 20);
/** The long run has a fixed rate, so that its row counts do not follow the speed of the machine. */
const PER_SECOND = Number(process.env.BENCH_PER_SECOND ?? 200);
const SMALL_TABLE_ROWS = 200;
/** These tables have limits that the long run does not reach, so they are shown beside the sum of the others. */
const BOUNDED = { deleted_versions: "at most 65,536 rows", figures: "sums by agent and period" };
const ROOMY = ["drills.enabled=true", "limits.messages_per_agent={tokens=100000000,period_ms=1000,burst=100000000}"];
const post = (system, path, body) => request(system, `/api/v1${path}`, body, () => undefined);

/** `kept` are the settings for its retention, and `afterMs` is when it has expired with the longest of them. */
const KINDS = {
  streams: {
    create: (system) => chat(system, { tokens: 1 }),
    kept: ["stream.retention_ms"],
    rows: "tasks WHERE has_chunks",
  },
  tasks: { create: (system) => chat(system, { tokens: 1 }), kept: ["tasks.retention_ms"], rows: "tasks" },
  conversations: {
    create: (system) => chat(system, { tokens: 1 }, randomUUID()),
    kept: ["conversations.retention_ms"],
    rows: "conversations",
  },
  messages: {
    create: (system, caller) =>
      post(system, "/messages", { to_agent_id: system.recipients[caller].id, type: "note", payload: {} }),
    kept: ["limits.message_retention_ms", "limits.message_ids_kept_ms"],
    rows: "messages",
  },
  files: {
    // Files with the same content would be stored once.
    create: (system) => post(system, "/files?name=notes.json", { text: randomUUID().repeat(30) }),
    kept: [],
    afterMs: 2 * DAY_MS,
    rows: "files",
  },
};

async function start(system, { onPostgres, kinds, keptMs }) {
  const retention = kinds.flatMap(({ kept }) => kept.map((setting) => `${setting}=${keptMs}ms`));
  await system.startMuster({ onPostgres, more: [...ROOMY, ...retention] });
  system.recipients = await together(NEAR.callers, () => system.server.agent());
  await system.proxy?.setDelay(NEAR.delayMs);
}

const countOf = async ({ server }, rows) => Number(await query(server, `SELECT count(*) FROM ${rows}`));

async function createAndExpire(system, kind, onPostgres) {
  await start(system, { onPostgres, kinds: [kind], keptMs: HOUR_MS });
  const began = performance.now();
  await together(NEAR.callers, async (caller) => {
    while (performance.now() - began < CREATING_MS) await kind.create(system, caller);
  });
  const creatingMs = performance.now() - began;
  const count = await countOf(system, kind.rows);
  const due = performance.now();
  await system.server.advanceClock(kind.afterMs ?? 3 * HOUR_MS, { purge: true });
  const deletingMs = performance.now() - due;
  assert.equal(await countOf(system, kind.rows), 0, "all have been deleted");
  const ratio = creatingMs / deletingMs;
  return {
    "created a second": shown((count * 1_000) / creatingMs),
    "deleted a second": shown((count * 1_000) / deletingMs),
    ratio: shown(ratio),
    goal: judged(ratio, atLeast(2)),
  };
}

export async function expiry() {
  for (const store of ["postgres", "embedded"]) {
    const table = {};
    for (const [name, kind] of Object.entries(KINDS)) {
      table[`${name}, ${store}`] = await RemoteSystem.use((system) =>
        createAndExpire(system, kind, store === "postgres"),
      );
    }
    console.table(table);
  }
}

async function rowCounts({ postgres }) {
  const tables = await postgres.query("SELECT relname FROM pg_stat_user_tables");
  const counts = await postgres.query(
    tables.map(([table]) => `SELECT '${table}', count(*) FROM ${table}`).join(" UNION ALL "),
  );
  const rows = counts.reduce((sum, [table, count]) => sum + (BOUNDED[table] ? 0 : Number(count)), 0);
  return { rows, ...Object.fromEntries(counts.map(([table, count]) => [`rows of ${table}`, Number(count)])) };
}

/** Files are left out, because one without a task is always kept for a day. */
export const level = () =>
  RemoteSystem.use(async (system) => {
    const kinds = [KINDS.streams, KINDS.tasks, KINDS.conversations, KINDS.messages];
    await start(system, { onPostgres: true, kinds, keptMs: 20_000 });
    let isOver = false;
    let created = 0;
    const running = together(NEAR.callers, async (caller) => {
      for (; !isOver; created += 1) {
        await Promise.all([
          kinds[caller % kinds.length].create(system, caller),
          sleep((1_000 * NEAR.callers) / PER_SECOND),
        ]);
      }
    });
    const samples = [];
    // The jobs run every 30 seconds, so this interval sees each part of their cycle.
    for (const end = Date.now() + MINUTES * 60_000; Date.now() < end;) {
      await Promise.race([running, sleep(13_000)]);
      samples.push({ created, MiB: residentKiB(system.server.process.pid) >> 10, ...(await rowCounts(system)) });
    }
    isOver = true;
    await running;
    const size = samples.length / 4;
    const table = {};
    for (const name of Object.keys(samples[0])) {
      const values = samples.map((sample) => sample[name]);
      const quarters = [0, 1, 2, 3].map((n) => Math.max(...values.slice(n * size, (n + 1) * size)));
      if (name.startsWith("rows of") && quarters[3] < SMALL_TABLE_ROWS) continue;
      const ratio = quarters[3] / quarters[1];
      const goal = name === "created" ? "" : (BOUNDED[name.replace("rows of ", "")] ?? judged(ratio, atMost(1.25)));
      table[name] = { ...quarters, "last to second": shown(ratio), goal };
    }
    console.log("The highest values in each quarter of the run:");
    console.table(table);
  });
