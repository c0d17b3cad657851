// An ordinary tenant beside a greedy one.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { fileURLToPath } from "node:url";
import { promised } from "./exact-times.mjs";
import { FROM_AFAR } from "./greedy.mjs";
import { modern, said } from "./mcp.mjs";
import { Fleet } from "./queues.mjs";
import { App } from "./realtime.mjs";
import { Server, sleep } from "./server.mjs";

/** Gives one round of work on each surface. Each step is passed to `step` with a function that gives its refusal. */
async function prepare(server, open) {
  const [fleet, app] = [await Fleet.make(server, open), await App.make(server)];
  await app.namespace("kept/", { history_messages: 10 });
  const worker = await fleet.worker();
  const refusal = ({ status, text, body }) => (status < 300 ? undefined : (text ?? JSON.stringify(body)));
  return async (step) => {
    const input = "x".repeat(100_000);
    if (
      !(await step("task", async () =>
        refusal(await fleet.ask(fleet.client, "POST", { capability: fleet.capability, input })),
      ))
    )
      return;
    let claim;
    await step("assignment", async () => void (claim = await worker.next()));
    await step("chunk", async () => (await worker.say("stream_chunk", claim, { content: "x" })).reason);
    await step("result", async () => (await worker.say("complete", claim, { output: 1 })).reason);
    await step("read", async () => refusal(await fleet.ask(fleet.client, `GET /${claim.task.id}`)));
    await step("MCP", async () => {
      const answer = await modern(server, worker.agent, "tools/call", {
        name: "list_my_tasks",
        arguments: { limit: 1 },
      });
      return refusal(answer) ?? (said(answer.message).failed ? answer.text : undefined);
    });
    await step("publish", async () => refusal(await app.call("POST", "/channels/kept/1/publish", { data: 1 })));
  };
}

/** Works for `ms` on a new node beside a load of greedy.mjs. Gives the refusals, and each step with its time. */
export async function beside(load, ms) {
  // On a busy machine, an unoptimised node can spend longer than the default timeout on encoding large responses.
  const timeout = load === "large answers by MCP" ? [`limits.handshake_timeout_ms=${promised(10_000)}`] : [];
  const [server, open] = [await Server.start({ set: [FROM_AFAR, ...timeout] }), []];
  const { url, ws, port, adminToken } = server;
  try {
    const round = await prepare(server, open);
    const env = { PATH: process.env.PATH, NODE: JSON.stringify({ url, ws, port, adminToken }) };
    const greedy = spawn(process.execPath, [fileURLToPath(new URL("greedy.mjs", import.meta.url)), load], {
      env,
      stdio: ["pipe", "pipe", "inherit"],
    });
    const exited = once(greedy, "exit");
    open.push(() => (greedy.stdin.end(), exited));
    await Promise.race([once(greedy.stdout, "data"), exited]);
    const [refusals, steps] = [[], []];
    const step = async (name, run) => {
      const began = performance.now();
      const refusal = await run();
      steps.push({ name, ms: performance.now() - began });
      if (refusal) refusals.push(`${name}: ${refusal}`);
      return !refusal;
    };
    for (const end = Date.now() + ms; Date.now() < end; await sleep(20)) await round(step);
    if (greedy.exitCode !== null) throw new Error(`${load}: the load has ended early`);
    return { refusals, steps };
  } finally {
    for (const close of open) await close();
    await server.end();
  }
}
