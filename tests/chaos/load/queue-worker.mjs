// A process that takes tasks, streams and completes them, and prints a line of JSON for what it begins and has finished.

import { once } from "node:events";
import { writeSync } from "node:fs";
import { Line } from "../../clients/lib/queues.mjs";
import { sleep } from "../../clients/lib/server.mjs";

const { agent, nodes, name } = JSON.parse(process.env.WORKER);
const claims = new Set();
let line;
function note(what) {
  for (;;) {
    try {
      return writeSync(1, `${JSON.stringify({ ...what, at: Date.now() })}\n`);
    } catch (error) {
      // The pipe is full while a busy test reads nothing. A worker that died of it would be a fault nobody recorded.
      if (error.code !== "EAGAIN") throw error;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 5);
    }
  }
}

/** Whether it was taken. */
async function say(event, claim, more) {
  for (; ; await sleep(200)) {
    const { reason } = await line.say(event, claim, more);
    if ([undefined, "claim_lost", "task_not_active"].includes(reason)) return !reason;
    note({ refused: reason });
  }
}

async function work(claim) {
  const { task: { id, input }, attempt } = claim;
  claims.add(claim);
  note({ begun: id, attempt });
  if (input.streams) await say("stream_chunk", claim, { content: `${attempt}`, idempotency_key: "0" });
  await sleep(input.ms);
  if (await say("complete", claim, { output: { name, attempt } })) note({ completed: id, attempt });
  claims.delete(claim);
}

// It ends with whoever started it.
process.stdin.on("end", () => process.exit()).resume();
for (let n = name; ; n += 1) {
  const node = nodes[n % nodes.length];
  note({ node: node.name });
  const next = await Line.open(node, agent, { keeps: false }).catch(() => sleep(200));
  if (!next || next.socket.readyState > 1) continue;
  line = next.on("/task.assigned", work);
  const closed = once(line.socket, "close").catch(() => undefined);
  const holding = [...claims].map(({ task, attempt }) => ({ task_id: task.id, attempt }));
  if ((await line.push("work.ready", { slots: 10, holding })).reason) line.close();
  await closed;
}
