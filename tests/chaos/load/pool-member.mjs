// The connection of a worker's process: it moves to the next node when its own is lost, and repeats what was not answered.

import { once } from "node:events";
import { writeSync } from "node:fs";
import { Line } from "../../harness/queues.mjs";
import { sleep } from "../../harness/server.mjs";

export const { agent, nodes, name } = JSON.parse(process.env.WORKER);
let line;

/** Prints a line of JSON for the test. */
export function note(what) {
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

/** The reply, or undefined if the claim has ended. */
export async function push(event, payload) {
  for (; ; await sleep(200)) {
    const reply = await line.push(event, payload);
    if (!reply.reason) return reply;
    if (["claim_lost", "task_not_active"].includes(reply.reason)) return undefined;
    // Only the task's present worker may read it and add children.
    if (!payload.attempt && (reply.reason === "not_found" || reply.field === "parent_task_id")) return undefined;
    note({ refused: reply.reason });
  }
}

export const say = (event, { task, attempt }, more) => push(`task.${event}`, { task_id: task.id, attempt, ...more });

/** Calls `work` with each claim, until whoever started this process ends. */
export async function serve(work) {
  const claims = new Set();
  async function hold(claim) {
    claims.add(claim);
    await work(claim);
    claims.delete(claim);
  }
  process.stdin.on("end", () => process.exit()).resume();
  for (let n = name; ; n += 1) {
    const node = nodes[n % nodes.length];
    note({ node: node.name });
    const next = await Line.open(node, agent, { keeps: false }).catch(() => sleep(200));
    if (!next || next.socket.readyState > 1) continue;
    line = next.on("/task.assigned", hold);
    const closed = once(line.socket, "close").catch(() => undefined);
    const holding = [...claims].map(({ task, attempt }) => ({ task_id: task.id, attempt }));
    if ((await line.push("work.ready", { slots: 10, holding })).reason) line.close();
    await closed;
  }
}
