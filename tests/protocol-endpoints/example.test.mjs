// examples/use-chat and the React hooks in a real browser, and the programs of the doors' manual with the README's worker.

import assert from "node:assert/strict";
import { symlink, writeFile } from "node:fs/promises";
import { createRequire } from "node:module";
import path from "node:path";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import { after, before, test } from "node:test";
import { launchBrowser } from "../harness/browser.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { NODE } from "../harness/javascript.mjs";
import { codeBlocks, inRepository } from "../harness/manual.mjs";
import { binary, Server, until } from "../harness/server.mjs";
import { Project, PYTHON, SHORT_GRACE, textOf } from "../libraries/lib/project.mjs";
import { listen, recording } from "./lib/http.mjs";

const EXAMPLE = inRepository("examples/use-chat");
const COUNTED = Array.from({ length: 60 }, (_, index) => `${index + 1} `).join("");
const open = [];
let [server, browser] = [];

before(async () => ([server, browser] = await Promise.all([Server.start(SHORT_GRACE), launchBrowser()])));
after(() => Promise.all([server.end(), browser.close(), ...open.map((close) => close())]));

async function send(page, text) {
  await page.fill("[name=text]", text);
  await page.press("[name=text]", "Enter");
}

const texts = (page, selector, ...expected) => becomes(() => page.locator(selector).allTextContents(), expected);

async function startSite(project) {
  const command = [...NODE, "--env-file=.env", path.join(EXAMPLE, "server.ts")];
  const site = await project.start(command, { PORT: "0" }).says(/Open http.*\n/);
  return Object.assign(site, { url: /http\S+/.exec(site.out)[0] });
}

/** Serves a program of the manual as a page, with React's checks for development. */
function servePage(code, token) {
  const [script] = createRequire(`${EXAMPLE}/`)("esbuild").buildSync({
    stdin: { contents: code.replace("http://localhost:4000", server.url), loader: "jsx", resolveDir: EXAMPLE },
    nodePaths: [path.join(EXAMPLE, "node_modules")],
    bundle: true,
    format: "esm",
    jsx: "automatic",
    write: false,
  }).outputFiles;
  const html = '<!doctype html><meta charset="utf-8"><main></main><script type="module" src="/page.js"></script>';
  return listen(open, async ({ url }, response) => {
    if (url === "/token") return response.end(await token());
    if (url === "/page.js") return response.setHeader("content-type", "text/javascript").end(script.text);
    response.setHeader("content-type", "text/html").end(html);
  });
}

/** Keeps what the page throws and what React warns of. A refused request is neither. */
function problemsOf(page) {
  const problems = [];
  page.on("pageerror", (error) => problems.push(error.stack));
  page.on("console", (line) => {
    if (line.type() === "error" && !line.text().startsWith("Failed to load resource")) problems.push(line.text());
  });
  return problems;
}

/** A proxy of the example's route. After the word "3" an answer waits for the first of `pauses`, so that a fault hits its middle. */
async function pausing(url, pauses) {
  const proxy = await recording(open, async (response, request) => {
    const pause = pauses.shift();
    const { body } = await fetch(url + request.url, { method: "POST", body: request.text });
    const lines = createInterface(Readable.fromWeb(body));
    try {
      let last = "";
      for await (const line of lines) {
        response.write(`${line}\n`);
        if (last.includes('"delta":"3 "')) await pause;
        last = line;
      }
      response.end();
    } catch {
      // The test's end kills the route, perhaps in an answer that a fault has abandoned.
      response.destroy();
    }
  });
  return proxy.url;
}

