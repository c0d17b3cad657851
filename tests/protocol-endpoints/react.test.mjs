// The parts of `muster-agents/react` that need no page. example.test.mjs has the hooks in a browser.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { registerHooks } from "node:module";
import { test } from "node:test";
import { Progress } from "../../sdk/typescript/dist/react/progress.js";
import { Token } from "../../sdk/typescript/dist/react/token.js";
import { hasAnswers, showsSameQuestions } from "../../sdk/typescript/dist/react/tool-calls.js";
import { becomes } from "../harness/hosted-world.mjs";

/** React is the library's peer, so the library's own folder has none. */
async function importWithReact(file) {
  const hooks = registerHooks({
    resolve: (name, context, next) => next(name, name === "react" ? { parentURL: import.meta.url } : context),
  });
  return import(`../../sdk/typescript/dist/react/${file}`).finally(() => hooks.deregister());
}

/** A string is text, and an array is a chunk's part with other fields of that chunk. */
function progressOf(...pieces) {
  const progress = new Progress("root");
  for (const [index, piece] of pieces.entries()) {
    const [part, fields] = typeof piece === "string" ? [undefined, { content: piece }] : [piece].flat();
    progress.add({ seq: index + 1, content: "", part, ...fields });
  }
  return progress;
}

test("chunks are joined into parts, without transient data and without a sub-agent's text in the answer", () => {
  const { parts, text } = progressOf(
    "a",
    "b",
    { type: "tool_call", id: "c", name: "find", arguments: '{"q"' },
    { type: "data", name: "typing", data: 1, transient: true },
    [{ type: "text", parent: "helper" }, { content: "aside" }],
    { type: "tool_call", id: "c", arguments: ":1}", done: true },
    "c",
  ).view();
  assert.equal(text, "abc");
  assert.deepEqual(parts, [
    { type: "text", text: "ab", seq: 1 },
    { type: "tool_call", id: "c", name: "find", arguments: '{"q":1}', done: true, seq: 3 },
    { type: "text", parent: "helper", text: "aside", seq: 5 },
    { type: "text", text: "c", seq: 7 },
  ]);
});

test("a restart takes back unfinished output and children, but no question", () => {
  const { text, children, questions } = progressOf(
    "kept ",
    { type: "step" },
    "lost ",
    { type: "task", id: "x", task_id: "x", name: "lost" },
    { type: "wait", questions: [{ id: "1" }, { id: "2" }] },
    { type: "answer", question: "1", value: true },
    [undefined, { content: "again", restart: true, keep_seq: 2 }],
  ).view();
  assert.deepEqual([text, children, questions], ["kept again", [], [{ id: "2" }]]);
});

test("descendants are read until their own streams have ended, and a task that names its ancestor is no cycle", () => {
  const named = (id, status) => ({ type: "task", id, task_id: id, name: id, status });
  const root = progressOf(named("child", "pending"), named("child", "completed"));
  const [child] = root.unread();
  assert.equal(root.view().children[0].status, "completed");
  const chunks = ["root", "grandchild"].map((id, index) => ({ seq: index + 1, content: "", part: named(id) }));
  child.take({ chunks, status: "completed", result: "found", more: false, truncated: false });
  assert.deepEqual(
    root.unread().map(({ id }) => id),
    ["grandchild"],
  );
  assert.equal(root.view().children[0].text, "found");
});

test("an expired stream is marked as truncated, unless the history replaces it", () => {
  const progress = new Progress("root");
  progress.take({ chunks: [], status: "failed", error: { type: "timeout" }, more: false, truncated: true });
  assert.deepEqual([progress.view().isTruncated, progress.view().failure.code], [true, "timeout"]);
  progress.takeHistory([{ type: "text", text: "half" }]);
  assert.deepEqual([progress.view().isTruncated, progress.view().text], [false, "half"]);
});

