// A task with records of format 0 or 1 gets the events and message lists of that format, which may be in its digests.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import { until } from "../harness/server.mjs";
import { onNode } from "./lib/project.mjs";

const RECORDS = new URL("../../sdk/typescript/dist/worker/replay/records.js", import.meta.url);
const NAMES = { python: "Python", typescript: "TypeScript", rust: "Rust" };

/** A TypeScript worker whose records have no format number and name this language, or none. */
function oldWorker(language) {
  const patch = `
import { Records } from "${RECORDS}";
const { takePending } = Records.prototype;
const origin = { language: ${JSON.stringify(language)}, format: undefined };
Records.prototype.takePending = function () {
  return takePending.call(this).map((record) => ({ ...record, state: { ...record.state, ...origin } }));
};`;
  return { language: "typescript", env: { NODE_OPTIONS: `--import=data:text/javascript;base64,${btoa(patch)}` } };
}

const inLatin1 = (text) => `data:text/plain;base64,${btoa(text)}`;
const CONTEXT = [
  {
    role: "user",
    parts: [
      { type: "file", media_type: "text/plain", url: inLatin1("Menü") },
      { type: "file", media_type: "image/png", url: "https://example.com/a", name: "logo.png" },
    ],
  },
  {
    role: "assistant",
    parts: [
      { type: "tool_call", id: "read", name: "read", arguments: "{}" },
      { type: "tool_result", call: "read", output: [inLatin1("Tür ".repeat(300))] },
      { type: "tool_call", id: "pay", name: "pay", arguments: "{}" },
      { type: "wait", questions: [{ id: "q", kind: "approval", call: "pay" }] },
      { type: "answer", question: "q", value: false, reason: "Too much" },
      { type: "tool_result", call: "pay", denied: true },
    ],
  },
];
const SCRIPT = [
  ["url", "body"],
  ["url", "query"],
  ["all", [["receive", "body"]], [["query", "query"]]],
  ["query", "query"],
  ["history"],
];

async function parkedTask(project) {
  const task = await project.submit(SCRIPT, { conversation: randomUUID(), context: CONTEXT });
  await project.parked(task);
  await until("both URLs", () => project.notes(task).length >= 2);
  return task;
}

/** The task parks again before it ends, so the values come from records that today's library has rewritten. */
async function valuesOf(project, task) {
  const [bodyUrl, queryUrl] = project.notes(task);
  const post = async (url, body) => assert.equal((await fetch(url, { method: "POST", body })).status, 200);
  await post(bodyUrl, Buffer.from('"café"', "latin1"));
  await post(`${queryUrl}?n=1`);
  await until("the next wait", async () => (await task.steps()).filter(({ name }) => name === "query").length === 2);
  await project.parked(task);
  await post(`${queryUrl}?n=2`);
  const [events, laterQuery, { aiSdk }] = await task.result();
  const listed = [...new Set(JSON.stringify(aiSdk).match(/Men.|T.r|logo\.png|Too much/g))];
  return { events, laterQuery, listed };
}

/** A worker with one slot parks a waiting task at once. */
async function parkedBy(project, settings) {
  const worker = await project.worker({ ...settings, slots: 1 });
  const task = await parkedTask(project);
  await worker.kill("SIGTERM");
  return task;
}

describe("a task keeps the values of its records' format", { timeout: 300_000 }, () => {
  const open = onNode();

  for (const [language, name] of Object.entries(NAMES))
    test(language, async (t) => {
      const project = await open(t, language);
      const inFormat0 = await parkedBy(project, oldWorker(undefined));
      const inFormat1 = await parkedBy(project, oldWorker(name));

      await project.worker({ slots: 1 });
      assert.deepEqual(await valuesOf(project, inFormat0), {
        events: [null, ""],
        laterQuery: "n=2",
        listed: ["Men\ufffd", "T\ufffdr"],
      });
      assert.deepEqual(await valuesOf(project, inFormat1), {
        events: ["café", "n=1"],
        laterQuery: "n=2",
        listed: ["Menü", "logo.png", "Tür", "Too much"],
      });
      // The server states no charset for a file in a tool's output.
      assert.deepEqual(await valuesOf(project, await parkedTask(project)), {
        events: ["café", "n=1"],
        laterQuery: "n=2",
        listed: ["Menü", "logo.png", "T\ufffdr", "Too much"],
      });
    });
});