test("the example survives a reload, a second tab, a killed relay and a killed node, and is approved in the other tab", async (t) => {
  const project = await Project.open(t, server);
  const site = await startSite(project);
  const { url } = site;
  const [{ code }] = await codeBlocks("docs/relay.md");
  const pauses = [];
  const route = await pausing(url, pauses);
  const connect = () =>
    project
      .start([binary(), ...code.trim().replace("http://localhost:3000", route).split(" ").slice(1)])
      .says(/Serving/);
  const [relay, context, shown] = [await connect(), await browser.newContext(), new Set()];
  // Every state that a person could have seen, not only the last.
  await context.exposeFunction("note", (text) => void shown.add(text));
  await context.addInitScript(`const noted = new Set();
    const noteOnce = ({ textContent }) => noted.has(textContent) || (noted.add(textContent) && note(textContent));
    new MutationObserver(() => document.querySelectorAll(".assistant").forEach(noteOnce))
      .observe(document, { subtree: true, childList: true, characterData: true })`);
  const tabs = [await context.newPage(), await context.newPage()];
  const answersOf = (tab) => tab.locator(".assistant p").allTextContents();
  const allShow = (...answers) =>
    until(
      "both tabs have the answers",
      async () => (await Promise.all(tabs.map(answersOf))).every((own) => `${own}` === `${answers}`),
      90_000,
    );
  const faults = [
    () => Promise.all([tabs[0].reload(), tabs[1].goto(url)]),
    () => relay.kill().then(connect),
    () => server.kill().then(() => server.startAgain()),
  ];
  await tabs[0].goto(url);
  for (const [turn, fault] of faults.entries()) {
    const pause = Promise.withResolvers();
    pauses.push(pause.promise);
    await send(tabs[0], "count");
    await until("the answer has begun", async () => (await answersOf(tabs[0]))[turn] === "1 2 3 ");
    await fault();
    pause.resolve();
    await allShow(...Array(turn + 1).fill(COUNTED));
  }
  assert.ok(shown.has("assistant1 2 3 "));
  for (const text of shown) assert.ok(`assistant${COUNTED}`.startsWith(text), text);

  await send(tabs[0], "a refund, please");
  await tabs[0].getByRole("button", { name: "Approve" }).waitFor();
  await tabs[1].getByRole("button", { name: "Approve" }).click();
  await allShow(COUNTED, COUNTED, COUNTED, "The money is on its way. ");
  assert.equal(site.out.match(/Refunded/g).length, 1);
  for (const tab of tabs) await texts(tab, "nav a, [role=alert]", "count");
  await context.close();
});

const REMINDING = `import asyncio, pathlib
from muster_agents import Worker
worker = Worker()
@worker.task("support")
async def support(task):
    if not task.is_instruction:
        await task.write("Paid." if await task.approve("Pay 10 EUR?") else "Not paid.")
        return
    await task.write("Your invoice")
    while not pathlib.Path(task.text).exists():
        await asyncio.sleep(0.02)
    await task.write(" is due.")
worker.run()`;

test("an open page shows a scheduled message as it streams, and after the answer to a pending approval", async (t) => {
  const project = await Project.open(t, server);
  await project.start([PYTHON, "-c", REMINDING]).says(/Serving/);
  const site = await startSite(project);
  const page = await browser.newPage();
  await page.goto(site.url);
  const shows = (...expected) => texts(page, "article p", ...expected);
  const remind = (name) =>
    project.client.schedule(name, "support", name, { after_ms: 0, user: "guest", conversation: "main" });
  const finish = (name) => writeFile(project.home.file(name), "");

  await remind("first");
  await shows("Your invoice");
  await finish("first");
  await shows("Your invoice is due.");

  await send(page, "Pay it");
  await page.getByRole("button", { name: "Approve" }).waitFor();
  await remind("second");
  const hasRun = async () => (await project.client.schedules({ user: "guest" })).every(({ runs }) => runs.length > 0);
  await until("the reminder is a turn", hasRun);
  await shows("Your invoice is due.", "Pay it");
  await page.getByRole("button", { name: "Approve" }).click();
  await shows("Your invoice is due.", "Pay it", "Paid.", "Your invoice");
  await finish("second");
  await shows("Your invoice is due.", "Pay it", "Paid.", "Your invoice is due.");
  await page.close();
});

