// A handler that hangs is reported, although its worker keeps the claim alive.

import assert from "node:assert/strict";
import { test } from "node:test";
import { until } from "../harness/server.mjs";
import { onNode, warningsOf } from "./lib/project.mjs";

const open = onNode();

// Each program shortens the hour after which its library reports a handler.
const PROGRAMS = {
  "worker.py": `
import asyncio
from muster_agents import Worker
from muster_agents._attempt import attempt

attempt._NO_PROGRESS_SECONDS = 4
worker = Worker(strict=True)

async def hang(task):
    while True:
        await asyncio.sleep(0.2)
        if task.text == "write":
            await task.write("a")

worker.task("unlimited")(hang)
worker.task("limited", timeout="1d")(hang)
worker.run()
`,
  "worker.mjs": `
import { setTimeout as sleep } from "node:timers/promises";
import { Worker } from "muster-agents";

const now = performance.now.bind(performance);
const worker = new Worker({ strict: true });
let runningCount = 0;

async function hang(task) {
  if (++runningCount === 3) performance.now = () => now() + 3_596_000;
  while (true) {
    await sleep(200);
    if (task.text === "write") await task.write("a");
  }
}

worker.task("unlimited", hang);
worker.task("limited", { timeoutMs: 86_400_000 }, hang);
await worker.run();
`,
};

for (const [name, source] of Object.entries(PROGRAMS)) {
  test(`${name} warns only of a silent handler without a timeout`, async (t) => {
    const project = await open(t);
    await (await project.startFile(name, source)).says(/Serving/);
    const limited = await project.client.submit("limited", "silence");
    const writing = await project.client.submit("unlimited", "write");
    const hung = await project.client.submit("unlimited", "silence");

    await until("the warning", async () => (await warningsOf(hung)).includes("no_progress"), 60_000);
    assert.equal((await hung.get()).status, "in_progress");
    assert.deepEqual([await warningsOf(limited), await warningsOf(writing)], [[], []]);
  });
}
