// A history's message lists have what was said, and obey their APIs' rules. No node is needed.
// The TypeScript library's lists are checked, and those of the other two must equal them.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import path from "node:path";
import { json } from "node:stream/consumers";
import { test } from "node:test";
import { historyOf } from "../../sdk/typescript/dist/client/history/history.js";
import { binary } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { conversations, FILES } from "./lib/histories.mjs";
import { EXAMPLES, PREFILLED, turn } from "./lib/history-examples.mjs";
import * as rules from "./lib/message-rules.mjs";
import { Program, PYTHON } from "./lib/project.mjs";

const RUST_PROGRAMS = process.env.TEST_RUST_AGENTS ?? path.join(path.dirname(binary()), "examples");
const LISTS = ["openai", "anthropic", "aiSdk"];
const MADE_UP = conversations(sized(100, 300));
const WITH_FILES = FILES.map(([media_type, url, forms, charset]) => ({
  title: `${media_type} at ${url}`,
  turns: [
    turn([{ type: "file", media_type, url, charset, name: "a" }], [{ type: "text", text: "I see." }]),
    turn("Thanks"),
  ],
  forms,
}));
const ALL = [...EXAMPLES, ...WITH_FILES, ...MADE_UP];

const listsOf = (turns) => Object.fromEntries(LISTS.map((name) => [name, historyOf(turns)[name]()]));
const count = (text, word) => text.split(word).length - 1;
const isFile = ({ type }) => ["image_url", "file", "image", "document"].includes(type);

function forEach(cases, check) {
  for (const [place, one] of cases.entries()) {
    try {
      check(one, place);
    } catch (cause) {
      throw new Error(`with ${one.title}`, { cause });
    }
  }
}

/** Each word is there once and in its speaker's role, the user's and the assistant's in order, and so is each file. */
function checkSaid(messages, words, files) {
  const roleOf = ({ role, content }) =>
    content?.[0]?.type === "tool_result" ? "tool" : role.replace("developer", "system");
  const heard = messages.flatMap((message) =>
    (JSON.stringify(message).match(/<\d+>/g) ?? []).map((word) => ({ word, role: roleOf(message) })),
  );
  const said = heard.filter((one) => words.some(({ word }) => word === one.word));
  for (const roles of [["system"], ["user", "assistant"]]) {
    const isOfRoles = ({ role }) => roles.includes(role);
    assert.deepEqual(said.filter(isOfRoles), words.filter(isOfRoles));
  }
  const ofTools = (all) => all.flatMap(({ word, role }) => (role === "tool" ? [word] : [])).sort();
  assert.deepEqual(ofTools(said), ofTools(words));
  const blocks = messages.flatMap((message) => rules.blocksOf(message) ?? []);
  assert.equal(blocks.filter(isFile).length + count(JSON.stringify(messages), "[File "), files);
  assert.doesNotMatch(JSON.stringify(messages), /Of a sub-agent/);
}

/** In the terms of `FILES`. */
function formOf({ content }) {
  if (typeof content === "string") {
    return content.endsWith(", not shown]") ? "note" : { text: /^.*?\n(.*)\n\[End of file]$/s.exec(content)[1] };
  }
  const [{ image_url, file, source, data }] = content;
  const url = image_url?.url ?? file?.file_data ?? source?.url ?? data;
  return source?.media_type ?? /^data:(.*?);/.exec(url)?.[1] ?? "link";
}

async function serve(t, handle) {
  const server = http.createServer(handle);
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

async function inPython(cases, ...args) {
  const program = new Program([PYTHON, path.join(import.meta.dirname, "programs/history.py"), ...args]);
  program.process.stdin.end(JSON.stringify(cases.map(({ turns }) => turns)));
  return (await program.succeeds()).lines[0];
}

for (const { title, turns, lists } of EXAMPLES) {
  test(title, () => {
    for (const [name, expected] of Object.entries(lists)) assert.deepEqual(historyOf(turns)[name](), expected);
  });
}

for (const name of LISTS) {
  test(`${name}() gives each file in a form that the API takes, or a note`, () => {
    forEach(WITH_FILES, ({ turns, forms }) => assert.deepEqual(formOf(historyOf(turns)[name]()[0]), forms[name]));
  });

  test(`${name}() obeys the API's rules, with alternating roles`, () => {
    forEach(ALL, ({ turns }) => rules[name](historyOf(turns)[name]()));
  });

  test(`${name}() loses and doubles no word, file or signature`, () => {
    forEach(MADE_UP, ({ turns, words, files, signatures }) => {
      const messages = historyOf(turns)[name]();
      checkSaid(messages, name === "anthropic" ? words.filter(({ role }) => role !== "system") : words, files);
      for (const { word, lists } of signatures) {
        assert.equal(count(JSON.stringify(messages), word), Number(lists.includes(name)), word);
      }
    });
  });
}

test("the Python library gives the same lists", async () => {
  const lists = await inPython(ALL);
  forEach(ALL, ({ turns }, place) => assert.deepEqual(lists[place], listsOf(turns)));
});

test("the Rust library gives the same lists", async (t) => {
  const url = await serve(t, (request, response) => {
    if (request.url === "/api/v1/version") return response.end('{"data": {"version": "0.3.0"}}');
    const { turns } = ALL[/conversations\/(\d+)/.exec(request.url)[1]];
    response.writeHead(200, { "content-type": "application/json" }).end(JSON.stringify({ data: turns }));
  });
  const instructions = JSON.stringify(ALL.map((_, place) => ["lists", `${place}`, "user"]));
  const env = { MUSTER_URL: url, MUSTER_CLIENT_KEY: "none" };
  const { lines } = await new Program(
    [path.join(RUST_PROGRAMS, "test_library"), instructions],
    import.meta.dirname,
    env,
  ).succeeds();
  forEach(ALL, ({ turns }, place) => {
    const texts = Array.from(historyOf(turns), ({ text }) => text);
    assert.deepEqual(lines[place].result, { texts, ...listsOf(turns) });
  });
});

test("through pydantic-ai and the OpenAI Agents SDK, a model gets what was said by OpenAI's rules", async (t) => {
  const requests = [];
  const url = await serve(t, async (request, response) => {
    requests.push((await json(request)).messages);
    const choices = [{ index: 0, message: { role: "assistant", content: "Yes." }, finish_reason: "stop" }];
    const completion = { id: "c", object: "chat.completion", created: 1, model: "m", choices };
    response.writeHead(200, { "content-type": "application/json" }).end(JSON.stringify(completion));
  });
  // pydantic-ai would download a linked file.
  const inlineFiles = FILES.filter(([, url]) => !url.startsWith("http"));
  const cases = conversations(25, inlineFiles).map((one) => ({ ...one, turns: [...one.turns, turn("Go on")] }));
  cases.push({ title: "the start of an answer", turns: PREFILLED, words: [], files: 0 });
  const answers = await inPython(cases, url);
  forEach(cases, ({ words, files }, place) => {
    assert.deepEqual(answers[place], ["Yes.", "Yes."]);
    for (const messages of [requests[2 * place], requests[2 * place + 1]]) {
      rules.openai(messages);
      checkSaid(messages, words, files);
    }
  });
});