const RESEARCH = `import asyncio
from muster_agents import Worker
worker = Worker()
@worker.task("support")
async def support(task):
    found = await asyncio.gather(*(task.call("research", name) for name in "abc"))
    await task.write(" ".join(found))
@worker.task("research")
async def research(task):
    async def read(page):
        print("Read", task.text, page)
        await task.use(cost="0.10")
    for page in range(3):
        await task.step("read", read, page)
    return task.text
worker.run()`;

test("sub-agents stop at their budget, the person says yes in the page, and no step is repeated", async (t) => {
  const project = await Project.open(t, server);
  const owned = (method, path, body) => server.ok(method, `/api/v1/apps${path}`, { token: project.owner.token, body });
  const [app] = await owned("GET", "");
  const task = { budget: { cost: "0.50" }, if_spent: "ask", user_budget_max: { cost: "1" } };
  await owned("PATCH", `/${app.id}`, { end_users: { ...app.end_users, task } });
  const worker = await project.start([PYTHON, "-c", RESEARCH]).says(/Serving/);
  const site = await startSite(project);
  const page = await browser.newPage();
  await page.goto(site.url);
  await send(page, "Find out");
  await page.getByText("reached its budget (cost 0.5)").waitFor();
  const pagesRead = () => worker.out.match(/Read . \d/g);
  assert.ok(pagesRead().length <= 7, worker.out);
  await becomes(() => page.locator("section li").count(), 3);
  await page.getByRole("button", { name: "Approve" }).click();
  await page.getByText("a b c", { exact: true }).waitFor();
  assert.deepEqual([pagesRead().length, new Set(pagesRead()).size], [9, 9]);
  await texts(page, "section li", ...["a", "b", "c"].map((name) => `research (completed) ${name}`));
  await page.close();
});

const ECHO = `import asyncio
from muster_agents import Worker
worker = Worker()
@worker.task("support")
async def support(task):
    await task.write(f"Heard {task.text}")
    if task.text == "for ever":
        await asyncio.Event().wait()
worker.run()`;
const PIXEL = Buffer.from(
  "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mP8z8BQDwAEhQGAhKmMIQAAAABJRU5ErkJggg==",
  "base64",
);

test("the example lists, searches, renames and deletes conversations, stops an answer and uploads an attachment", async (t) => {
  const project = await Project.open(t, server);
  const [site] = await Promise.all([startSite(project), project.start([PYTHON, "-c", ECHO]).says(/Serving/)]);
  const page = await browser.newPage();
  t.after(() => page.close());
  const problems = problemsOf(page);
  page.on("dialog", (dialog) => dialog.accept("<b>Köln</b> & 100%"));
  const conversation = (name) => project.client.conversation(name, { user: "guest" });
  await page.goto(site.url);
  await send(page, "Order 7");
  await texts(page, "article p", "Order 7", "Heard Order 7");

  await conversation("phone").send("Invoice", { target: "support" });
  await texts(page, "nav a", "Invoice", "Order 7");
  await page.fill("[type=search]", "oRDer");
  await texts(page, "nav a", "Order 7");
  await page.getByRole("button", { name: "Rename" }).click();
  await texts(page, "nav a");
  await page.fill("[type=search]", "> & 100%");
  await texts(page, "nav a", "<b>Köln</b> & 100%");
  await page.fill("[type=search]", "");

  // An answer that is left goes on, and stays out of the other chat.
  await send(page, "for ever");
  await page.getByText("Heard for ever").waitFor();
  await page.getByRole("link", { name: "Invoice" }).click();
  await texts(page, "article p", "Invoice", "Heard Invoice");
  await page.getByRole("link", { name: "Köln" }).click();
  await texts(page, "article p", "Order 7", "Heard Order 7", "for ever", "Heard for ever");
  const status = async () => (await conversation("main").turns()).at(-1).status;
  assert.equal(await status(), "in_progress");
  await page.getByRole("button", { name: "Stop" }).click();
  await becomes(status, "cancelled");

  await page.locator("li", { hasText: "Köln" }).getByRole("button", { name: "Delete" }).click();
  await texts(page, "nav a, article p", "Invoice");

  const posted = page.waitForRequest((request) => request.method() === "POST" && request.url().endsWith("/support"));
  await page.setInputFiles("[type=file]", { name: 'Größe "1".png', mimeType: "image/png", buffer: PIXEL });
  await send(page, "for ever");
  assert.match((await posted).postDataJSON().messages.at(-1).parts[0].url, /^muster:file:[-0-9a-f]{36}$/);
  // First from the reference, and then from the history.
  for (const load of [() => {}, () => page.reload()]) {
    await load();
    await texts(page, "figure a, article p", 'Größe "1".png', "for ever", "Heard for ever");
    await becomes(() => page.locator("figure img").evaluate((image) => image.naturalWidth), 1);
  }
  assert.deepEqual([problems, await page.getByRole("alert").count()], [[], 0]);
});