test("a token is asked for once, and again shortly before its end or after a refusal", async (t) => {
  t.mock.timers.enable({ apis: ["Date"], now: 1_000_000 });
  let count = 0;
  const jwt = () => `app:h.${Buffer.from(JSON.stringify({ exp: Date.now() / 1_000 + 60 })).toString("base64url")}.`;
  const token = new Token(async () => jwt() + ++count);
  const [first] = await Promise.all([token.current(), token.current()]);
  t.mock.timers.tick(49_000);
  assert.deepEqual([await token.current(), count], [first, 1]);
  t.mock.timers.tick(2_000);
  const second = await token.current();
  assert.deepEqual([await token.replace(first), count], [second, 2]);
  await Promise.all([token.replace(second), token.replace(second)]);
  assert.equal(count, 3);
});

const tokenOf = (sub) => `app:h.${Buffer.from(JSON.stringify({ sub })).toString("base64url")}.s`;

test("a check notices another user, warns if it gets no token, and stops among guests", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  let source = () => tokenOf("ada");
  let changes = 0;
  const token = new Token(
    async () => source(),
    () => changes++,
  );
  await token.current();

  let guests = 0;
  for (const [next, expected] of [
    [() => tokenOf("ada"), [tokenOf("ada"), 0]],
    [() => assert.fail("down"), [tokenOf("ada"), 0]],
    [() => tokenOf("bob"), [tokenOf("bob"), 1]],
    [() => "Unauthorized", [tokenOf("bob"), 1]],
    [() => "502 Bad Gateway", [tokenOf("bob"), 1]],
    [() => tokenOf(`guest${guests++}`), [tokenOf("guest1"), 2]],
    [() => tokenOf(`guest${guests++}`), [tokenOf("guest1"), 2]],
  ]) {
    source = next;
    token.checkUser({ holdsRequests: true });
    assert.deepEqual([await token.current(), changes], expected);
  }
  assert.deepEqual([warn.mock.callCount(), guests], [3, 2]);
});

test("a check does not replace a guest with another guest", async () => {
  let guests = 0;
  const token = new Token(async () => tokenOf(`guest${guests++}`));
  await token.current();
  token.checkUser({ holdsRequests: true });
  assert.equal(await token.current(), tokenOf("guest0"));
});

test("a chat sends all its messages only at first, and notices an ignored answer", async () => {
  const { chatOptions, onAnswerIgnored } = await importWithReact("chat-options.js");
  const counts = [];
  async function open(_, { body }) {
    counts.push(body.messages.length);
    return { events: () => [[{ data: '{"type": "data-answer-ignored"}' }, { data: "[DONE]" }]] };
  }
  const { id: chatId, transport } = chatOptions({ number: 1, open }, { target: "assistant", id: "imported" });
  let ignored = 0;
  onAnswerIgnored(chatId, () => ignored++);

  const messages = [..."abcde"].map((id) => ({ id }));
  for (const _ of ["first", "second"]) await Array.fromAsync(await transport.sendMessages({ chatId, messages }));
  assert.deepEqual([counts, ignored], [[5, 2], 2]);
});

test("a request that a browser never sends names the limit on connections", async (t) => {
  const { PendingRequest } = await importWithReact("responses.js");
  t.mock.timers.enable({ apis: ["setTimeout"] });
  t.mock.method(globalThis, "fetch", (_, { signal }) => once(signal, "abort").then(() => signal.throwIfAborted()));
  globalThis.document = {};
  t.after(() => delete globalThis.document);

  const sending = ["http", "https"].map((scheme) => new PendingRequest(`${scheme}://127.0.0.1:1`).send({}));
  t.mock.timers.tick(40_000);
  const results = await Promise.allSettled(sending);
  assert.deepEqual(
    results.map(({ reason }) => reason.message.includes("six connections")),
    [true, false],
  );
});

