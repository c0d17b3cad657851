// Tasks with step records of every kind, which each library of a release parks or fails and today's library finishes.

import assert from "node:assert/strict";
import { Chat, textOf } from "../../harness/conversations.mjs";
import { Files } from "../../harness/files.mjs";
import { until } from "../../harness/server.mjs";
import { clockAt, timeOf } from "../clock.mjs";
import { postCallback } from "./events.mjs";
import { Parties } from "./parties.mjs";
import { CALLBACK, CASES, FIRST_TURN, WAIT_MS, backgroundTurn } from "./step-scripts.mjs";
import { LANGUAGES, notesOf, notesOfWorker, scriptWorker } from "./workers.mjs";

const SETTINGS = { capability: "script", slots: 30, version: 1 };
const TAGS = { story: "records" };
const KINDS = ["approval", "branch", "call", "event", "message", "question", "race", "sleep", "step"];
const STATUSES = ["caught", "completed", "failed", "running", "waiting", "withdrawn"];
const TITLE = "Renamed by the client";

const stepsOf = (parties, { id }) => parties.ok(parties.client, `GET /${id}/steps?limit=100`);
const childrenOf = (parties, { id }) => parties.ok(parties.client, `GET ?parent_task_id=${id}`);
/** Idempotency keys and callback URLs, which a handler prints again and which must not change. */
const isStable = (note) => /^(key |http:)/.test(note);

/** Waits until a task and its open children are parked. On a busy machine, a task may also park at a short wait. */
function parkedWithChildren(parties, task, waitingFor, waitsAt) {
  return until(`${task.name} waits for ${waitingFor}`, async () => {
    const before = await parties.parked(task);
    const open = (await childrenOf(parties, task)).filter(({ status }) => !["completed", "failed"].includes(status));
    if (!open.every(({ waiting_for }) => waiting_for?.includes("event"))) return false;
    if (waitingFor.includes("tasks") && open.length === 0) return false;
    if (waitsAt && (await stepsOf(parties, task)).at(-1).name !== waitsAt) return false;
    return waitingFor.every((reason) => before.waiting_for.includes(reason));
  });
}

async function beginCase(parties, name, { script, terms, message, events = {}, answers = [], ...expected }) {
  const { id } = await parties.give({ input: { options: script }, tags: TAGS, ...terms });
  const task = { id, name, ...expected };
  if (message) await parties.ok(parties.client, `POST /${id}/messages`, { content: message });
  for (const [event, body] of Object.entries(events)) await parties.notify(task, event, body);
  for (const answer of answers) await parties.answer(task, answer);
  await (task.waitingFor ? parkedWithChildren(parties, task, task.waitingFor, task.waitsAt) : parties.failed(task));
  if (task.isCancelled) await parties.ok(parties.client, `POST /${id}/cancel`);
  return task;
}

async function beginTurn(parties, name, waitingFor) {
  const chat = new Chat(parties, name);
  await chat.exchange("Hello", { options: FIRST_TURN });
  const { id } = await chat.send("Go on", { options: backgroundTurn(!waitingFor && name), tags: TAGS });
  const turn = { id, name, waitingFor, isTurn: true };
  const [child] = await until("a started child", async () => {
    const children = await childrenOf(parties, turn);
    return children.length > 0 && children;
  });
  // A failure cancels the child, which must have recorded its step by then.
  await parties.parked(child);
  await parties.notify(turn, "started");
  await (waitingFor ? parkedWithChildren(parties, turn, waitingFor, "go") : parties.failed(turn));
  await chat.ok("PATCH", { title: TITLE });
  return turn;
}

async function fillLanguage(server, libraries, language) {
  const parties = await Parties.make(server, SETTINGS.capability);
  const command = scriptWorker(language, libraries, SETTINGS);
  let tasks;
  const notes = await notesOfWorker({ server, command, libraries, key: parties.provider.key }, async () => {
    const cases = Object.entries(CASES).map(([name, one]) => beginCase(parties, name, one));
    tasks = await Promise.all([...cases, beginTurn(parties, "parkedTurn", ["event"])]);
    // This turn comes afterwards, because both turns declare and delete the same schedule.
    tasks.push(await beginTurn(parties, "failedTurn"));
  });
  for (const task of tasks) {
    task.stableNotes = [...new Set(notesOf(notes, task).filter(isStable))];
    task.steps = await stepsOf(parties, task);
  }
  const all = (field) => [...new Set(tasks.flatMap(({ steps }) => steps.map((step) => step[field])))].sort();
  assert.deepEqual([all("kind"), all("status")], [KINDS, STATUSES], `the ${language} library has written every record`);
  return { language, parties: parties.kept, tasks };
}

