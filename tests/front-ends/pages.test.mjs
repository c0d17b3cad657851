// assistant-ui and CopilotKit in a real browser, with the code of their sections in the manual. TEST_SCREENSHOTS names
// a folder for pictures.

import assert from "node:assert/strict";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { launchBrowser } from "../harness/browser.mjs";
import { appFor } from "../harness/conversations.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Server } from "../harness/server.mjs";
import { SHORT_GRACE } from "../libraries/lib/project.mjs";
import { startBackend } from "./lib/backend.mjs";
import { assistantUi, copilotKit } from "./lib/pages.mjs";
import { bundlePage, serve } from "./lib/site.mjs";
import { startWorker } from "./lib/worker.mjs";

const open = [];
/** What closes the workers' sockets. */
const sockets = [];
let [server, browser, fleet, app, agent, worker] = [];
let users = 0;

before(async () => {
  [server, browser] = await Promise.all([Server.start(SHORT_GRACE), launchBrowser()]);
  fleet = await Fleet.make(server, sockets, "support");
  [app, agent] = await Promise.all([appFor(fleet), fleet.agent()]);
  worker = await startWorker(fleet, agent);
});
after(() => Promise.all([server.end(), browser.close(), ...[...open, ...sockets].map((close) => close())]));

async function killWorker() {
  await Promise.all(sockets.splice(0).map((close) => close()));
  worker = await startWorker(fleet, agent);
}

/** The page of a new user, on the thread "main". The test fails if the page's script throws. */
async function visit(t, { name, context, url, driver }) {
  const user = `user-${(users += 1)}`;
  await context.addCookies([{ name: "user", value: user, url }]);
  const page = await context.newPage();
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  const picture = async (title) => {
    const folder = process.env.TEST_SCREENSHOTS;
    if (folder) await page.screenshot({ path: path.join(folder, `${name}-${title}.png`) });
  };
  t.after(async () => {
    if (!t.passed) await picture(`failed-${user}`);
    await page.close();
    assert.deepEqual(errors, []);
  });
  await page.goto(`${url}/#main`);
  const chat = driver(page);
  const turns = () => server.ok("GET", "/api/v1/conversations/main/turns", app.user(user));
  return {
    ...chat,
    page,
    picture,
    turns,
    click: (label) => page.getByRole("button", { name: label, exact: true }).click(),
    shows: (...texts) => becomes(chat.texts, texts),
    /** The texts once no answer runs. */
    endsWith: (...texts) => becomes(() => chat.idle().then(chat.texts), texts),
    hasStatuses: (...statuses) => becomes(async () => (await turns()).map(({ status }) => status), statuses),
    lists: (...titles) =>
      becomes(async () => (await page.locator("nav button").allTextContents()).filter(Boolean).slice(1), titles),
  };
}