test("requests wait for a check only when the first hook mounts", async (t) => {
  const { UserClient } = await importWithReact("user-client.js");
  t.mock.timers.enable({ apis: ["Date"], now: 1_000_000 });
  const fetched = t.mock.method(globalThis, "fetch", async () => Response.json({}));
  let answer = Promise.resolve(tokenOf("ada"));
  const client = new UserClient({ url: "http://muster.test", token: () => answer });
  const unmountFirst = client.addHook();
  await client.json("/first");

  const slow = Promise.withResolvers();
  answer = slow.promise;
  t.mock.timers.tick(1_000);
  client.checkUser();
  const unmountSecond = client.addHook();
  const background = client.json("/background");
  await new Promise(setImmediate);
  assert.equal(fetched.mock.callCount(), 2);
  await background;

  unmountFirst();
  unmountSecond();
  client.addHook();
  const held = client.json("/held");
  await new Promise(setImmediate);
  slow.resolve(tokenOf("bob"));
  await assert.rejects(held, /another user has signed in/);
  assert.equal(fetched.mock.callCount(), 2);
});

test("a token's function that fails is an outage, and one that gives nothing is a refusal", async () => {
  await assert.rejects(new Token(() => Promise.reject(new Error("down"))).current(), { code: "token_unavailable" });
  await assert.rejects(new Token(() => null).current(), { code: "unauthenticated" });
});

test("a list of tasks outlasts its backend's outage, takes no refusal for a list, and drops a late answer", async (t) => {
  const { followTasks } = await importWithReact("tasks.js");
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const mounted = new AbortController();
  const replies = [
    () => [{ id: "a" }],
    () => Promise.reject(new Error("down")),
    () => ({ error: "sign in" }),
    () => [{ id: "b" }],
    () => mounted.abort() ?? [{ id: "late" }],
  ];
  const updates = [];
  const following = followTasks(
    () => replies.shift()(),
    mounted.signal,
    ({ tasks, error, isReconnecting }) => updates.push([tasks?.[0].id ?? error.code, isReconnecting]),
  );
  for (let round = 0; round < 6; round += 1) await new Promise(setImmediate).then(() => t.mock.timers.tick(60_000));
  await following;
  assert.deepEqual(updates, [
    ["a", false],
    ["list_unavailable", true],
    ["invalid_payload", false],
    ["b", false],
  ]);
});

const answer = (...states) => ({
  id: "turn",
  role: "assistant",
  parts: states.map((state, index) => (state === "step" ? { type: "step-start" } : { toolCallId: index, state })),
});

test("answers are posted once no approval is open, even if the worker has yet to run another call", () => {
  assert.ok(hasAnswers(answer("approval-responded", "input-available")));
  assert.ok(hasAnswers(answer("output-available", "output-error")));
  assert.ok(!hasAnswers(answer("approval-responded", "approval-requested")));
  assert.ok(!hasAnswers(answer("output-available", "input-available")));
  assert.ok(!hasAnswers(answer("output-available", "step")));
});

test("a page keeps its half-answered questions, unless another device has answered or the worker has asked more", () => {
  const shown = answer("approval-responded", "approval-requested");
  assert.ok(showsSameQuestions(shown, answer("approval-requested", "approval-requested")));
  assert.ok(!showsSameQuestions(shown, answer("approval-requested", "approval-responded")));
  assert.ok(!showsSameQuestions(shown, answer("approval-requested", "approval-requested", "input-available")));
});

test("a chat finds a wait for a budget that began before the page was loaded, and sees it end", async (t) => {
  const { CatchUp } = await importWithReact("catch-up.js");
  const mounted = new AbortController();
  t.after(() => mounted.abort());
  const updates = new EventEmitter();
  const turn = { id: "turn", status: "pending", questions: [] };
  async function* events() {
    yield [];
    await once(updates, "waits");
    yield [{ name: "conversation.turn", data: JSON.stringify(turn) }];
  }
  const client = {
    number: 1,
    open: async () => ({ events }),
    json: async (path) =>
      path.includes("/turns") ? { data: [{ ...turn, is_waiting_for_budget: true }] } : { messages: [answer()] },
  };

  const catchUp = new CatchUp(client, "1/assistant/trip");
  catchUp.onRender({ status: "ready", messages: [], setMessages: (change) => change([]), resumeStream() {} });
  const seen = once(updates, "waits").then(() => once(updates, "continues"));
  catchUp.run(mounted.signal, ({ isWaitingForBudget }) => {
    if (isWaitingForBudget !== undefined) setImmediate(() => updates.emit(isWaitingForBudget ? "waits" : "continues"));
  });
  await seen;
});

