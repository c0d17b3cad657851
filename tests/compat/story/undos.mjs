// Steps with undos, and errors that a handler has caught. Each library of a release parks them, and today's goes on.
//
// The handlers are scripts, whose instructions tests/libraries/lib/script.mjs describes.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { clockAt, timeOf } from "../clock.mjs";
import { Parties } from "./parties.mjs";
import { LANGUAGES, notesOfWorker, scriptWorker } from "./workers.mjs";

const CAPABILITY = "script";
/** The undo returns what it was told about its step. With one slot, a handler parks at every wait. */
const SETTINGS = { capability: CAPABILITY, slots: 1, undos: { charge: [["undoing"]] } };

const GO = ["receive", "go"];
const EFFECT = ["effect", "charge"];
const charge = (...script) => ["stepWith", { name: "charge", undo: CAPABILITY }, script];
/** Gives "declined" only if the step's error has its own class and code, in a replay too. */
const DECLINED = [
  "catchIf",
  "class",
  [charge(EFFECT, ["decline", "class", "no funds"])],
  [["value", "declined"]],
  null,
];

const SCRIPTS = {
  toComplete: [charge(EFFECT), GO],
  toFail: [charge(EFFECT), GO, ["fatal", "out of stock"]],
  cancelled: [charge(EFFECT), GO],
  caught: [DECLINED, GO],
};

function workerOf(server, libraries, { language, parties }) {
  return { server, libraries, command: scriptWorker(language, libraries, SETTINGS), key: parties.provider.key };
}

async function fillLanguage(server, libraries, language) {
  const parties = await Parties.make(server, CAPABILITY);
  const left = { language, parties: parties.kept, tasks: {} };

  const effects = await notesOfWorker(workerOf(server, libraries, left), async () => {
    for (const [name, options] of Object.entries(SCRIPTS)) {
      const { id } = await parties.give({ input: { options } });
      await until(`${name} waits for its event`, async () => (await parties.parked({ id })).waiting_for[0] === "event");
      left.tasks[name] = { id, name };
    }
  });
  for (const task of Object.values(left.tasks)) {
    const { key, value } = effects.findLast((effect) => effect.task === task.id);
    task.charge = { key, result: value };
  }

  // The worker has gone, so the undo of this task stays queued.
  await parties.ok(parties.client, `POST /${left.tasks.cancelled.id}/cancel`);
  return left;
}

export async function fillUndos(server, libraries) {
  const part = { who: {}, asked: [], unfinished: [] };
  for (const language of LANGUAGES) {
    const left = await fillLanguage(server, libraries, language);
    const name = `${language}UndoClient`;
    part.who[name] = left.parties.client;
    for (const { id } of Object.values(left.tasks))
      part.asked.push([name, `/tasks/${id}/cleanups`], [name, `/tasks/${id}/steps`]);
    part.unfinished.push(left);
  }
  return part;
}

const cleanupsOf = async (parties, { id }) => (await parties.ok(parties.client, `GET /${id}/cleanups`)).cleanups;

async function assertUndone(parties, task) {
  const [undo, ...others] = await until(`the undo of ${task.name} has completed`, async () => {
    const cleanups = await cleanupsOf(parties, task);
    return cleanups[0]?.task_status === "completed" && cleanups;
  });
  assert.deepEqual(others, []);
  const { output } = await parties.ok(parties.provider, `GET /${undo.task_id}`);
  assert.deepEqual(output, task.charge, "the undo gets the key and the result of its step");
}

async function continueLanguage(server, libraries, left) {
  const parties = Parties.on(server, left.parties);
  const { toComplete, toFail, cancelled, caught } = left.tasks;
  for (const task of [toComplete, toFail, caught]) await parties.notify(task, "go", "went");

  const worker = { ...workerOf(server, libraries, left), env: clockAt(await timeOf(server)) };
  const effects = await notesOfWorker(worker, async () => {
    assert.deepEqual((await parties.completed(toComplete)).output, [toComplete.charge.result, "went"]);
    assert.deepEqual((await parties.completed(caught)).output, ["declined", "went"]);
    await parties.failed(toFail);
    for (const task of [toFail, cancelled]) await assertUndone(parties, task);
  });

  assert.deepEqual(effects, [], `the ${left.language} worker runs no step again`);
  const started = (await cleanupsOf(parties, toComplete)).filter(({ task_id }) => task_id);
  assert.deepEqual(started, [], "a completed task is not undone");
}

export async function continueUndos(server, unfinished, libraries) {
  for (const left of unfinished) await continueLanguage(server, libraries, left);
}
