// The table of cases in lib/, against the Rust library. Some have two sizes (harness/size.mjs).

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { COMMANDS, onNode } from "./lib/project.mjs";
import { runTable } from "./lib/table.mjs";

runTable("rust");

describe("the deprecated TaskLogger", () => {
  const open = onNode();

  test("TaskLogger stores what its logger passes on, and warns if it has to store a line itself", async (t) => {
    const project = await open(t, "rust");
    const worker = project.start([...COMMANDS.rust, "redacting"]);
    const task = await project.submit([]);
    await task.result();
    await worker.says(/`TaskLogger` stores lines with their task before your logger redacts them/);

    const lines = await project.get(`/tasks/${task.id}/logs`, project.env.MUSTER_KEY);
    const messages = lines.map(({ message }) => message);
    assert.deepEqual(messages, ["trying the password", "rejected [redacted]"]);
  });
});
