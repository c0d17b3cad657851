// Each way in which a provider cuts, refuses, limits or bills a response, against each relay protocol and each endpoint.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Chat } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { sized } from "../harness/size.mjs";
import { a2aMessage, artifactText, say, uiText } from "./lib/doors.mjs";
import { sse } from "./lib/http.mjs";
import { connect, doorsOf } from "./lib/world.mjs";
import {
  ANSWER,
  BILLED,
  CITATION,
  EVENTS,
  HALF,
  messageEvents,
  misbehavingServer,
  RESPONSES_USAGE,
} from "./servers/misbehaving.mjs";

const world = onQueues();

async function behind(protocol) {
  const [fleet, server] = [await world.fleet(), await misbehavingServer(world.open, protocol)];
  await connect(fleet, protocol, server.url, "--slots", "50");
  return { protocol, fleet, server, doors: await doorsOf(fleet) };
}

/** Each gives what its real client has in the end, and throws if that client reports a failure. */
const ENDPOINTS = {
  async chat(doors, prompt) {
    const { choices, usage } = await doors.openai().chat.completions.create(doors.completion(prompt));
    const [{ message, finish_reason }] = choices;
    assert.equal(message.tool_calls, undefined);
    const sources = message.annotations?.map(({ url_citation }) => url_citation.url);
    return {
      text: message.content,
      reason: finish_reason,
      sources,
      cached: usage?.prompt_tokens_details.cached_tokens,
    };
  },
  async responses(doors, input) {
    const { output, output_text, incomplete_details, usage } = await doors
      .openai()
      .responses.create({ model: doors.target, input });
    assert.ok(output.every(({ type }) => type === "message"));
    const sources = output[0].content[0].annotations.map(({ url }) => url);
    return { text: output_text, reason: incomplete_details?.reason, sources, usage };
  },
  async useChat(doors, text) {
    const seen = {};
    const chat = doors.chat({
      sendAutomaticallyWhen: undefined,
      onToolCall: () => assert.fail("an incomplete call ran"),
      onFinish: ({ finishReason }) => (seen.reason = finishReason),
    });
    await chat.sendMessage({ text });
    assert.ifError(chat.error);
    return { ...seen, text: uiText(chat.lastMessage), sources: chat.lastMessage.parts.flatMap(({ url }) => url ?? []) };
  },
  async agUi(doors, prompt) {
    const [agent, errors] = [doors.agent(), []];
    const { result } = await say(agent, prompt, {}, { onRunErrorEvent: ({ event }) => void errors.push(event) });
    assert.deepEqual(errors, []);
    return {
      result,
      text: agent.messages.flatMap(({ role, content }) => (role === "assistant" ? content : [])).join(""),
    };
  },
  async a2a(doors, prompt) {
    const { id, artifacts } = await (await doors.a2a()).sendMessage(a2aMessage(prompt));
    assert.equal((await doors.rpc("GetTask", { id })).result.status.state, "TASK_STATE_COMPLETED");
    const texts = artifacts.flatMap(({ parts }) => parts).filter(({ content }) => content.$case === "text");
    return { text: artifactText({ parts: texts }) };
  },
  async mcp(doors, text) {
    const { client, call } = await doors.mcp();
    const { content, isError } = await call({ text }).finally(() => client.close());
    assert.ok(!isError);
    return { text: content[0].text };
  },
};

const half =
  (...names) =>
  (events) =>
    names.every((name) => events[name]) && [...events.text(HALF), ...names.flatMap((name) => events[name])];
const status =
  (code, headers, error = {}) =>
  () =>
  (response) =>
    response.writeHead(code, headers).end(JSON.stringify({ error }));
const TOO_LONG = status(400, {}, { message: "Too long.", code: "context_length_exceeded", param: "messages" });
const AT_LIMIT = { chat: "length", responses: "max_output_tokens", useChat: "length" };
const FILTERED = { chat: "content_filter", responses: "content_filter", useChat: "content-filter" };
const RETRIED = { requests: 2, text: ANSWER };
/** This is longer than the usual delay before a second try. */
const DELAY_MS = 4000;