export async function fillStepRecords(server, libraries) {
  const [who, asked, unfinished] = [{}, [], []];
  for (const language of LANGUAGES) {
    const left = await fillLanguage(server, libraries, language);
    const name = `${language}Worker`;
    who[name] = left.parties.provider;
    for (const { id } of left.tasks.filter((task) => task.text))
      asked.push(...["/steps?limit=100", "/steps/1", "/logs", "/usage"].map((path) => [name, `/tasks/${id}${path}`]));
    unfinished.push(left);
  }
  return { who, asked, unfinished };
}

/** Ends a task's own waits, or retries it. Returns the case with the id of the task that continues. */
async function resume(parties, task) {
  if (!task.waitingFor || task.isCancelled)
    return { ...task, isRetry: true, id: (await parties.retry(task, task.from)).id };
  if (task.answer) await parties.answer(task, task.answer);
  for (const url of task.stableNotes.filter((note) => note.startsWith("http:")))
    assert.ok((await postCallback(parties.node, url, CALLBACK)) < 300);
  return task;
}

/** An operation that ran again would have other times, or a second record. */
async function assertRecordsKept(parties, task) {
  const steps = await stepsOf(parties, task);
  const essence = ({ kind, name, status, tries, started_at, duration_ms, left_behind }) => {
    return { kind, name, status, tries, started_at, duration_ms, left_behind };
  };
  const kept = task.steps.filter(({ name }) => name !== task.dropped);
  // A retry continues the children that have failed, so it makes their calls again.
  const isFinal = ({ kind, status }) =>
    status === "completed" || (status === "caught" && !(task.isRetry && kind === "call"));
  for (const then of kept.filter(isFinal))
    assert.deepEqual(essence(steps.find(({ number }) => number === then.number) ?? {}), essence(then));
  assert.equal(steps.length, kept.length + (task.newRecords ?? 0), `the number of records of ${task.name}`);
}

async function assertCaseFinished(parties, task) {
  const { output } = await parties.completed(task);
  // The attempt in which the release made a file depends on the machine's load.
  assert.deepEqual(JSON.parse(JSON.stringify(output).replace(/attempt \d+/, "attempt <n>")), task.output);
  if (task.text) assert.equal(textOf((await parties.history(task))[0]), task.text);
  // A recording has the usage that its own release would have counted.
  const usage = task.usage && CASES[task.name].usage;
  if (usage) assert.deepEqual((await parties.ok(parties.client, `GET /${task.id}/usage`)).own, usage);
}

async function assertTurnFinished(parties, turn) {
  const [state, child, file, schedule, names, wasDeleted] = (await parties.completed(turn)).output;
  assert.deepEqual([state, schedule.name, names, wasDeleted], [7, "reminder", ["reminder"], true]);
  assert.deepEqual((await parties.completed({ id: child })).output, [40, "went"]);
  assert.equal((await childrenOf(parties, turn)).length, 1, "the child is started once");
  assert.equal(String(await new Files(parties.node, parties.client).read(file)), "Written in attempt 1");
  const chat = new Chat(parties, turn.name);
  assert.equal((await chat.ok("GET")).title, TITLE, "the title is not set again");
  if (!turn.waitingFor) return;
  const posted = (await chat.turns()).filter(({ is_instruction }) => is_instruction);
  assert.equal(posted.length, 1, "the instruction is posted once");
  assert.equal((await parties.completed(posted[0])).output, 8);
}

async function continueLanguage(server, libraries, { language, parties: kept, tasks: left }) {
  const parties = Parties.on(server, kept);
  const tasks = [];
  for (const task of left) tasks.push(await resume(parties, task));
  const go = () =>
    server.ok("POST", "/api/v1/events", {
      key: kept.client.key,
      body: { tags: TAGS, name: "go", body: "went", key: "go" },
    });
  await go();
  const worker = {
    command: scriptWorker(language, libraries, SETTINGS),
    key: kept.provider.key,
    env: clockAt(await timeOf(server)),
    markers: tasks.map(({ name }) => `once-${name}`),
  };
  const notes = await notesOfWorker({ server, libraries, ...worker }, async () => {
    // A retry continues its cancelled child as a new task, which has missed the event.
    for (const task of tasks.filter(({ isCancelled, isTurn }) => isCancelled || isTurn))
      await until(`${task.name} has its child`, async () => (await childrenOf(parties, task)).length > 0);
    await go();
    for (const task of tasks) {
      await (task.isTurn ? assertTurnFinished : assertCaseFinished)(parties, task);
      await assertRecordsKept(parties, task);
    }
  });
  const nameOf = (id) => tasks.find((task) => task.id === id)?.name ?? "a child";
  assert.deepEqual(
    notes.map(({ task, note }) => `${language}, ${nameOf(task)}: ${note}`).sort(),
    tasks
      .flatMap(({ name, runs = [], stableNotes }) =>
        [...runs, ...stableNotes].map((note) => `${language}, ${name}: ${note}`),
      )
      .sort(),
  );
}

export async function continueStepRecords(server, unfinished, libraries) {
  await server.advanceClock(WAIT_MS);
  for (const left of unfinished) await continueLanguage(server, libraries, left);
}
