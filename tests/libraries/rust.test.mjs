// The table of cases in lib/, against the Rust library. Some have two sizes (harness/size.mjs).

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { COMMANDS, onNode } from "./lib/project.mjs";
import { runTable } from "./lib/table.mjs";

runTable("rust");

describe("the deprecated TaskLogger", () => {
  const open = onNode();

  test("TaskLogger stores no text that its logger redacts", async (t) => {
    const project = await open(t, "rust");
    const worker = project.start([...COMMANDS.rust, "redacting"]);
    const task = await project.submit([]);
    await task.result();
    await worker.says(/trying \[redacted\]/);

    const lines = await project.get(`/tasks/${task.id}/logs`, project.env.MUSTER_KEY);
    const [note, ...others] = lines.map(({ message }) => message);
    assert.match(note, /^\[This line from \S+redacting\.rs:\d+ is not stored.*Call `log_to_task`/);
    assert.deepEqual(others, ["rejected [redacted]"]);
    assert.doesNotMatch(JSON.stringify(lines), /hunter2/);
  });
});
