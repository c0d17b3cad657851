// An idle node's CPU with many schedules and with none; then a chat's first token while all of them fall due.
//
//   node schedules.mjs     BENCH_SCHEDULES: 100,000 by default

import { setTimeout as sleep } from "node:timers/promises";
import { nowMs } from "./model.mjs";
import { chat, firstToken, medians, quantile, request, together } from "./scenarios.mjs";
import { System } from "./systems.mjs";

const COUNT = Number(process.env.BENCH_SCHEDULES ?? 100_000);
const [IDLE_MS, IDLE_ROUNDS] = [30_000, 7];
const SWEEP_MS_MAX = 900_000;
const HOUR_MS = 3_600_000;

const pathOf = (user) => `/api/v1/schedules/digest?external_client=user-${user}`;

/** Each end user has a daily digest in a conversation. It goes to the chat's own queue and workers. */
function declare(system, due) {
  const task = { capability: "chat", input: { text: "Summarise my day", options: { tokens: 1 } } };
  const body = { cron: `0 ${due.getUTCHours()} * * *`, conversation: "daily", task };
  return together(50, async (first) => {
    for (let user = first; user < COUNT; user += 50) await request(system, pathOf(user), body, () => {}, "PUT");
  });
}

/** Rounds, since the node counts the new rows' bytes once more, and PostgreSQL vacuums them. Neither is a cost of idling. */
async function idle(empty, full) {
  const rounds = [];
  while (rounds.length < IDLE_ROUNDS) {
    const before = [empty.cpuMs(), full.cpuMs()];
    await sleep(IDLE_MS);
    rounds.push({ "idle CPU ms, none": empty.cpuMs() - before[0], [`with ${COUNT}`]: full.cpuMs() - before[1] });
  }
  return { ...rounds, median: medians(rounds, 0) };
}

async function whileDue(system, due) {
  const { server, key } = system;
  const quiet = (await firstToken(system)).firstTokenMs;
  await server.advanceClock(due - Date.now() - 1_000);
  // The store goes through one client's schedules in the order of their declaration.
  const hasRun = async (user) => (await server.ok("GET", pathOf(user), { key })).runs.length > 0;
  const haveAllRun = async () => (await together(200, (n) => hasRun(COUNT - 1 - n))).every(Boolean);
  const beganMs = nowMs();
  const times = [];
  while (!(times.length % 50 === 0 && (await hasRun(COUNT - 1)) && (await haveAllRun()))) {
    if (nowMs() - beganMs > SWEEP_MS_MAX) throw new Error("the schedules have not all run");
    times.push((await chat(system, { tokens: 1 }, `chat-${times.length % 100}`)).firstTokenMs);
    await sleep(20);
  }
  const figures = {
    "first token ms, quiet": quiet,
    "while due, p50": quantile(times, 0.5),
    p99: quantile(times, 0.99),
    max: quantile(times, 1),
    chats: times.length,
    "all started, s": (nowMs() - beganMs) / 1_000,
  };
  return Object.fromEntries(Object.entries(figures).map(([name, value]) => [name, Number(value.toFixed(1))]));
}

for (const store of ["embedded", "postgres"]) {
  const more = ["drills.enabled=true"];
  const start = (system) => system.startMuster({ onPostgres: store === "postgres", more });
  const due = new Date((Math.floor(Date.now() / HOUR_MS) + 2) * HOUR_MS);
  console.log(store);
  await System.measure(start, async (full) => {
    await declare(full, due);
    console.table(await System.measure(start, (empty) => idle(empty, full)));
    console.table(await whileDue(full, due));
  });
}
process.exit();