const DELEGATING = `import asyncio, pathlib
from muster_agents import Worker
worker = Worker()
@worker.task("shout")
async def shout(task):
    if task.text == "where":
        await task.write("In " + await task.ask("Where?"))
    elif task.text == "listen":
        messages = task.messages()
        await task.write(f"Heard {await anext(messages)} and {await anext(messages)}")
    elif task.text == "plan":
        await task.write("Asking. ")
        await asyncio.gather(task.call("part", "quick"), task.call("part", "slow"))
        await task.write("Done." if await task.approve("Publish?") else "Kept.")
    else:
        await task.write(task.text.upper())
@worker.task("part")
async def part(task):
    await task.write(task.text)
    while task.text == "slow" and not pathlib.Path("go").exists():
        await asyncio.sleep(0.02)
    await task.write("!")
worker.run()`;

/** Lets the test render any of the manual's components, and one with a tool of the page. */
const MOUNT = `import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
function ToolChat({ id }) {
  const onToolCall = ({ toolCall, again }) => void (window.calls ??= []).push({ ...toolCall, again });
  window.chat = useLiveChat(client, useChat(chatOptions(client, { target: "shout", id, onToolCall })));
  return chat.messages.map(({ id, parts }) => <p key={id}>{parts.map((part) => part.text)}</p>);
}
const root = createRoot(document.querySelector("main"));
window.show = (name, props) => {
  const Shown = { Chat, Conversations, Task, ToolChat }[name];
  root.render(<StrictMode>{Shown && <Shown {...props} />}</StrictMode>);
};`;

/** The components of docs/react.md in a page. Its first token expires soon. */
async function openHooks(t) {
  const project = await Project.open(t, server);
  const startWorker = () => project.start([PYTHON, "-c", DELEGATING]).says(/Serving/);
  const worker = await startWorker();
  const tokens = [];
  const session = { user: "ada" };
  const token = async () => {
    const expiresInMs = tokens.length === 0 ? 2_000 : undefined;
    return tokens[tokens.push(await project.client.userToken(session.user, { targets: ["shout"], expiresInMs })) - 1];
  };
  const blocks = (await codeBlocks("docs/react.md")).filter(({ heading }) => heading !== "assistant-ui");
  const code = blocks.map((block) => block.code).join("");
  const page = await browser.newPage();
  t.after(() => page.close());
  const [problems, requests] = [problemsOf(page), new Set()];
  page.on("request", (request) => requests.add(request));
  for (const end of ["requestfinished", "requestfailed"]) page.on(end, (request) => requests.delete(request));
  await page.goto(await servePage(code + MOUNT, token));
  const show = (...args) => page.evaluate((args) => globalThis.show(...args), args);
  const add = (name, text) => project.client.conversation(name, { user: "ada" }).send(text, { target: "shout" });
  return { project, worker, startWorker, tokens, session, page, problems, requests, show, add };
}