const CASES = {
  async "threads are listed, an answer goes on in the one that is left, and a cold start has the history"(chat) {
    await chat.send("count");
    await chat.shows("count", "one two");
    await chat.click("New thread");
    await chat.shows();
    await chat.send("hello");
    await chat.endsWith("hello", "Answer 1 to hello");
    await chat.lists("hello", "count");
    await chat.page.reload();
    await chat.endsWith("hello", "Answer 1 to hello");
    await chat.click("count");
    await chat.shows("count", "one two");
    await chat.picture("threads");
    await worker.goOn();
    await chat.endsWith("count", "one two three");
    await chat.page.goBack();
    await chat.endsWith("hello", "Answer 1 to hello");
  },

  async "each word is shown once after a killed worker, a reload in mid-answer and a killed node"(chat) {
    await chat.send("crash");
    await chat.shows("crash", "Searching.", "lost words");
    await killWorker();
    await chat.shows("crash", "Searching.", "whole");
    await worker.goOn();
    const first = ["crash", "Searching.", "whole answer"];
    await chat.endsWith(...first);
    assert.deepEqual(await chat.results(), ["found"]);
    await chat.picture("killed-worker");

    await chat.send("count");
    await chat.shows(...first, "count", "one two");
    await chat.page.reload();
    await chat.shows(...first, "count", "one two");
    await server.kill();
    await server.startAgain();
    await killWorker();
    await worker.goOn();
    await chat.endsWith(...first, "count", "one two three");
  },

  async "stop cancels the task, also one that the page has joined, and the chat goes on"(chat) {
    await chat.send("count");
    await chat.shows("count", "one two");
    await chat.stop();
    await chat.hasStatuses("cancelled");
    await worker.goOn();
    await chat.endsWith("count", "one two");
    await chat.send("count");
    await worker.holds();
    await chat.page.reload();
    await chat.shows("count", "one two", "count", "one two");
    await chat.stop();
    await chat.hasStatuses("cancelled", "cancelled");
    await worker.goOn();
    await chat.idle();
    await chat.send("hello");
    await chat.endsWith("count", "one two", "count", "one two", "hello", "Answer 1 to count, count, hello");
  },

  async "an approval is given after a reload, its call shows the tool's result, and regenerating asks again"(chat) {
    await chat.send("refund");
    await chat.page.getByText("Pay 10 EUR?").waitFor();
    await chat.page.reload();
    await chat.page.getByText("Pay 10 EUR?").waitFor();
    await chat.picture("approval");
    for (const isRegenerated of [false, true]) {
      if (isRegenerated) await chat.regenerate();
      await chat.click("Approve");
      await chat.endsWith("refund", "Let me ask.", "Approved: true");
      assert.deepEqual(await chat.results(), ["paid"]);
    }
    assert.deepEqual(
      (await chat.turns()).map(({ siblings }) => siblings.length),
      [2],
    );
  },

  async "regenerating and editing replace the turn for the worker too, before and after a reload"(chat) {
    await chat.send("a");
    await chat.endsWith("a", "Answer 1 to a");
    await chat.edit("b");
    await chat.endsWith("b", "Answer 1 to b");
    await chat.regenerate();
    await chat.endsWith("b", "Answer 2 to b");
    await chat.send("c");
    await chat.endsWith("b", "Answer 2 to b", "c", "Answer 1 to b, c");
    await chat.page.reload();
    await chat.endsWith("b", "Answer 2 to b", "c", "Answer 1 to b, c");
    await chat.regenerate();
    await chat.endsWith("b", "Answer 2 to b", "c", "Answer 2 to b, c");
    await chat.edit("d");
    await chat.endsWith("b", "Answer 2 to b", "d", "Answer 1 to b, d");
    await chat.picture("edited");
  },

  async "the page's tool runs once, and an attachment reaches the worker and is there after a reload"(chat) {
    await chat.send("where");
    await worker.holds();
    await chat.page.reload();
    await becomes(async () => (await chat.results()).length, 1);
    await worker.goOn();
    await chat.endsWith("where", "You are in Lisbon.");
    assert.equal(await chat.page.evaluate("sessionStorage.located"), "1");

    const file = { name: "größe 1.txt", mimeType: "text/plain", buffer: Buffer.from("42 cm") };
    await chat.attach(file);
    await chat.send("read");
    const all = ["where", "You are in Lisbon.", "read", `Answer 1 to where, read, ${file.name}`];
    await chat.idle();
    await chat.hasStatuses("completed", "completed");
    const { url } = worker.claims.at(-1).task.input.message.parts.find(({ type }) => type === "file");
    const stored = url.replace("muster:file:", `${server.url}/api/v1/files/`);
    const read = await fetch(stored, { headers: { authorization: `Bearer ${fleet.client.key}` } });
    assert.equal(await read.text(), "42 cm");
    await chat.page.reload();
    await chat.endsWith(...all);
    await chat.page.getByText(file.name, { exact: true }).waitFor();
    await chat.picture("attachment");
  },
};

/** Runs the cases, and gives a function that opens a page for more. */
function testFrontEnd(page, heading, driver, makeBackend) {
  const site = { name: heading.toLowerCase(), driver };
  before(async () => {
    site.url = await serve(open, await bundlePage(page, heading, server.url), fleet, await makeBackend?.(fleet));
    site.context = await browser.newContext({ viewport: { width: 900, height: 640 }, reducedMotion: "reduce" });
  });
  for (const [title, run] of Object.entries(CASES)) test(title, async (t) => run(await visit(t, site)));
  return (t) => visit(t, site);
}

const runsIn = (page) => page.evaluate("sessionStorage.located");
const showsAnswer = (chat, text = "where") => becomes(() => chat.idle().then(chat.texts), [text, "You are in Lisbon."]);

