// Cleanups that a sticky worker of each library of a release defers, and that another worker runs with today's library.
//
// The handlers are scripts, whose instructions tests/libraries/lib/script.mjs describes.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { clockAt, timeOf } from "../clock.mjs";
import { Parties } from "./parties.mjs";
import { LANGUAGES, notesOf, notesOfWorker, scriptWorker } from "./workers.mjs";

const CAPABILITY = "script";

const SCRIPT = [
  ["defer", [["note", "always"], ["outcome"]]],
  ["defer", [["note", "compensation"]], "unsuccessful"],
  ["deferWhile", [["note", "withdrawn before the wait"]], null, []],
  ["deferWhile", [["note", "withdrawn after the wait"]], null, [["receive", "go"]]],
  ["moved"],
];
/** Cleanups run newest first. A cancelled task never gets to withdraw its last one. */
const NOTES_AFTER_CANCELLATION = ["withdrawn after the wait", "compensation", "always"];

function workerOf(server, libraries, { language, parties }, name) {
  const command = scriptWorker(language, libraries, { capability: CAPABILITY, slots: 1, sticky: true, name });
  return { server, libraries, command, key: parties.provider.key };
}

async function fillLanguage(server, libraries, language) {
  const parties = await Parties.make(server, CAPABILITY);
  const left = { language, parties: parties.kept, tasks: {} };

  await notesOfWorker(workerOf(server, libraries, left, "old-worker"), async () => {
    for (const name of ["toComplete", "toCancel", "cancelled"]) {
      const { id } = await parties.give({ input: { options: SCRIPT } });
      await parties.parked({ id });
      left.tasks[name] = { id };
    }
  });

  // The worker has gone, so the cleanups of this task stay queued.
  await parties.ok(parties.client, `POST /${left.tasks.cancelled.id}/cancel`);
  return left;
}

export async function fillCleanups(server, libraries) {
  const part = { who: {}, asked: [], unfinished: [] };
  for (const language of LANGUAGES) {
    const left = await fillLanguage(server, libraries, language);
    const name = `${language}CleanupClient`;
    part.who[name] = left.parties.client;
    for (const { id } of Object.values(left.tasks))
      part.asked.push([name, `/tasks/${id}/cleanups`], [name, `/tasks/${id}/timeline`]);
    part.unfinished.push(left);
  }
  return part;
}

/** Waits until `count` cleanups of a task have completed, and returns their tasks. */
function completedCleanups(parties, task, count) {
  return until(`${count} cleanups of ${task.id} have completed`, async () => {
    const completed = [];
    const { cleanups } = await parties.ok(parties.client, `GET /${task.id}/cleanups`);
    for (const { task_id } of cleanups) {
      const cleanup = task_id && (await parties.ok(parties.provider, `GET /${task_id}`));
      if (cleanup?.status === "completed") completed.push(cleanup);
    }
    return completed.length >= count && completed;
  });
}

async function continueLanguage(server, libraries, left) {
  const parties = Parties.on(server, left.parties);
  const { toComplete, toCancel, cancelled } = left.tasks;
  await parties.notify(toComplete, "go");
  await parties.ok(parties.client, `POST /${toCancel.id}/cancel`);

  const cases = [
    { task: toComplete, status: "completed", notes: ["always"] },
    { task: toCancel, status: "cancelled", notes: NOTES_AFTER_CANCELLATION },
    { task: cancelled, status: "cancelled", notes: NOTES_AFTER_CANCELLATION },
  ];
  const worker = { ...workerOf(server, libraries, left, "new-worker"), env: clockAt(await timeOf(server)) };
  const lines = await notesOfWorker(worker, async () => {
    assert.equal((await parties.completed(toComplete)).output, true, "the task knows that it has moved");
    for (const one of cases) one.cleanups = await completedCleanups(parties, one.task, one.notes.length);
  });

  for (const { task, status, notes, cleanups } of cases) {
    const ofThisTask = lines.filter((line) => cleanups.some(({ id }) => id === line.task));
    const printed = ofThisTask.map(({ note }) => note);
    assert.deepEqual(printed, notes, `the cleanups of a ${status} task in ${left.language}`);

    const reporter = cleanups.find((cleanup) => notesOf(lines, cleanup).includes("always"));
    assert.deepEqual(reporter.output.slice(0, 2), [task.id, status]);
  }
  assert.equal(lines.length, cases.flatMap(({ notes }) => notes).length, "no other cleanup runs");
}

export async function continueCleanups(server, unfinished, libraries) {
  for (const left of unfinished) await continueLanguage(server, libraries, left);
}