test("the hooks drop a user's data when another user has signed in", async (t) => {
  const { project, tokens, session, page, problems, show, add } = await openHooks(t);
  await add("a", "ada");
  await project.client.conversation("a", { user: "bob" }).send("bob", { target: "shout" });
  await show("Chat", { id: "a" });
  await texts(page, "p", "ada", "ADA");

  session.user = "bob";
  await until("the page has checked its user", async () => {
    await page.evaluate(() => globalThis.dispatchEvent(new Event("focus")));
    return tokens.length > 2;
  });
  await texts(page, "p", "bob", "BOB");

  // A token is not checked in its first second.
  await show("nothing");
  await page.waitForTimeout(1_500);
  session.user = "ada";
  await show("Chat", { id: "a" });
  await texts(page, "p", "ada", "ADA");
  assert.deepEqual(problems, []);
});

test("the hooks of a chat", async (t) => {
  const { tokens, page, problems, requests, show, add } = await openHooks(t);

  await t.test("a chat renews a token that expires, and stays live", async () => {
    await show("Chat", { id: "a" });
    await send(page, "hello");
    await texts(page, "p", "hello", "HELLO");
    assert.equal(await page.locator("form").getAttribute("action"), null, "React 18 has no form actions");
    assert.equal(await page.locator("input").inputValue(), "");
    await until("the token is renewed", () => tokens.length > 1);
    await add("a", "again");
    await texts(page, "p", "hello", "HELLO", "again", "AGAIN");
    assert.equal(tokens.length, 2);
  });

  await t.test("a refused message stays with its error, and a wrong name is reported", async () => {
    const refusal = { errors: [{ message: "Too long.", details: { reason: "payload_too_large" } }] };
    const headers = { "access-control-allow-origin": "*" };
    await page.route("**/ai-sdk/shout", (route) => route.fulfill({ status: 413, json: refusal, headers }), {
      times: 1,
    });
    await send(page, "lost");
    await texts(page, "p", "hello", "HELLO", "again", "AGAIN", "lost", "Too long.");
    await show("Chat", { id: "no such/name" });
    await becomes(async () => /^`name`/.test((await page.locator("p").allTextContents()).join()), true);
  });

  await t.test("a tool of the page runs once, however long it takes", async () => {
    await show("ToolChat", { id: "b" });
    await page.waitForFunction(() => globalThis.chat?.isLoading === false);
    const loaded = page.waitForResponse("**/b/messages*");
    await page.evaluate(() => globalThis.chat.sendMessage({ text: "where" }));
    await loaded;
    await becomes(() => requests.size, 1);
    await page.evaluate(() => {
      const [{ toolCallId, toolName: tool }] = globalThis.calls;
      return globalThis.chat.addToolOutput({ tool, toolCallId, output: "Lisbon" });
    });
    await texts(page, "p", "where", "In Lisbon");
    assert.equal(await page.evaluate(() => globalThis.calls.length), 1);
  });

  await t.test("a tool runs in one tab, and another tab takes over if that one is closed", async () => {
    const [other] = await Promise.all([
      page.waitForEvent("popup"),
      page.evaluate(() => void globalThis.open(globalThis.location.href)),
    ]);
    await other.waitForFunction(() => globalThis.show);
    await other.evaluate(() => globalThis.show("ToolChat", { id: "tabs" }));
    await other.waitForFunction(() => globalThis.chat?.isLoading === false);
    await other.evaluate(() => globalThis.chat.sendMessage({ text: "where" }));
    await other.waitForFunction(() => globalThis.calls?.length === 1);

    await page.evaluate(() => (globalThis.calls = []));
    await show("ToolChat", { id: "tabs" });
    await becomes(() => page.evaluate(async () => (await navigator.locks.query()).pending.length), 1);
    assert.equal(await page.evaluate(() => globalThis.calls.length), 0);

    assert.equal(await other.evaluate(() => globalThis.calls[0].again), false);
    await other.close();
    await page.waitForFunction(() => globalThis.calls.length === 1);
    assert.equal(await page.evaluate(() => globalThis.calls[0].again), true);
    await page.evaluate(() => {
      const [{ toolCallId, toolName: tool }] = globalThis.calls;
      return globalThis.chat.addToolOutput({ tool, toolCallId, output: "Oslo" });
    });
    await texts(page, "p", "where", "In Oslo");
  });

  await t.test("a tool runs on one device, and another device takes over when it gets the lease", async (t) => {
    // A new page has its own storage and locks, as another device has.
    const phone = await browser.newPage();
    t.after(() => phone.close());
    await phone.goto(page.url());
    await phone.evaluate(() => globalThis.show("ToolChat", { id: "devices" }));
    await phone.waitForFunction(() => globalThis.chat?.isLoading === false);
    await phone.evaluate(() => globalThis.chat.sendMessage({ text: "where" }));
    await phone.waitForFunction(() => globalThis.calls?.length === 1);

    // The page asks again at once. The test later gives it the phone's id, instead of waiting for the lease to expire.
    const responses = [];
    let replacedFields = {};
    await page.route("**/devices/lease", async (route) => {
      const response = await route.fetch({ postData: { ...route.request().postDataJSON(), ...replacedFields } });
      const json = await response.json();
      responses.push(json);
      await route.fulfill({ response, json: { ...json, askAgainMs: json.askAgainMs && 50 } });
    });
    await page.evaluate(() => (globalThis.calls = []));
    await show("ToolChat", { id: "devices" });
    await until("the page has asked twice", () => responses.length >= 2);
    assert.deepEqual(responses[0], { mayRun: false, askAgainMs: 20_000 });
    assert.equal(await page.evaluate(() => globalThis.calls.length), 0);

    replacedFields = { deviceId: await phone.evaluate(() => globalThis.localStorage.getItem("muster-device")) };
    await page.waitForFunction(() => globalThis.calls.length === 1);
    await page.evaluate(() => {
      const [{ toolCallId, toolName: tool }] = globalThis.calls;
      return globalThis.chat.addToolOutput({ tool, toolCallId, output: "Rome" });
    });
    await texts(page, "p", "where", "In Rome");
    await becomes(() => responses.at(-1), { mayRun: false, askAgainMs: null });
    assert.equal(await page.evaluate(() => globalThis.calls.length), 1);
  });

  await t.test("steer begins a turn if none is open, and otherwise reaches the running one in order", async () => {
    await show("ToolChat", { id: "c" });
    await page.waitForFunction(() => globalThis.chat.id === "c" && !globalThis.chat.isLoading);
    const ids = await page.evaluate(() => Promise.all(["listen", "left", "right"].map(globalThis.chat.steer)));
    await texts(page, "p", "listen", "Heard left and right");
    const parts = await page.evaluate(() => globalThis.chat.messages[1].parts);
    assert.deepEqual(ids, [undefined, ...parts.filter(({ type }) => type === "data-steering").map(({ id }) => id)]);
  });

  await t.test("steer passes over the turns that are queued behind the running one", async () => {
    const running = await add("c", "listen");
    for (const text of ["a", "b", "c"]) await add("c", text);
    await page.evaluate(() => Promise.all(["up", "down"].map(globalThis.chat.steer)));
    assert.equal(await textOf(running), "Heard up and down");
  });
  assert.deepEqual(problems, []);
});

