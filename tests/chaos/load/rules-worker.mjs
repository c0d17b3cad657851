// A process that reports one request for each task that it takes, and prints each report before and after it is counted.

import { sleep } from "../../harness/server.mjs";
import { agent, nodes, note, say, serve } from "./pool-member.mjs";

async function report({ task, attempt }) {
  const request = { method: "POST", headers: { "x-api-key": agent.key } };
  const body = JSON.stringify({ id: `${attempt}`, amounts: { requests: 1 } });
  for (let n = 0; ; n += 1) {
    const url = `${nodes[n % nodes.length].ws.replace("ws", "http")}/api/v1/tasks/${task.id}/usage`;
    const answer = await fetch(url, { ...request, body, signal: AbortSignal.timeout(3_000) }).catch(() => ({}));
    await answer.arrayBuffer?.().catch(() => {});
    if (answer.ok) return;
    await sleep(200);
  }
}

await serve(async (claim) => {
  note({ begun: claim.task.id });
  await report(claim);
  note({ counted: claim.task.id });
  await sleep(claim.task.input.ms);
  await say("complete", claim);
});
