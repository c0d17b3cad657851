// A library refuses the records of another language before its handler runs, so the task is held. An undo
// can be written in any language.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { until } from "../harness/server.mjs";
import { failureOf, onNode } from "./lib/project.mjs";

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

  test("an undo gets the tuples, number keys and dates of another language as plain JSON", async (t) => {
    const project = await open(t, "python");
    const languages = Object.keys(NAMES);
    const undos = { book: [["undoing"]] };
    await Promise.all(languages.map((language) => project.worker({ language, capability: language, undos })));

    for (const own of ["python", "typescript"]) {
      for (const undo of languages.filter((language) => language !== own)) {
        const book = ["stepWith", { name: "book", undo }, [["tagged"]]];
        const task = await project.client.submit(own, "hello", { options: [book, ["fatal", "no"]] });
        await failureOf(task);
        const { task_id } = await until("the undo has completed", async () =>
          (await project.get(`/tasks/${task.id}/cleanups`)).cleanups.find((one) => one.task_status === "completed"),
        );
        const { output } = await project.get(`/tasks/${task_id}`, project.env.MUSTER_KEY);
        assert.deepEqual(output.result, [{ 1: "1970-01-01T00:00:00.000Z" }], `${own}, undone in ${undo}`);
      }
    }
  });
});