/** `billed` counts the responses that state their usage. A case without `text` fails, with `status` at OpenAI's endpoints. */
const CASES = {
  "the stream ends early": { reply: half(), ...RETRIED, billed: 1 },
  "the stream ends early with [DONE]": { reply: ({ text }) => [...text(HALF), "[DONE]"], ...RETRIED, billed: 1 },
  "the connection breaks": {
    reply:
      ({ text }) =>
      (response) =>
        response.write(sse(...text(HALF)), () => response.destroy()),
    ...RETRIED,
    billed: 1,
  },
  "the finish reason is missing": { reply: half("noReason"), ...RETRIED, billed: 2 },
  "a call is cut without a reason": { reply: half("cutCall", "stop"), ...RETRIED, billed: 2 },
  "the stream reports an overload": { reply: half("overload"), ...RETRIED, billed: 2 },
  "the token limit cuts a call": { reply: half("cutCall", "limit"), text: HALF, billed: 1, reasons: AT_LIMIT },
  "the token limit has another name": {
    reply: half("otherLimit"),
    text: HALF,
    billed: 1,
    reasons: { useChat: "length" },
  },
  "a filter cuts a call": { reply: half("cutCall", "filter"), text: HALF, billed: 1, reasons: FILTERED },
  "the stream reports an error": { reply: half("error"), status: 500, billed: 1 },
  "the request is invalid": { reply: TOO_LONG, status: 400 },
  "the relay's key is wrong": { reply: status(401), status: 500 },
  "the account has no credit": { reply: status(429, {}, { code: "insufficient_quota" }), status: 500 },
  "the server forbids a retry": { reply: status(500, { "x-should-retry": "false" }), status: 500 },
  "Retry-After has a fraction": { reply: status(429, { "retry-after": "4.1" }), ...RETRIED, billed: 1, waits: true },
  "Retry-After is a date": {
    reply: status(503, { date: new Date(0).toUTCString(), "retry-after": new Date(DELAY_MS).toUTCString() }),
    ...RETRIED,
    billed: 1,
    waits: true,
  },
  "retry-after-ms wins": {
    reply: status(429, { "retry-after-ms": DELAY_MS, "retry-after": 0 }),
    ...RETRIED,
    billed: 1,
    waits: true,
  },
};

