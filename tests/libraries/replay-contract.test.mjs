// Runs the test vectors of docs/protocol/replay-contract.md: each library writes the stated records, and replays them unchanged.

import assert from "node:assert/strict";
import { createHash, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";
import { inRepository } from "../harness/manual.mjs";
import { until } from "../harness/server.mjs";
import { answer, onNode } from "./lib/project.mjs";

const VECTORS = JSON.parse(readFileSync(inRepository("sdk/tests/operations.json"), "utf8"));
const NAMES = { python: "Python", typescript: "TypeScript", rust: "Rust" };

const digestOf = (text) => (text === null ? "?" : createHash("sha256").update(text).digest("hex").slice(0, 24));

/** Returns the task's other records once it is parked to receive this event. */
async function recordsAt(project, task, event) {
  await until(`it waits for "${event}"`, async () => (await task.steps()).some(({ name }) => name === event));
  await project.parked(task);
  const { records } = await project.get(`/tasks/${task.id}/replay`, project.env.MUSTER_KEY);
  // The server adds the outcome of a started child whenever that child ends.
  for (const record of records.records) delete record.outcome;
  return records.records.filter(({ name }) => name !== "recorded" && name !== "replayed");
}

function expectedRecords({ records, hashed }, language, written) {
  const generated = { idempotency_key: written[0]?.state.idempotency_key, first_result: written[0]?.result };
  const valueOf = (_, name) => generated[name] ?? digestOf(hashed[name][language]);
  return JSON.parse(JSON.stringify(records).replace(/<(\w+)>/g, valueOf));
}

/** A vector cannot state a time, so it states where `state.at` lies. A timer can fire a millisecond early. */
function withTime(record) {
  const { at } = record.state;
  return { ...record, at: record.started_ms < at && at <= record.ended_ms + 1 ? "while it ran" : at };
}

async function checkVector(project, vector) {
  const script = [...vector.script, ["receive", "recorded"], ["receive", "replayed"]];
  const task = await project.submit(script, { conversation: randomUUID() });
  if (vector.answer) await answer(task, vector.answer);
  if (vector.event) await task.notify(vector.event, 1);
  if (vector.message) await task.send(vector.message);

  const written = await recordsAt(project, task, "recorded");
  const expected = expectedRecords(vector, project.language, written);
  const statedFields = (record, index) =>
    Object.fromEntries(Object.keys(expected[index] ?? record).map((name) => [name, record[name] ?? null]));
  assert.deepEqual(written.map(withTime).map(statedFields), expected);
  for (const { state } of written) assert.deepEqual([state.language, state.format], [NAMES[project.language], 2]);

  await task.notify("recorded", 1);
  assert.deepEqual(await recordsAt(project, task, "replayed"), written);
  await task.notify("replayed", 1);
  await task.result();
}

describe("the replay contract", { timeout: 600_000 }, () => {
  const open = onNode();

  for (const language of Object.keys(NAMES))
    test(language, async (t) => {
      const project = await open(t, language);
      // A worker with one slot parks a waiting task at once.
      await project.worker({ slots: 1 });
      for (const [name, vector] of Object.entries(VECTORS)) await t.test(name, () => checkVector(project, vector));
    });
});
