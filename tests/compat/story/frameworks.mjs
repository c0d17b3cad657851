// Conversations with an agent of each framework module. The release completes the first turn, which leaves a memory, and
// parks or fails the second. The programs print each tool call, and the messages of each request to the model.

import assert from "node:assert/strict";
import { Chat, textOf } from "../../harness/conversations.mjs";
import { Files, partFor } from "../../harness/files.mjs";
import { clockAt, timeOf } from "../clock.mjs";
import { Parties } from "./parties.mjs";
import { commandOf, notesOf, notesOfWorker } from "./workers.mjs";

const PROGRAMS = {
  python: { file: "compat/programs/frameworks.py", frameworks: ["pydantic-ai", "openai-agents", "langgraph"] },
  typescript: { file: "compat/programs/ai-sdk.mjs", frameworks: ["ai-sdk"] },
};
/** A memory has only a reference to this, and must load the bytes again. */
const IMAGE = Buffer.from("the bytes of a photo");
/** This is long enough for the LangGraph module to store it in several pieces. */
const LONG_TEXT = `lookup ${"é😀".repeat(500)}`;

const called = (tool) => [`assistant: ${tool}()`, `tool: ${tool} worked`];
const FIRST_TURN = [`user: ${LONG_TEXT}`, `user: ${IMAGE.toString("base64")}`, ...called("lookup"), "assistant: Done."];

/** The tool `refund` parks the second turn for an approval, and `ship` fails it. */
async function beginChat(parties, framework, tool) {
  const chat = new Chat(parties, `${framework}-${tool}`);
  const image = await new Files(parties.node, parties.client).upload(IMAGE, { type: "image/png", name: "photo.png" });
  const options = { framework };
  await parties.completed(await chat.send({ parts: [{ type: "text", text: LONG_TEXT }, partFor(image)] }, { options }));
  const { id } = await chat.send(`lookup ${tool}`, { options });
  const messages = [...FIRST_TURN, `user: lookup ${tool}`, ...called("lookup"), ...called(tool)];
  const turn = { id, name: chat.name, options, tool, messages };
  await (tool === "refund" ? parties.parked(turn) : parties.failed(turn));
  return turn;
}

async function beginGraph(parties) {
  const send = (field) => new Chat(parties, "graph").send(field, { capability: "graph-values" });
  await parties.completed(await send("remembered"));
  return { id: (await parties.parked(await send("recorded"))).id };
}

export async function fillFrameworks(server, libraries) {
  const unfinished = [];
  for (const [language, { file, frameworks }] of Object.entries(PROGRAMS)) {
    const parties = await Parties.make(server, "shop");
    const worker = { command: commandOf(file), key: parties.provider.key, env: { RECORDING: "1" } };
    await notesOfWorker({ server, libraries, ...worker }, async () => {
      const turns = [];
      for (const framework of frameworks)
        for (const tool of ["refund", "ship"]) turns.push(await beginChat(parties, framework, tool));
      const graph = frameworks.includes("langgraph") ? await beginGraph(parties) : undefined;
      unfinished.push({ language, parties: parties.kept, turns, graph });
    });
  }
  return { unfinished };
}

/** Finishes the second turn, and adds a third. Returns each of them with the notes that it must have printed. */
async function finishChat(parties, turn) {
  const { name, options, tool, messages } = turn;
  if (tool === "refund") await parties.answer(turn, true);
  const second = await parties.completed(tool === "refund" ? turn : await parties.retry(turn));
  assert.equal(textOf((await parties.history(second)).find(({ id }) => id === second.id)), "Done. Shown only.");
  const third = await parties.completed(await new Chat(parties, name).send("Thanks", { options }));
  return [
    { id: second.id, name, notes: [tool, messages] },
    { id: third.id, name, notes: [[...messages, "assistant: Done.", "user: Thanks"]] },
  ];
}

/** Continues the conversations of one language. */
export async function continueFrameworks(server, { language, parties: kept, turns, graph }, libraries) {
  const parties = Parties.on(server, kept);
  const command = commandOf(PROGRAMS[language].file);
  const env = clockAt(await timeOf(server));
  const expected = [];
  const printed = await notesOfWorker({ server, command, libraries, key: kept.provider.key, env }, async () => {
    for (const turn of turns) expected.push(...(await finishChat(parties, turn)));
    if (!graph) return;
    await parties.answer(graph, true);
    assert.deepEqual((await parties.completed(graph)).output, ["remembered", "recorded"]);
    expected.push({ id: graph.id, name: "graph", notes: [] });
  });
  for (const task of expected) assert.deepEqual({ ...task, notes: notesOf(printed, task) }, task);
}