async function check({ protocol, fleet, server, doors }, expected, endpoint) {
  const { prompt, requests } = server.script(expected.reply(EVENTS[protocol]));
  const asking = ENDPOINTS[endpoint](doors, prompt);
  // Outside a conversation, a cut answer fails its task. Only OpenAI's protocol can still deliver the text.
  const isCut = expected.reasons?.useChat === "length" && ["chat", "mcp"].includes(endpoint);
  if (isCut && endpoint === "mcp") {
    await assert.rejects(asking);
  } else if (expected.text) {
    const { text, reason } = await asking;
    assert.equal(text.replace(/\[A content filter.*/, ""), expected.text);
    if (expected.reasons?.[endpoint]) assert.equal(reason, expected.reasons[endpoint]);
  } else {
    await assert.rejects(asking, ["chat", "responses"].includes(endpoint) ? { status: expected.status } : Error);
  }
  const [{ task, at }, second] = requests;
  assert.equal((await fleet.show({ id: task })).status, expected.text && !isCut ? "completed" : "failed");
  assert.equal(requests.length, expected.requests ?? 1);
  if (expected.waits) assert.ok(second.at - at >= DELAY_MS - 10, `the relay waited ${second.at - at} ms`);
  if (["ai-sdk", "a2a"].includes(protocol)) return;
  const { tree } = await fleet.ok(fleet.client, `GET /${task}/usage`);
  for (const [meter, amount] of Object.entries(BILLED))
    assert.equal(Number(tree[meter] ?? 0), amount * (expected.billed ?? 0), meter);
}

test("each fault of each protocol's server ends correctly at the endpoints", async () => {
  const [endpoints, failures] = [Object.keys(ENDPOINTS), []];
  const relays = await Promise.all(Object.keys(EVENTS).map(behind));
  const run = async (relay, offset, [name, expected], row) => {
    if (!expected.reply(EVENTS[relay.protocol])) return;
    const some = expected.reasons ? Object.keys(expected.reasons) : [endpoints[(row + offset) % endpoints.length]];
    for (const endpoint of sized(some, endpoints))
      await check(relay, expected, endpoint).catch(({ message }) =>
        failures.push(`${name}, ${relay.protocol} to ${endpoint}: ${message}`),
      );
  };
  await Promise.all(
    relays.flatMap((relay, offset) => Object.entries(CASES).map((entry, row) => run(relay, offset, entry, row))),
  );
  assert.deepEqual(failures, []);
});

test("citations, usage and a server's result reach each endpoint that has a field for them", async () => {
  for (const protocol of ["openai", "responses", "ai-sdk", "ag-ui"]) {
    const { server, doors } = await behind(protocol);
    const { cited, stop } = EVENTS[protocol];
    const ask = (endpoint) => ENDPOINTS[endpoint](doors, server.script(cited && [...cited, ...stop]).prompt);
    const seen = await Promise.all(["chat", "responses", cited ? "useChat" : "agUi"].map(ask));
    if (cited) for (const { sources } of seen) assert.deepEqual(sources, [CITATION.url], protocol);
    else assert.equal(seen[2].result, 7);
    if (protocol !== "ai-sdk") assert.deepEqual([seen[0].cached, seen[1].usage], [900, RESPONSES_USAGE], protocol);
  }
});

test("messages keep their phases and citations, also after a retry and on their way back", async () => {
  const { server, doors } = await behind("responses");
  const { responses } = doors.openai();
  const respond = (input, more) => responses.stream({ model: doors.target, input, ...more }).finalResponse();
  const shown = ({ output }) => output.map(({ phase, content: [{ text, annotations }] }) => [phase, text, annotations]);
  const two = (first, second) => [...messageEvents("Checking.", first), ...messageEvents(ANSWER, second, [CITATION])];
  const phased = two("commentary", "final_answer");

  const first = await respond(server.script([...phased, ...EVENTS.responses.stop]).prompt);
  assert.deepEqual(shown(first), [
    ["commentary", "Checking.", []],
    ["final_answer", ANSWER, [CITATION]],
  ]);
  const said = { role: "user", content: "Thanks" };
  const references = first.output.map(({ id }) => ({ type: "item_reference", id }));
  for (const request of [[[said], { previous_response_id: first.id }], [[said, ...references, said]]]) {
    await respond(...request);
    const sent = server.requests.at(-1).body.input.filter(({ role }) => role === "assistant");
    assert.deepEqual(
      sent.map(({ phase, content }) => [phase, content]),
      [
        ["commentary", "Checking."],
        ["final_answer", ANSWER],
      ],
    );
  }

  const joined = await respond(server.script([...two(), ...EVENTS.responses.stop]).prompt);
  assert.deepEqual(shown(joined), [
    [undefined, `Checking.${ANSWER}`, [{ ...CITATION, start_index: 9, end_index: 15 }]],
  ]);
  assert.deepEqual(shown(await respond(server.script(phased).prompt)), [[undefined, ANSWER, []]]);
});

test("a provider's 400 keeps its code for a backend, and only its status for an end user", async () => {
  const { fleet, server, doors } = await behind("openai");
  const ada = await doorsOf(fleet, { user: "ada" });
  const prompt = () => server.script(TOO_LONG()).prompt;
  const error = { code: "context_length_exceeded", param: "messages", type: "invalid_request_error" };
  for (const ask of [ENDPOINTS.chat, ENDPOINTS.responses]) {
    await assert.rejects(ask(doors, prompt()), { status: 400, ...error });
    await assert.rejects(ask(ada, prompt()), {
      status: 400,
      code: "server_refused",
      message: /could not be completed/,
    });
  }
  await assert.rejects(doors.openai().chat.completions.stream(doors.completion(prompt())).done(), error);
});

test("a model reads an attachment in each encoding, and its generated image becomes a file", async () => {
  const { encodings } = JSON.parse(readFileSync(new URL("../../sdk/tests/spellings.json", import.meta.url)));
  const { fleet, server, doors } = await behind("openai");
  const files = encodings.flatMap(({ name, hex, media_type, text }) => {
    const url = (type) => `data:${type.replaceAll(/[ "]/g, "")};base64,${Buffer.from(hex, "hex").toString("base64")}`;
    const bare = media_type.split(";")[0];
    return [
      { name, text, part: { type: "file", media_type, url: url(bare) } },
      { name: `${name}, in the URL`, text, part: { type: "file", media_type: bare, url: url(media_type) } },
    ];
  });
  await new Chat(fleet).exchange({ parts: files.map(({ part }) => part) });
  const read = [...server.requests[0].body.messages[0].content.matchAll(/\]\n(.*)\n\[End of file|not shown/g)];
  for (const [place, { name, text }] of files.entries()) assert.equal(read[place][1] ?? null, text, name);

  const images = [{ type: "image_url", image_url: { url: "data:image/png;base64,AAAA" } }];
  const chat = doors.chat();
  await chat.sendMessage({ text: server.script([{ choices: [{ delta: { images } }] }, ...EVENTS.openai.stop]).prompt });
  assert.equal(chat.lastMessage.parts.at(-1).mediaType, "image/png");
});
