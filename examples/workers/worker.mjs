// Shouts the words of `input.text`, one by one. Start several and kill any: another goes on where it stopped.

import { setTimeout as sleep } from "node:timers/promises";
import { Socket } from "phoenix";
import WebSocket from "ws";

const { MUSTER_URL = "http://localhost:4000", MUSTER_KEY, MUSTER_AGENT_ID } = process.env;
const socket = new Socket(`${MUSTER_URL.replace("http", "ws")}/socket/agent`, { transport: WebSocket, params: { api_key: MUSTER_KEY } });
const channel = socket.channel(`agent:${MUSTER_AGENT_ID}`);
const claims = new Set();
/** Says it again until it is taken; gives nothing if the claim is over. */
async function push(event, payload) {
  for (; ; await sleep(1000)) {
    const reply = await new Promise((done) => channel.push(event, payload()).receive("ok", done).receive("error", done).receive("timeout", () => done()));
    if (reply && !reply.reason) return reply;
    if (["claim_lost", "task_not_active"].includes(reply?.reason)) return undefined;
    console.error(event, reply ?? "no answer");
  }
}

channel.on("task.assigned", async ({ task, attempt, last_seq }) => {
  const claim = { task_id: task.id, attempt };
  claims.add(claim);
  const words = String(task.input?.text ?? "").toUpperCase().split(" ");
  for (let n = last_seq; n < words.length; n += 1) {
    if (!(await push("task.stream_chunk", () => ({ ...claim, content: `${words[n]} `, resume: true, idempotency_key: `${n}` })))) break;
    await sleep(200);
  }
  await push("task.complete", () => ({ ...claim, output: { words: words.length } }));
  claims.delete(claim);
});
socket.onError(({ message }) => console.error(message));
socket.connect();
channel.join().receive("ok", () => push("work.ready", () => ({ slots: 4, holding: [...claims] }))).receive("error", console.error);
