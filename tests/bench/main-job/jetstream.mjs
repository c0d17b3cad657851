// What a token of a resumable stream costs on Muster and on NATS JetStream, alternately. Each chat gets 50 tokens a
// second. The chats are open before the measurement begins, so the figures are those of the tokens alone.
//
//   node jetstream.mjs     BENCH_ROUNDS: 5 by default; BENCH_CHATS: 200; BENCH_TOKENS: 250 for each chat

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "../../harness/server.mjs";
import { generate, nowMs } from "./model.mjs";
import { shown } from "./report.mjs";
import { medians, quantile, together } from "./scenarios.mjs";
import { startJetStream, startMusterStreams } from "./stream-servers.mjs";
import { System } from "./systems.mjs";

const ROUNDS = Number(process.env.BENCH_ROUNDS ?? 5);
const CHATS = Number(process.env.BENCH_CHATS ?? 200);
const TOKENS_PER_CHAT = Number(process.env.BENCH_TOKENS ?? 250);
const WARM_UP_TOKENS_PER_CHAT = 25;
const GAP_MS = 20;

/** Writes `tokens` tokens to each chat, and gives the time that each token took to reach its reader. */
async function streamTokens(chats, tokens, keyPrefix) {
  await together(chats.length, async (chatIndex) => {
    // The chats are out of step, because a server could batch tokens that all arrived at the same moment.
    await sleep((chatIndex * GAP_MS) / chats.length);
    const { write } = chats[chatIndex];
    await generate({ tokens, gapMs: GAP_MS }, (content, tokenIndex) => write(content, `${keyPrefix}${tokenIndex}`));
  });

  await until("every token arrives", () => chats.every((chat) => chat.lagsMs.length >= tokens));
  for (const chat of chats) assert.equal(chat.lagsMs.length, tokens, "every token arrives once");

  return chats.flatMap((chat) => chat.lagsMs.splice(0));
}

/** Starts a server on an empty store with `start`, and gives its name and the figures of one round. */
async function measure(start) {
  const system = new System();
  try {
    const server = await start(system);
    const chats = [];
    for (let chatIndex = 0; chatIndex < CHATS; chatIndex += 1) {
      const lagsMs = [];
      const write = await server.openChat(chatIndex, (content) => lagsMs.push(nowMs() - Number(content)));
      chats.push({ write, lagsMs });
    }
    await streamTokens(chats, WARM_UP_TOKENS_PER_CHAT, "w");

    const cpuBeforeMs = system.cpuMs();
    const beganMs = nowMs();
    const lagsMs = await streamTokens(chats, TOKENS_PER_CHAT, "");
    const figures = {
      tokenCpuUs: ((system.cpuMs() - cpuBeforeMs) * 1_000) / lagsMs.length,
      tokensPerSecond: (lagsMs.length * 1_000) / (nowMs() - beganMs),
      lagMs: quantile(lagsMs, 0.5),
      slowLagMs: quantile(lagsMs, 0.99),
    };
    return { name: server.name, figures };
  } finally {
    await system.close();
  }
}

/** Prints each server's medians, and its CPU time as a ratio to that of `peer`. */
function report(contenders, peer) {
  const peerCpuUs = medians(peer.rounds, 3).tokenCpuUs;

  console.log(`\n${CHATS} chats of ${TOKENS_PER_CHAT} tokens; rounds: ${ROUNDS}\n`);
  console.log(`| | CPU a token, µs | CPU ratio to ${peer.name} | Tokens a second | Lag, p50, ms | Lag, p99, ms |`);
  console.log("| --- | --- | --- | --- | --- | --- |");
  for (const { name, rounds } of contenders) {
    const { tokenCpuUs, tokensPerSecond, lagMs, slowLagMs } = medians(rounds, 3);
    const ratio = (tokenCpuUs / peerCpuUs).toFixed(2);
    const cells = [name, shown(tokenCpuUs), ratio, shown(tokensPerSecond), shown(lagMs), shown(slowLagMs)];
    console.log(`| ${cells.join(" | ")} |`);
  }
}

if (![ROUNDS, CHATS, TOKENS_PER_CHAT].every((count) => Number.isInteger(count) && count >= 1)) {
  console.error("BENCH_ROUNDS, BENCH_CHATS and BENCH_TOKENS must be whole numbers of at least 1.");
  process.exit(2);
}

const peer = { start: startJetStream, rounds: [] };
const contenders = [
  { start: (system) => startMusterStreams(system, "durable"), rounds: [] },
  { start: (system) => startMusterStreams(system, "memory"), rounds: [] },
  peer,
];
for (let round = 0; round < ROUNDS; round += 1) {
  for (const contender of contenders) {
    const { name, figures } = await measure(contender.start);
    contender.name = name;
    contender.rounds.push(figures);
  }
}
report(contenders, peer);
process.exit();
