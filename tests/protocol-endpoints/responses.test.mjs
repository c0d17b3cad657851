// The Responses door beyond the cases of all doors: joining, and the relay's side.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { act, answers } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { DAY_MS } from "../harness/time.mjs";
import { connect, doorsOf, withWorker } from "./lib/world.mjs";
import { openAiServer } from "./servers/openai.mjs";
import { REASONING, responsesServer } from "./servers/responses.mjs";

const world = onQueues();
const LOCATE = { type: "function", name: "locate", parameters: { type: "object" }, strict: false };
const taskOf = ({ id }) => ({ id: id.split("_")[1] });

function clientOf(doors) {
  const { responses } = doors.openai();
  return {
    responses,
    create: (input, more, options) => responses.create({ model: doors.target, input, ...more }, options),
    events: async (id, more) => Array.fromAsync(await responses.retrieve(id, { stream: true, ...more })),
  };
}

async function setUp(user) {
  const made = await withWorker(await world.fleet(), { user });
  return { ...made, ...clientOf(made.doors) };
}

describe("the door", () => {
  test("a background response is resumed at every position, while it runs and after its end", async () => {
    const { create, events, responses, worker } = await setUp("ada");
    const seen = [];
    for await (const event of await create("hold", { background: true, stream: true }))
      if (seen.push(event) && event.delta) break;
    const { id } = seen[0].response;
    const running = await responses.retrieve(id);
    assert.deepEqual([running.status, running.output_text], ["in_progress", "first "]);
    const joined = await Promise.all(seen.map((_, at) => responses.retrieve(id, { stream: true, starting_after: at })));
    await worker.goOn();
    const rests = await Promise.all(joined.map((stream) => Array.fromAsync(stream)));
    const all = [...seen, ...rests.at(-1)];
    assert.equal(all.at(-1).response.output[0].content[0].text, "first second");
    for (const [at, rest] of rests.entries()) assert.deepEqual(rest, all.slice(at + 1));
    for (const at of all.keys()) assert.deepEqual(await events(id, { starting_after: at }), all.slice(at + 1));
  });

  test("a response that lost its worker, and one that follows a tool, have the same events later", async () => {
    const { create, events, responses } = await setUp();
    const streamed = async (input, more) =>
      Array.fromAsync(await create(input, { background: true, stream: true, ...more }));
    const [crashed, asked] = [await streamed("crash"), await streamed("tool")];
    const { id, output } = asked.at(-1).response;
    const result = { type: "function_call_output", call_id: output[0].call_id, output: "Oslo" };
    const answered = await streamed([result], { previous_response_id: id });
    for (const live of [crashed, asked, answered]) assert.deepEqual(await events(live[0].response.id), live);
    const resumed = responses.stream({ response_id: crashed[0].response.id, starting_after: 5 });
    assert.equal((await resumed.finalResponse()).output_text, "kept again");
    await assert.rejects(create([{ ...result, output: "Rome" }], { previous_response_id: id }, { maxRetries: 0 }), {
      code: "already_answered",
    });
  });

  test("closing cancels a response that is not in the background, and cancel cancels one that is", async () => {
    const { create, responses, worker, fleet } = await setUp();
    const closing = new AbortController();
    for (const stream of [true, false]) create("hold", { stream }, { signal: closing.signal }).catch(() => {});
    const { id } = await create("hold", { background: true });
    await worker.holds(3).then(() => closing.abort());
    const { status, output } = await responses.cancel(id);
    assert.deepEqual([status, output[0].status], ["cancelled", "incomplete"]);
    for (const { task } of worker.claims) await fleet.reaches(task, "cancelled");
  });

  test("a user's response waits for the owner, and nobody else reads, cancels or continues it", async () => {
    const { create, responses, fleet } = await setUp("ada");
    const asked = await create("staff", { background: true });
    const [backend, eve] = [await doorsOf(fleet), clientOf(await doorsOf(fleet, { user: "eve" }))];
    const task = `/api/v1/tasks/${taskOf(asked).id}`;
    await until("the question", async () => (await backend.fetch(task)).json.data.input_needed);
    assert.equal((await responses.retrieve(asked.id)).status, "in_progress");
    for (const refused of [
      () => eve.responses.retrieve(asked.id),
      () => eve.events(asked.id),
      () => eve.responses.cancel(asked.id),
      () => eve.create("hi", { previous_response_id: asked.id }),
      () => responses.retrieve(`${asked.id}_1`),
    ])
      await assert.rejects(refused, { status: 404 });
    await backend.fetch(`${task}/answers`, answers("ok", true));
    assert.equal((await responses.stream({ response_id: asked.id }).finalResponse()).output_text, "granted");
  });

  test("a file's id becomes its reference, and a worker's file is cited by its id", async () => {
    const fleet = await world.fleet();
    const [line, doors] = [await fleet.worker(), await doorsOf(fleet, { user: "ada" })];
    const uploaded = (await doors.fetch("/api/v1/files?name=a.csv", "a,b", { "content-type": "text/csv" })).json;
    const { id, url } = uploaded.data ?? uploaded;
    const responding = clientOf(doors).create([{ role: "user", content: [{ type: "input_file", file_id: id }] }]);
    const claim = await line.next();
    const part = { type: "file", url, media_type: "text/csv", name: "a.csv" };
    assert.deepEqual(claim.task.input.message.parts, [part]);
    await act(line, "stream_chunk", claim, { part }).then(() => act(line, "complete", claim));
    assert.deepEqual((await responding).output[0].content[0].annotations, [
      { type: "file_citation", file_id: id, filename: "a.csv", index: 0 },
    ]);
  });

  test("hosted tools, compaction and editing are refused by name", async () => {
    const { create, responses, doors } = await setUp();
    await assert.rejects(create("hi", { tools: [{ type: "web_search" }] }), { status: 400, message: /web_search/ });
    await assert.rejects(responses.compact({ model: doors.target }), { status: 400, message: /compaction/ });
    await assert.rejects(doors.openai().conversations.items.create("c", { items: [] }), /editing items/);
  });
});

