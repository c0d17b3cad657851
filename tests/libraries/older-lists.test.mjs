// A task that an older library began keeps that library's message lists, since they may be in its steps' digests.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";
import { Records } from "../../sdk/typescript/dist/worker/replay/records.js";
import { readHistory } from "../../sdk/typescript/dist/worker/task.js";
import { inRepository } from "../harness/manual.mjs";
import { EXAMPLES } from "./lib/history-examples.mjs";
import { PYTHON } from "./lib/project.mjs";

const TURNS = EXAMPLES.filter(({ title }) => /attachment's name|denial has its reason/.test(title)).flatMap(
  ({ turns }) => turns,
);

const IN_PYTHON = `
import asyncio, json, sys
from unittest.mock import AsyncMock, Mock
from muster_agents._replay.records import Records
from muster_agents._worker import task
record, turns = json.load(sys.stdin)
records, own = Records([record], {}), Mock()
records.put(record["key"], {"status": "completed", "state": None})
own._attempt.replay.records = Records(records.take_pending(), {})
task.read_turns, task.transfers_of = AsyncMock(return_value=turns), Mock()
print(json.dumps(asyncio.run(task.Task.history(own)).ai_sdk()))`;

/** Each finishes the task's only record, and returns the list that the next replay gets. */
const LISTS = {
  Python(record) {
    const options = { input: JSON.stringify([record, TURNS]), env: { PYTHONPATH: inRepository("sdk/python/src") } };
    return String(execFileSync(PYTHON, ["-c", IN_PYTHON], options));
  },
  async TypeScript(record) {
    const records = new Records([record]);
    records.put(record.key, { status: "completed", state: undefined });
    const attempt = {
      api: { turns: () => TURNS },
      task: { id: "t" },
      replay: { records: new Records(records.takePending()) },
    };
    return JSON.stringify((await readHistory(attempt, {}, { loadTurns: (turns) => turns })).aiSdk());
  },
};

for (const [language, listOf] of Object.entries(LISTS))
  test(`${language}: only a task of this library gets file names and reasons for denials`, async () => {
    const record = { key: "/call#1", number: 1, revision: 1, status: "waiting" };
    assert.match(await listOf({ ...record, state: { language } }), /logo\.png.*Too much/);
    assert.doesNotMatch(await listOf(record), /logo\.png|Too much/);
  });