test("the hooks of the list and of a task", async (t) => {
  const { project, worker, startWorker, page, problems, requests, show, add } = await openHooks(t);

  await t.test("the list has further pages, and all of them are live", async () => {
    for (const name of "abcdefghijklmnopqrstu") await add(name, `chat ${name}`);
    await show("Conversations");
    await page.getByRole("button", { name: "More" }).click();
    await becomes(() => page.getByRole("link").count(), 21);
    const renaming = { key: project.env.MUSTER_CLIENT_KEY, body: { title: "The oldest" } };
    await server.ok("PATCH", "/api/v1/conversations/a?external_client=ada", renaming);
    await texts(page, "p:last-child a", "The oldest");
    await project.client.conversation("a", { user: "ada" }).delete();
    await becomes(() => page.getByRole("link").count(), 20);
    await texts(page, "nav > button");
  });

  await t.test("a task shows its children's progress across a killed worker and node, and is answered", async () => {
    const [task, other] = [await add("kept", "plan"), await add("cancelled", "plan")];
    await show("Task", { id: other.id });
    await texts(page, "h2, p", "in_progress: Asking. ", "part completed: quick!", "part in_progress: slow");
    await page.getByRole("button", { name: "Cancel" }).click();
    await texts(page, "h2, p", "cancelled: Asking. ", "part completed: quick!", "part cancelled: slow");

    await show("Task", { id: task.id });
    await texts(page, "h2, p", "in_progress: Asking. ", "part completed: quick!", "part in_progress: slow");
    await Promise.all([worker.kill(), server.kill()]);
    await Promise.all([server.startAgain(), writeFile(project.home.file("go"), "")]);
    await startWorker();
    await page.getByRole("button", { name: "Publish?" }).click({ timeout: 90_000 });
    await texts(page, "h2, p", "completed: Asking. Done.", "part completed: quick!", "part completed: slow!");

    await show("Task", { id: (await project.client.submit("shout", "not hers")).id });
    await texts(
      page,
      "output",
      "The resource does not exist, or you do not have access to it. Check the id and the credential.",
    );
  });

  await t.test("an unmounted hook leaves no request open, and React has warned of nothing", async () => {
    const waiting = await project.client.submit("shout", "later", { user: "ada", delay_ms: 3_600_000 });
    const held = [
      ["Chat", { id: "b" }, "/events"],
      ["Conversations", {}, "wait_ms"],
      ["Task", { id: waiting.id }, "/stream"],
    ];
    for (const [name, props, address] of held) {
      await show(name, props);
      await until(`${name} waits`, () => [...requests].some((request) => request.url().includes(address)));
      await show();
      await becomes(() => requests.size, 0);
    }
    assert.deepEqual(problems, []);
  });
});