/** Runs the cases in which several pages get one tool call, and gives a function that opens two tabs for more. */
function testToolInOneTab(openPage, driver) {
  /** Starts a tool that does not return yet, and then opens the thread in a second tab. */
  async function openTwoTabs(t, { isOtherDevice = false, text = "where" } = {}) {
    const first = await openPage(t);
    await first.page.evaluate("void ({ promise: locating, resolve: finishLocating } = Promise.withResolvers())");
    await first.send(text);
    await becomes(() => runsIn(first.page), "1");

    const context = isOtherDevice ? await browser.newContext() : first.page.context();
    await context.addCookies(await first.page.context().cookies());
    const page = await context.newPage();
    t.after(() => (isOtherDevice ? context : page).close());
    const waits = page.waitForResponse(/\/api\/v1\/tasks\//);
    await page.goto(first.page.url());
    assert.ok((await waits).ok());
    assert.equal(await runsIn(page), undefined);
    return [first, { ...driver(page), page }];
  }

  for (const other of ["tab", "device"]) {
    test(`a second ${other} does not run the page's tool, and shows the answer`, async (t) => {
      const [first, second] = await openTwoTabs(t, { isOtherDevice: other === "device" });
      await first.page.evaluate("finishLocating()");
      await worker.goOn();
      await Promise.all([showsAnswer(first), showsAnswer(second)]);
      assert.deepEqual([await runsIn(first.page), await runsIn(second.page)], ["1", undefined]);
    });
  }

  const DEPARTURES = {
    "is closed": (chat) => chat.page.close(),
    "is reloaded": (chat) => chat.page.reload(),
    "leaves the thread": (chat) => chat.click("New thread"),
  };
  for (const [departure, depart] of Object.entries(DEPARTURES)) {
    test(`a second tab takes over the page's tool if the first ${departure}`, async (t) => {
      const [first, second] = await openTwoTabs(t);
      await depart(first);
      await worker.goOn();
      await showsAnswer(second);
      assert.equal(await runsIn(second.page), "1");
    });
  }

  test("the only tab runs its tool again if it is reloaded before the result", async (t) => {
    const chat = await openPage(t);
    await chat.page.evaluate("void (locating = new Promise(() => {}))");
    await chat.send("where");
    await becomes(() => runsIn(chat.page), "1");
    await chat.page.reload();
    await worker.goOn();
    await showsAnswer(chat);
    assert.equal(await runsIn(chat.page), "2");
  });

  return openTwoTabs;
}

describe("assistant-ui", () => {
  const openPage = testFrontEnd("docs/react.md", "assistant-ui", assistantUi);

  test("the worker's files and data are shown once after a reload, and the chat goes on", async (t) => {
    const chat = await openPage(t);
    const shown = ["report", "Here.", "file: a.txt", "chart", "chart: 7"];
    await chat.send("report");
    await chat.endsWith(...shown.slice(0, 3));
    await chat.send("chart");
    await chat.endsWith(...shown);
    await chat.page.reload();
    await chat.endsWith(...shown);

    await chat.send("where");
    await worker.holds();
    await chat.page.reload();
    await becomes(async () => (await chat.results()).length, 1);
    await worker.goOn();
    shown.push("where", "You are in Lisbon.");
    await chat.endsWith(...shown);

    await chat.send("refund");
    await chat.page.getByText("Pay 10 EUR?").waitFor();
    await chat.page.reload();
    await chat.shows(...shown, "refund", "Let me ask.");
    await chat.click("Approve");
    await chat.endsWith(...shown, "refund", "Let me ask.", "Approved: true");
    assert.equal(await chat.page.evaluate("sessionStorage.located"), "1");
  });

  const openTwoTabs = testToolInOneTab(openPage, assistantUi);

  test("a second tab does not run the page's tool of a cancelled turn", async (t) => {
    const [first, second] = await openTwoTabs(t);
    const [{ id }] = await first.turns();
    await server.ok("POST", `/api/v1/tasks/${id}/cancel`, { key: fleet.client.key, body: {} });
    await second.idle();
    await second.send("hello");
    await becomes(async () => (await second.texts()).at(-1), "Answer 1 to where, hello");
    assert.equal(await runsIn(second.page), undefined);
  });

  test("a second tab does not run the tool of a relayed server", async (t) => {
    const [first, second] = await openTwoTabs(t, { text: "relayed" });
    await first.page.evaluate("finishLocating()");
    await worker.goOn();
    await Promise.all([showsAnswer(first, "relayed"), showsAnswer(second, "relayed")]);
    assert.deepEqual([await runsIn(first.page), await runsIn(second.page)], ["1", undefined]);
  });

  test("a second tab does not run a tool that is called together with an approval", async (t) => {
    const [first, second] = await openTwoTabs(t, { text: "both" });
    await first.page.evaluate("finishLocating()");
    await becomes(async () => (await first.results())[0], "Lisbon");
    await first.click("Approve");
    for (const chat of [first, second]) await becomes(() => chat.idle().then(chat.texts), ["both", "Done."]);
    assert.deepEqual([await runsIn(first.page), await runsIn(second.page)], ["1", undefined]);
  });

  test("an approval that comes after the turn's end is reported", async (t) => {
    const chat = await openPage(t);
    await chat.send("refund");
    await chat.page.getByText("Pay 10 EUR?").waitFor();
    await chat.idle();
    const [{ id }] = await chat.turns();
    await server.ok("POST", `/api/v1/tasks/${id}/cancel`, { key: fleet.client.key, body: {} });

    const reported = chat.page.waitForEvent("console", (line) => line.text().includes("Your answer had no effect"));
    await chat.click("Approve");
    await reported;
  });

  test("a message continues the branch that is picked, and a deleted thread is gone", async (t) => {
    const chat = await openPage(t);
    await chat.send("a");
    await chat.endsWith("a", "Answer 1 to a");
    await chat.edit("b");
    await chat.endsWith("b", "Answer 1 to b");
    await chat.click("Previous");
    await chat.send("c");
    await chat.endsWith("a", "Answer 1 to a", "c", "Answer 1 to a, c");
    await chat.click("Delete");
    await chat.shows();
    await chat.lists();
    await assert.rejects(chat.turns(), /404/);
  });
});

describe("CopilotKit", () => {
  const openPage = testFrontEnd("docs/endpoints/ag-ui.md", "CopilotKit", copilotKit, startBackend);
  testToolInOneTab(openPage, copilotKit);

  test("the page's tool gets its arguments once after a reload in the middle of them", async (t) => {
    const chat = await openPage(t);
    await chat.send("slowly");
    await worker.holds();
    await chat.page.reload();
    await becomes(async () => (await chat.results()).length, 1);
    await worker.goOn();
    await worker.goOn();
    await chat.endsWith("slowly", "You are in Lisbon.");
  });
});
