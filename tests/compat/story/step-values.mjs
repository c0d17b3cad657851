// Step results, step arguments, caught errors and kept states that are more than JSON, such as the libraries' own classes.
// The programs compare the values themselves, and return the names of those that they have checked. Rust stores only JSON.

import assert from "node:assert/strict";
import { Chat } from "../../harness/conversations.mjs";
import { until } from "../../harness/server.mjs";
import { clockAt, timeOf } from "../clock.mjs";
import { Parties } from "./parties.mjs";
import { commandOf, notesOfWorker } from "./workers.mjs";

const PROGRAMS = { python: "compat/programs/values.py", typescript: "compat/programs/values.mjs" };
const CASES = ["errors", "arguments", "results", "state"];

/** Sends a turn that runs all cases, after one that keeps a state. `end` tells the handler what to do afterwards. */
async function begin(parties, end) {
  const chat = new Chat(parties, end);
  await chat.exchange("complete", { options: { cases: [] } });
  const { id } = await chat.send(end, { options: { cases: CASES } });
  await parties.notify({ id }, "early", "came early");
  return { id };
}

export async function fillStepValues(server, libraries) {
  const unfinished = [];
  for (const [language, program] of Object.entries(PROGRAMS)) {
    const parties = await Parties.make(server, "values");
    const worker = { command: commandOf(program), key: parties.provider.key, env: { RECORDING: "1" } };
    await notesOfWorker({ server, libraries, ...worker }, async () => {
      const { output } = await parties.completed(await begin(parties, "complete"));
      const [parked, failed] = [await begin(parties, "park"), await begin(parties, "fail")];
      await until("the last question", async () => (await parties.parked(parked)).waiting_for.includes("input"));
      assert.equal((await parties.failed(failed)).failed_step, "ship");
      unfinished.push({ language, parties: parties.kept, parked, failed, output });
    });
  }
  return { unfinished };
}

export async function continueStepValues(server, unfinished, libraries) {
  for (const { language, parties: kept, parked, failed, output } of unfinished) {
    const parties = Parties.on(server, kept);
    await parties.answer(parked, "yes");
    const retry = await parties.retry(failed);
    const worker = {
      command: commandOf(PROGRAMS[language]),
      key: kept.provider.key,
      env: clockAt(await timeOf(server)),
    };
    const notes = await notesOfWorker({ server, libraries, ...worker }, async () => {
      for (const task of [parked, retry]) assert.deepEqual((await parties.completed(task)).output, output);
    });
    assert.deepEqual(notes, [], `the ${language} worker runs no step again`);
  }
}
