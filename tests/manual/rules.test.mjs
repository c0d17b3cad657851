// The manual's rules and bulk actions, as they are printed.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { describe, test } from "node:test";
import { inRepository, parseBlocks } from "../harness/manual.mjs";
import { failureOf, onNode } from "../libraries/lib/project.mjs";

const WORKER = `from muster_agents import Worker
worker = Worker()
@worker.task("flaky")
async def flaky(task):
    raise TimeoutError("late")
worker.run()`;

describe("the guide to rules", () => {
  const open = onNode();

  test("sets its rules, and retries what has failed", async (t) => {
    const project = await open(t);
    await project.startFile("worker.py", WORKER);
    await failureOf(await project.client.submit("flaky", "Hi", { tags: { org: "acme" }, tries_max: 1 }));
    const blocks = parseBlocks(await readFile(inRepository("docs/rules.md"), "utf8")).map(({ code }) => code);
    const program = ["from muster_agents import Client", "muster = Client()", ...blocks, "print(len(failed), count)"];
    const { out } = await (await project.startFile("guide.py", program.join("\n"))).succeeds();
    assert.equal(out, "BulkResult(matching=1, done=1, refused=())\n1 1\n");
    const names = (await project.client.rules()).map(({ name }) => name);
    assert.deepEqual(names, ["per-org", "provider", "turns"]);
  });
});
