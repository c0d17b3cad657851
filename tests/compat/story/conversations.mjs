// Conversations: a history with every kind of part, a branch, and a running turn with another held behind it.

import assert from "node:assert/strict";
import { Chat, call, idsOf, STEP, textOf } from "../../harness/conversations.mjs";
import { Parties } from "./parties.mjs";

const FIRST_MESSAGE = {
  id: "m1",
  parts: [
    { type: "text", text: "Where should I go? é😀" },
    { type: "file", url: "data:image/png;base64,AA==", media_type: "image/png" },
  ],
};
const FIRST_FIELDS = {
  key: "first",
  options: { model: "small" },
  context: [{ role: "user", parts: [{ type: "text", text: "I like the sea." }] }],
};
const FIRST_ANSWER = [
  { type: "reasoning", text: "The sea, then." },
  call("c1"),
  { type: "tool_result", call: "c1", output: { eur: 40 } },
  STEP,
  { type: "task", id: "s1", name: "guide", status: "completed" },
  { type: "data", name: "map", data: { zoom: 3 } },
  { type: "file", url: "data:text/plain;base64,AA==", media_type: "text/plain", name: "plan" },
  { type: "raw", protocol: "ai-sdk", event: { type: "source-url", sourceId: "s", url: "urn:guide" } },
  "To ",
  "Lisbon.",
];

async function withBranch(parties) {
  const chat = new Chat(parties, "trip");
  const first = await parties.respond(await chat.send(FIRST_MESSAGE, FIRST_FIELDS), ...FIRST_ANSWER);
  const second = await parties.respond(await chat.send("And when?"), "In May.");
  const superseded = await chat.send("For how long?");
  await parties.write(await parties.claim(superseded), "For a");
  const edited = await chat.send("And how?", { previous_task_id: first.id });
  await parties.respond(edited, "By train.");
  await chat.ok("PATCH", { title: "A trip", metadata: { pinned: true } });
  return { first: first.id, second: second.id, superseded: superseded.id, edited: edited.id };
}

async function withHeldTurn(parties) {
  const chat = new Chat(parties, "busy");
  const running = await chat.send("One");
  await parties.write(await parties.claim(running), "Half ");
  const held = await chat.send("Two");
  await parties.ok(parties.client, `POST /${running.id}/messages`, { content: "Be brief." });
  return { running: running.id, held: held.id, version: (await chat.ok("GET")).version };
}

export async function fillConversations(server) {
  const parties = await Parties.make(server, "chat");
  const trip = await withBranch(parties);
  const busy = await withHeldTurn(parties);
  // Nothing is asked about this one, so the release never joins its chunks into parts.
  await parties.respond(await new Chat(parties, "unread").send("Hello"), "Good ", "day.");
  const deleted = new Chat(parties, "deleted");
  const erased = await parties.respond(await deleted.send("Forget this"), "I will.");
  await deleted.ok("DELETE");

  const ofClient = [
    "/conversations",
    "/conversations/trip",
    "/conversations/trip/turns",
    `/conversations/trip/turns?task_id=${trip.superseded}`,
    "/conversations/busy/turns",
    "/ai-sdk/chat/trip/messages",
    ...[trip.superseded, busy.held, erased.id].map((id) => `/tasks/${id}`),
  ];
  const ofWorker = [`/tasks/${busy.running}/history`, `/tasks/${busy.running}/messages?steering=true`];
  return {
    who: { chatClient: parties.kept.client, chatWorker: parties.kept.provider },
    asked: [...ofClient.map((path) => ["chatClient", path]), ...ofWorker.map((path) => ["chatWorker", path])],
    unfinished: { parties: parties.kept, trip, busy },
  };
}

async function continueBranches(parties, { first, second, edited }) {
  const chat = new Chat(parties, "trip");
  assert.equal((await chat.send(FIRST_MESSAGE, FIRST_FIELDS)).id, first, "a repeated key names the stored turn");

  const next = await chat.ok("POST /turns", { message: "From where?" });
  const claim = await parties.claim(next);
  assert.deepEqual((await parties.history(next)).map(textOf), ["To Lisbon.", "By train.", ""]);
  await parties.end(claim, "complete");

  const again = await chat.send("And why?", { previous_task_id: first });
  assert.deepEqual((await chat.turns()).at(-1).siblings, [second, edited, again.id]);
}

async function continueHeldTurn(parties, { running, held, version }) {
  const chat = new Chat(parties, "busy");
  assert.equal((await chat.ok("GET")).version, version);
  await parties.assertUnclaimable({ id: held }, "the turn is still held");
  const claim = { task: { id: running }, attempt: 1 };
  await parties.write(claim, "and half.");
  await parties.end(claim, "complete");
  await parties.respond({ id: held }, "Whole.");

  const turns = await chat.turns();
  assert.deepEqual(idsOf(turns).slice(0, 2), [running, held]);
  assert.deepEqual(turns.map(textOf), ["Half and half.", "Whole.", ""]);
  assert.equal(textOf(turns[2].message), "Be brief.", "a steering message that nobody took becomes a turn");
}

export async function continueConversations(server, unfinished) {
  const parties = Parties.on(server, unfinished.parties);
  await continueBranches(parties, unfinished.trip);
  await continueHeldTurn(parties, unfinished.busy);
  assert.deepEqual((await new Chat(parties, "unread").turns()).map(textOf), ["Good day."]);
  assert.equal((await new Chat(parties, "deleted").ask("GET")).status, 404);
}