describe("the relay", () => {
  async function behind(protocol, server) {
    const fleet = await world.fleet();
    await connect(fleet, protocol, server.url, "--model", "small");
    const doors = await doorsOf(fleet);
    return { doors, ...clientOf(doors) };
  }
  const results = ({ output }) =>
    output.flatMap(({ call_id }) => (call_id ? [{ type: "function_call_output", call_id, output: "Oslo" }] : []));
  const settings = { tools: [LOCATE], instructions: "Help." };

  test("a Responses server gets its reasoning back with a result, from either of OpenAI's doors", async () => {
    const server = await responsesServer(world.open);
    const { create, doors } = await behind("responses", server);
    const asked = await create("locate", settings);
    const { output_text, usage } = await create(results(asked), { ...settings, previous_response_id: asked.id });
    assert.deepEqual([output_text, asked.usage, usage.total_tokens], ["It is Oslo.", null, 14]);
    const { url, body } = server.requests.at(-1);
    assert.deepEqual(
      [url, body.model, body.instructions, body.tools, body.input[1]],
      ["/v1/responses", "small", "Help.", [LOCATE], REASONING],
    );
    const tools = [{ type: "function", function: { name: "locate", parameters: {}, function: () => "Rome" } }];
    const completion = doors.openai().chat.completions.runTools({ ...doors.completion("locate"), tools });
    assert.equal(await completion.finalContent(), "It is Rome.");
    assert.equal(server.requests.at(-1).body.tools[0].name, "locate");
  });

  test("a model that does not reason is asked again, and a later system message outlasts a tool's round", async () => {
    const server = await responsesServer(world.open, { reasons: false });
    const { create } = await behind("responses", server);
    const first = await create("hello");
    const input = [
      { role: "developer", content: "Be brief." },
      { role: "user", content: "locate" },
    ];
    const asked = await create(input, { ...settings, previous_response_id: first.id });
    const { output_text } = await create(results(asked), { ...settings, previous_response_id: asked.id });
    assert.equal(output_text, "It is Oslo.");
    const bodies = server.requests.map(({ body }) => body);
    assert.deepEqual(
      bodies.map(({ include }) => include !== undefined),
      [true, false, false, false],
    );
    assert.equal(bodies.at(-1).instructions, "Help.\n\nBe brief.");
    assert.doesNotMatch(Object.keys(bodies.at(-1)).join(), /muster/);
  });

  test("a server of chat completions gets a response's instructions and tools, and results with a new message", async () => {
    const server = await openAiServer(world.open);
    const { create } = await behind("openai", server);
    const asked = await create("locate", settings);
    const input = [...results(asked), { role: "user", content: "thanks" }];
    assert.equal((await create(input, { ...settings, previous_response_id: asked.id })).output_text, "It is done.");
    const { messages, tools } = server.requests.at(-1).body;
    const contents = (wanted) => messages.filter(({ role }) => role === wanted).map(({ content }) => content);
    assert.deepEqual(
      [contents("system"), contents("user"), contents("tool"), tools[0].function.name],
      [["Help."], ["locate", "thanks"], ["Oslo", "Oslo"], "locate"],
    );
  });
});

test("after its events have expired, a response is retrieved whole, or is gone if it has no conversation", async () => {
  const { create, events, responses } = await setUp();
  const [{ id }, lone] = [await create("crash"), await create("one", { store: false })];
  await world.server.advanceClock(2 * DAY_MS, { purge: true });
  assert.equal((await responses.retrieve(id)).output_text, "kept again");
  await assert.rejects(events(id), { status: 400, message: /expired/ });
  await assert.rejects(responses.retrieve(lone.id), { status: 404 });
  await assert.rejects(create("two", { previous_response_id: lone.id }), { status: 404 });
});
