// Scripted runs at each door: one that asks and completes, one that fails, and one that the release leaves at its question.

import assert from "node:assert/strict";
import { STEP } from "../../harness/conversations.mjs";
import { until } from "../../harness/server.mjs";
import { differences, withFixedTokens } from "../differences.mjs";
import { ask, openAtDoor } from "./ask.mjs";
import { CALL, DISCOVERY, DOORS, QUESTION, TARGET } from "./door-requests.mjs";
import { Parties } from "./parties.mjs";

/** What the worker writes in one attempt, and how it ends that. */
const asking = ({ questionKind = "approval" }) => ({
  outputs: [
    { type: "reasoning", text: "A payment." },
    "Let me ",
    "check. é😀",
    { type: "tool_call", id: "look-1", name: "balance", arguments: "{}", done: true },
    { type: "tool_result", call: "look-1", output: { eur: 50 } },
    STEP,
    { type: "data", name: "quote", data: { eur: 10 } },
    CALL,
  ],
  end: ["release", { questions: [{ id: QUESTION, kind: questionKind, call: CALL.id, prompt: "Pay?" }] }],
});
const COMPLETING = {
  outputs: [
    { type: "tool_result", call: CALL.id, output: "paid" },
    STEP,
    { type: "file", url: "data:application/pdf;base64,AA==", media_type: "application/pdf", name: "receipt" },
    "It is done.",
  ],
  end: ["complete"],
};
const FAILING = { outputs: ["Let me "], end: ["fail", { error: "It broke.", retry: false }] };

/** Runs a script on the next task, and gives the task's id. `arrived` waits until the client has a text. */
async function work(parties, { outputs, end }, arrived) {
  const claim = await until("a task", async () => {
    const claims = await parties.ok(parties.provider, "POST /claim", { wait_ms: 1_000 });
    return claims[0];
  });
  for (const output of outputs) {
    await parties.write(claim, output);
    if (typeof output === "string") await arrived?.(output);
  }
  await parties.end(claim, ...end);
  return claim.task.id;
}

/**
 * One request and the attempt that it causes: { task, answers }. The worker never runs ahead of the client, because a door
 * sends a late client fewer and larger events.
 */
async function exchange(parties, door, request, script) {
  const { node, client } = parties;
  if (door.arrives === "whole") {
    const [answer, task] = await Promise.all([ask(node, client, request), work(parties, script)]);
    return { task, answers: [answer] };
  }
  if (door.arrives === "later") {
    const handle = await ask(node, client, request);
    const task = await work(parties, script);
    return { task, answers: [handle, await ask(node, client, door.poll({ task }))] };
  }
  const stream = await openAtDoor(node, client, request);
  const task = await work(parties, script, (text) => until(`"${text}" arrives`, () => stream.text.includes(text)));
  return { task, answers: [await stream.whole] };
}

async function start(parties, door, name, script = asking(door)) {
  return { name, ...(await exchange(parties, door, door.start({ name }), script)) };
}

async function resume(parties, door, run) {
  const { task, answers } = await exchange(parties, door, door.resume(run), COMPLETING);
  assert.equal(task, run.task, "the answer continues the task that asked");
  return { ...run, answers };
}

/** What a run's client saw, without what differs from run to run. */
const transcriptOf = ({ name, answers }) => withFixedTokens(answers, name);

/** The runs that end. A conversation's name begins with `prefix`. */
async function runScripts(parties, door, prefix) {
  const asked = await start(parties, door, `${prefix}-completed`);
  const completed = await resume(parties, door, asked);
  const failed = await start(parties, door, `${prefix}-failed`, FAILING);
  const transcripts = { asked: transcriptOf(asked), completed: transcriptOf(completed), failed: transcriptOf(failed) };
  return { runs: [completed, failed], transcripts };
}

export async function fillDoors(server) {
  const parties = await Parties.make(server, TARGET);
  const requests = [...DISCOVERY];
  const doors = {};
  for (const [name, door] of Object.entries(DOORS)) {
    const { runs, transcripts } = await runScripts(parties, door, `released-${name}`);
    const waiting = await start(parties, door, `released-${name}-waiting`);
    requests.push(...[...runs, waiting].flatMap(door.stored));
    doors[name] = { transcripts, waiting };
  }
  return {
    who: { doorClient: parties.kept.client },
    asked: requests.map(({ path, ...sent }) => ["doorClient", path, sent]),
    unfinished: { parties: parties.kept, doors },
  };
}

/** With `comparesEvents`, the doors must also send what the release sent, for its question and for new runs. */
export async function continueDoors(server, { parties: kept, doors }, comparesEvents) {
  const parties = Parties.on(server, kept);
  const wrong = [];
  for (const [name, { transcripts, waiting }] of Object.entries(doors)) {
    const door = DOORS[name];
    const resumed = await resume(parties, door, waiting);
    await parties.completed({ id: waiting.task });
    assert.match(JSON.stringify(resumed.answers), /It is done\./, `${name} sends the rest of the answer`);
    if (!comparesEvents) continue;

    wrong.push(...differences(transcripts.completed, transcriptOf(resumed), `${name}, the release's question`));
    const today = await runScripts(parties, door, `today-${name}`);
    for (const [run, then] of Object.entries(transcripts))
      wrong.push(...differences(then, today.transcripts[run], `${name}.${run}`));
  }
  assert.deepEqual(wrong, []);
}