test("the README's worker answers each door's program", async (t) => {
  const project = await Project.open(t, server);
  await symlink(path.join(import.meta.dirname, "node_modules"), project.home.file("node_modules"));
  await project.start([PYTHON, "-c", (await codeBlocks("README.md", "Quick start"))[1].code]).says(/Serving/);
  for (const [page, heading] of [
    ["docs/endpoints/ag-ui.md", ""],
    ["docs/endpoints/a2a.md", ""],
    ["docs/endpoints/openai.md", "Chat Completions"],
    ["docs/endpoints/openai.md", "Responses"],
    ["docs/mcp.md", "Calling a worker as a tool"],
  ]) {
    await writeFile(project.home.file("client.mjs"), (await codeBlocks(page, heading))[0].code);
    assert.equal(
      (await project.start([...NODE, "--env-file=.env", "client.mjs"]).succeeds()).out.trim(),
      "HELLO THERE",
      `${page} ${heading}`,
    );
  }

  const [{ code }] = await codeBlocks("docs/endpoints/ai-sdk.md");
  const session = JSON.stringify({ id: "c", token: await project.client.userToken("ada", { targets: ["shout"] }) });
  const mount = `import { createRoot } from "react-dom/client"; createRoot(document.querySelector("main")).render(<Chat options={await chatOptions(${session})} />);`;
  const page = await browser.newPage();
  await page.goto(await servePage(code + mount));
  await send(page, "hello there");
  await page.getByText(/HELLO THERE/).waitFor();
  await page.reload();
  await page.getByText(/HELLO THERE/).waitFor();
});
