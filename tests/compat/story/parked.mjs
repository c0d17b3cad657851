// Tasks that a worker of each library parks after a step, and that the same handler finishes with today's library.

import assert from "node:assert/strict";
import { answers, textOf } from "../../harness/conversations.mjs";
import { HOUR_MS } from "../../harness/time.mjs";
import { clockAt } from "../clock.mjs";
import { Parties, UNLISTED, identity } from "./parties.mjs";
import { LANGUAGES, notesOfWorker, scriptWorker } from "./workers.mjs";

/** Longer than the earlier parts of the story move the clock. */
const SLEEP_MS = 12 * HOUR_MS;

/** The handlers are scripts; tests/libraries/lib/script.mjs says what their instructions mean. */
const PAY = [
  "step",
  "pay",
  [
    ["note", "paid"],
    ["value", 40],
  ],
];
/** Neither has an id, so a replay has to recognise them by their arguments. */
const ASK = ["ask", "Which city? é😀"];
const CALL = ["call", "lookup", [["value", 1]]];
const SLEEP = ["sleep", SLEEP_MS];
const APPROVE = ["approve", "Refund 40 EUR?", "refund"];
const CASES = {
  question: { wait: ASK, waitingFor: ["input"], answer: "Lisbon", output: [40, "Lisbon"] },
  child: { wait: CALL, waitingFor: ["tasks"], output: [40, "found"] },
  sleep: { wait: SLEEP, waitingFor: ["time"], output: 40 },
  together: {
    wait: ["all", [APPROVE], [CALL], [SLEEP]],
    waitingFor: ["input", "tasks", "time"],
    answer: true,
    output: [40, [true, "found", null]],
  },
};

async function parkTask(parties, capability, { wait, waitingFor, answer, output }) {
  const options = [["write", "Before. "], PAY, wait, ["write", "After."]];
  const { id } = await parties.give({ capability, input: { options } });
  const parked = await parties.parked({ id });
  assert.deepEqual(parked.waiting_for, waitingFor);
  return { id, question: parked.questions?.[0]?.id, answer, output };
}

export async function fillParked(server, libraries) {
  const parties = await Parties.make(server, "lookup");
  async function parkAll(language) {
    const worker = identity(await parties.agent({ capabilities: [language], ...UNLISTED }));
    let tasks;
    const command = scriptWorker(language, libraries, { capability: language });
    const notes = await notesOfWorker({ server, command, libraries, key: worker.key }, async () => {
      tasks = await Promise.all(Object.values(CASES).map((one) => parkTask(parties, language, one)));
    });
    assert.equal(notes.length, tasks.length, "each handler has paid once");
    return { language, key: worker.key, tasks };
  }
  const workers = await Promise.all(LANGUAGES.map(parkAll));
  return {
    who: { parkedClient: parties.kept.client },
    asked: workers.flatMap(({ tasks }) => tasks.map(({ id }) => ["parkedClient", `/tasks/${id}`])),
    unfinished: { parties: parties.kept, workers, awakeAt: Date.now() + SLEEP_MS + HOUR_MS },
  };
}

const childrenOf = (parties, { id }) => parties.ok(parties.client, `GET ?parent_task_id=${id}`);

/** Answers a task's question and completes its child. Gives the children. */
async function endWaits(parties, task) {
  if (task.question) await parties.ok(parties.client, `POST /${task.id}/answers`, answers(task.question, task.answer));
  const children = await childrenOf(parties, task);
  for (const child of children) await parties.end(await parties.claim(child), "complete", { output: "found" });
  return children;
}

async function assertFinished(parties, task, children) {
  const ended = await parties.completed(task);
  assert.deepEqual(ended.output, task.output);
  const [turn] = await parties.ok(parties.client, `GET /${task.id}/history`);
  assert.equal(textOf(turn), "Before. After.");
  assert.equal((await childrenOf(parties, task)).length, children.length, "no child is created again");
}

export async function continueParked(server, { parties: kept, workers, awakeAt }, libraries) {
  const parties = Parties.on(server, kept);
  const children = new Map();
  for (const task of workers.flatMap(({ tasks }) => tasks)) children.set(task, await endWaits(parties, task));
  await server.advanceClock(SLEEP_MS);
  // A library compares the end of a sleep with its own clock.
  const env = clockAt(new Date(awakeAt));
  for (const { language, key, tasks } of workers) {
    const command = scriptWorker(language, libraries, { capability: language });
    const notes = await notesOfWorker({ server, command, libraries, key, env }, async () => {
      for (const task of tasks) await assertFinished(parties, task, children.get(task));
    });
    assert.deepEqual(notes, [], `the ${language} worker runs no step again`);
  }
}
