// The manual's rules, usage and bulk actions, as they are printed.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { codeBlocks } from "../harness/manual.mjs";
import { until } from "../harness/server.mjs";
import { failureOf, onNode } from "../libraries/lib/project.mjs";

const WORKER = `from types import SimpleNamespace
from muster_agents import Worker
worker = Worker()
async def model(text): return SimpleNamespace(text=text, tokens=1840)
@worker.task("flaky")
async def flaky(task): raise TimeoutError("late")
`;

describe("the guide to rules", () => {
  const open = onNode();

  test("sets its rules, counts usage, and retries what has failed", async (t) => {
    const project = await open(t);
    const blocks = (await codeBlocks("docs/rules.md")).map(({ code }) => code);
    const [handler] = blocks.splice(
      blocks.findIndex((code) => code.includes("@worker")),
      1,
    );
    await project.startFile("worker.py", `${WORKER}${handler}\nworker.run()`);
    await failureOf(await project.client.submit("flaky", "Hi", { tags: { org: "acme" }, tries_max: 1 }));
    const program = ["from muster_agents import Client", "muster = Client()", ...blocks, "print(len(failed), count)"];
    const { out } = await (await project.startFile("guide.py", program.join("\n"))).succeeds();
    assert.equal(out, "BulkResult(matching=1, done=1, refused=())\n1 1\n");
    const names = (await project.client.rules()).map(({ name }) => name);
    assert.deepEqual(names, ["daily", "jobs", "one-deploy", "per-buyer", "per-org", "provider", "turns"]);
    const isDone = async () => (await project.client.tasks({ status: "completed" })).length === 2;
    await until("both have completed", isDone);
    const [, { value, amounts }] = await project.client.usage({ per: "org" });
    assert.deepEqual([value, amounts], ["acme", { cost: "0.0368", requests: "1", tokens: "1840" }]);
  });
});
