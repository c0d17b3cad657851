// The node's CPU for a token at each door, against a token by server-sent events.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import http from "node:http";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { Chat } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { sleep } from "../harness/server.mjs";
import { quantile, together } from "./main-job/scenarios.mjs";

const CHATS = 100;
const TOKENS = 200;
const TOKEN_EVERY_MS = 20;
const ROUNDS = Number(process.env.TEST_ROUNDS ?? 5);
const RATIO_MAX = 1.3;
const CHUNKS = {
  "plain text": { content: "word~" },
  "text with an id, as the relay writes it": { part: { type: "text", id: "0", text: "word~" } },
};
const world = onQueues();

const message = { id: "m", role: "user", content: "hi", parts: [{ type: "text", text: "hi" }] };
/** The path and the body of a request that streams one answer. */
const READERS = {
  "server-sent events": async (fleet, id) => [
    `/api/v1/tasks/${(await new Chat(fleet, id).send("hi")).id}/stream?parts=true`,
  ],
  "AI SDK": ({ capability }, id) => [`/ai-sdk/${capability}`, { id, messages: [message] }],
  "AG-UI": ({ capability }, threadId) => [`/ag-ui/${capability}`, { threadId, runId: "r", messages: [message] }],
  A2A: ({ capability }, messageId) => [
    `/a2a/${capability}`,
    {
      jsonrpc: "2.0",
      id: 1,
      method: "SendStreamingMessage",
      params: { message: { messageId, parts: [{ text: "hi" }] } },
    },
  ],
  OpenAI: ({ capability }) => ["/openai/v1/chat/completions", { model: capability, messages: [message], stream: true }],
};

function cpuNs() {
  const threads = `/proc/${world.server.process.pid}/task`;
  return readdirSync(threads).reduce(
    (sum, thread) => sum + parseInt(readFileSync(`${threads}/${thread}/schedstat`, "utf8")),
    0,
  );
}

/** Microseconds a token, from the worker's socket to the reader's. Opening and ending the tasks is left out. */
async function measure(fleet, line, reader, chunk) {
  const read = async () => {
    const [path, body] = await reader(fleet, crypto.randomUUID());
    const options = {
      method: body ? "POST" : "GET",
      headers: { authorization: `Bearer ${fleet.client.key}`, accept: "text/event-stream" },
    };
    return {
      body: text(
        await new Promise((resolve) => http.request(fleet.node.url + path, options, resolve).end(JSON.stringify(body))),
      ),
    };
  };
  const [responses, claims] = [await Promise.all(Array.from({ length: CHATS }, read)), []];
  while (claims.length < CHATS) claims.push(await line.next());
  const [before, began] = [cpuNs(), performance.now()];
  await together(CHATS, async (index) => {
    for (let token = 0; token < TOKENS; token++) {
      await sleep(began + (token + index / CHATS) * TOKEN_EVERY_MS - performance.now());
      await line.say("stream_chunk", claims[index], chunk);
    }
  });
  const spent = cpuNs() - before;
  await Promise.all(claims.map((claim) => line.say("complete", claim)));
  for (const { body } of responses) {
    // A2A's last update repeats the whole answer.
    const deltas = (await body).replace(/^.*"lastChunk":true.*$/m, "");
    assert.equal(deltas.split("word~").length - 1, TOKENS);
  }
  return spent / 1_000 / (CHATS * TOKENS);
}

for (const [title, chunk] of Object.entries(CHUNKS)) {
  test(`${title}: a door costs at most ${RATIO_MAX} times as much`, async (t) => {
    const fleet = await world.fleet();
    const [line, rounds] = [await fleet.worker({ slots: CHATS }), []];
    while (rounds.length < ROUNDS) {
      const round = [];
      for (const reader of Object.values(READERS)) round.push(await measure(fleet, line, reader, chunk));
      rounds.push(round);
    }
    const ratios = Object.keys(READERS).map((name, place) => {
      const ratio = quantile(
        rounds.map((round) => round[place] / round[0]),
        0.5,
      );
      t.diagnostic(
        `${name}: ${quantile(
          rounds.map((round) => round[place]),
          0.5,
        ).toFixed(1)} µs, ratio ${ratio.toFixed(2)}`,
      );
      return ratio;
    });
    assert.ok(Math.max(...ratios) <= RATIO_MAX);
  });
}
