// How much of a core one Python worker needs for 200 chats at 50 tokens a second.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import { Server, sleep } from "../harness/server.mjs";
import { Project, PYTHON } from "../libraries/lib/project.mjs";
import { quantile, together } from "./main-job/scenarios.mjs";

const CHATS = 200;
const TOKENS = 750;
const ROUNDS = 3;

async function measure(client) {
  const cpuMs = async () => (await client.submit("cpu")).result();
  const [cpuBeforeMs, beganMs, lagsMs] = [await cpuMs(), Date.now(), []];
  await together(CHATS, async (index) => {
    await sleep(index * 2.1);
    for await (const text of (await client.submit("chat", { tokens: TOKENS })).textStream()) {
      lagsMs.push(
        ...text
          .trim()
          .split(" ")
          .map((dueMs) => Date.now() - dueMs),
      );
    }
  });
  const tookMs = Date.now() - beganMs;
  assert.equal(lagsMs.length, CHATS * TOKENS, "every token arrives once");
  return {
    cores: ((await cpuMs()) - cpuBeforeMs) / tookMs,
    "tokens a second": (lagsMs.length * 1_000) / tookMs,
    "token lag, p50, ms": quantile(lagsMs, 0.5),
    "token lag, p99, ms": quantile(lagsMs, 0.99),
  };
}

test("one Python worker carries 200 chats on less than one core", async (t) => {
  const server = await Server.start();
  t.after(() => server.end());
  const project = await Project.open(t, server);
  await project.start([PYTHON, path.join(import.meta.dirname, "chat_worker.py")]).says(/Serving/);
  const rounds = [];
  while (rounds.length < ROUNDS) rounds.push(await measure(project.client));
  const median = (name) =>
    quantile(
      rounds.map((round) => round[name]),
      0.5,
    );
  for (const name of Object.keys(rounds[0])) t.diagnostic(`${name}: ${Number(median(name).toPrecision(3))}`);
  // A single thread cannot exceed one core; if that were too little, it would fall behind.
  assert.ok(median("cores") < 1 && median("token lag, p99, ms") < 1_000);
});
