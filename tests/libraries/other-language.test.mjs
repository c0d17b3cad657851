// A library refuses the records of another language before its handler runs, so the task is held.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { until } from "../harness/server.mjs";
import { onNode } from "./lib/project.mjs";

const NAMES = { python: "Python", typescript: "TypeScript", rust: "Rust" };
const SCRIPT = [
  ["note", "handler"],
  ["stepOf", "pay", [["note", "paid"]]],
  ["receive", "ship"],
];

describe("a task that a worker in another language takes over", { timeout: 300_000 }, () => {
  const open = onNode();

  for (const [own, other] of Object.entries({ python: "typescript", typescript: "rust", rust: "python" }))
    test(`${own}, then ${other}`, async (t) => {
      const project = await open(t, own);
      const first = await project.worker({ slots: 1 });
      const task = await project.submit(SCRIPT);
      await project.parked(task);
      await first.kill("SIGTERM");

      const port = await project.worker({ language: other });
      await task.notify("ship", "shipped");
      const { message } = await until("the task is held", async () => (await task.get()).hold);
      assert.ok(message.includes(`another language (${NAMES[own]}), so the ${NAMES[other]} library`), message);
      await port.kill("SIGTERM");
      assert.deepEqual(port.lines, []);

      await project.worker();
      assert.equal(await task.result(), "shipped");
      assert.deepEqual(project.notes(task), ["handler", "paid", "handler"]);
    });
});