test("a chat reports that it has earlier turns, and loads one page at a time", async (t) => {
  const { CatchUp } = await importWithReact("catch-up.js");
  const mounted = new AbortController();
  t.after(() => mounted.abort());
  async function* events() {
    yield [];
    await once(mounted.signal, "abort");
  }
  async function json(path) {
    if (path.includes("/turns")) return { data: [] };
    if (path.endsWith("&cursor=a")) return { messages: [{ id: "a" }] };
    if (path.endsWith("&cursor=b")) return { messages: [{ id: "b" }], cursor: "a" };
    return { messages: [{ id: "c" }], cursor: "b" };
  }

  const state = {};
  const catchUp = new CatchUp({ number: 1, open: async () => ({ events }), json }, "1/assistant/trip");
  const setMessages = (change) => (state.ids = change([]).map(({ id }) => id));
  catchUp.onRender({ status: "ready", messages: [], setMessages, resumeStream() {}, clearError() {} });
  catchUp.run(mounted.signal, (changes) => Object.assign(state, changes));

  catchUp.loadEarlier();
  await becomes(() => [state.ids, state.hasEarlier], [["c"], true]);
  catchUp.loadEarlier();
  catchUp.loadEarlier();
  await becomes(() => [state.ids, state.hasEarlier], [["b", "c"], true]);
  catchUp.loadEarlier();
  await becomes(() => [state.ids, state.hasEarlier], [["a", "b", "c"], false]);
});

test("a signed URL from the history is renewed before it expires, and another site's URL is not", async () => {
  const { followFileUrl } = await importWithReact("file-url.js");
  const client = { url: "http://muster.test", json: async (path) => ({ data: { url: `new ${path}` } }) };
  async function renewalOf(origin, remainingMs) {
    const urls = [];
    const url = `${origin}/api/v1/files/f/content?expires=${Date.now() + remainingMs}&signature=s`;
    await followFileUrl(client, url, AbortSignal.timeout(100), (changes) => urls.push(changes.url));
    return urls;
  }

  assert.match(String(await renewalOf(client.url, 1_000)), /^new .*files\/f\/url$/);
  assert.deepEqual(await renewalOf(client.url, 3_600_000), []);
  assert.deepEqual(await renewalOf("http://other.test", 1_000), []);
});

test("a URL that is signed for a week is renewed at its end, and shows an error only once it has expired", async (t) => {
  const { followFileUrl } = await importWithReact("file-url.js");
  t.mock.timers.enable({ apis: ["Date", "setTimeout"], now: 0 });
  const mounted = new AbortController();
  t.after(() => mounted.abort());
  const weekMs = 7 * 86_400_000;
  const client = { url: "http://muster.test", json: t.mock.fn(() => Promise.reject(new Error("refused"))) };
  const update = t.mock.fn();
  followFileUrl(client, `${client.url}/api/v1/files/f/content?expires=${weekMs}&signature=s`, mounted.signal, update);

  for (const [time, expected] of [
    [weekMs - 3_600_000, [0, 0]],
    [weekMs - 300_000, [1, 0]],
    [weekMs, [2, 1]],
  ]) {
    t.mock.timers.tick(time - Date.now());
    await new Promise(setImmediate);
    assert.deepEqual([client.json.mock.callCount(), update.mock.callCount()], expected);
  }
});
