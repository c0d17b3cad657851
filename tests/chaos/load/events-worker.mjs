// A process of the TypeScript library whose tasks receive their events, and return them in that order.

import { Worker } from "muster-agents";
import { sleep } from "../../harness/server.mjs";
import { agent, name, nodes, note } from "./pool-member.mjs";

async function handler(task) {
  const { count, atOnce, timeoutMs, hasUrl, ms } = task.input;
  if (hasUrl) note({ task: task.id, url: await task.url("paid") });
  const receive = () => task.receive("paid", timeoutMs ? { timeoutMs, default: null } : {});
  const bodies = [];
  while (bodies.length < count) {
    await task.step("work", () => sleep(ms));
    const events = await Promise.all(Array.from({ length: Math.min(atOnce, count - bodies.length) }, receive));
    bodies.push(...events.filter(Boolean).map(({ body }) => body));
  }
  return bodies;
}

process.stdin.on("end", () => process.exit()).resume();
// The library gives up on a node that it has never reached.
for (let n = name; ; n += 1) {
  const node = nodes[n % nodes.length];
  note({ node: node.name });
  const worker = new Worker({ url: node.ws.replace("ws", "http"), key: agent.key });
  await worker
    .task("orders", { slots: 10 }, handler)
    .serve()
    .catch(() => sleep(200));
}
