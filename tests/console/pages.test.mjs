// The console in a real browser. With TEST_SCREENSHOTS=docs/console, it renews the pictures of "docs/console.md".

/* global document, window */

import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import axe from "axe-core/axe.min.js";
import { HASTY, LISTS, list, populate } from "../harness/admin.mjs";
import { launchBrowser } from "../harness/browser.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { act, Chat } from "../harness/conversations.mjs";
import { eventfulTurn } from "../harness/eventful.mjs";
import { Files, partFor } from "../harness/files.mjs";
import { Hosting } from "../harness/hosting.mjs";
import { money, openChannel } from "../harness/money.mjs";
import { onNode } from "../harness/node.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Schedules } from "../harness/schedules.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { commit, logLine, record } from "../harness/step-records.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { largeFleet, nameInLargeFleet, paymentsInLedger, publishingFleet } from "./lib/map-fleet.mjs";

const PHONE = { viewport: { width: 375, height: 740 }, colorScheme: "dark", isMobile: true };
const pictured = new Set();
/** A screenshot costs more than most of a test, so it is taken only to renew the manual. */
async function picture(page, name, selector) {
  pictured.add(`${name}.png`);
  const folder = process.env.TEST_SCREENSHOTS;
  if (!folder) return;
  const options = { path: path.join(folder, `${name}.png`), caret: "initial" };
  if (selector) await page.locator(selector).screenshot(options);
  else await page.screenshot({ ...options, fullPage: true });
}
const browser = await launchBrowser();
after(() => browser.close());

/** A signed-in page that confirms every question. The test fails if its script or content security policy complains. */
async function signIn(t, url, token, options = { viewport: { width: 1280, height: 760 } }) {
  const context = await browser.newContext({ baseURL: `${url}/console/`, ...options });
  const page = await context.newPage();
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("console", (message) => /Content Security Policy/.test(message.text()) && errors.push(message.text()));
  page.on("dialog", (dialog) => dialog.accept());
  t.after(async () => {
    // Closing can hang for ever just after a navigation has begun.
    await page.waitForLoadState();
    await context.close();
    assert.deepEqual(errors, []);
  });
  await page.goto("/");
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
  await isLive(page);
  return page;
}

const isLive = (page) => page.getByRole("status").getByText("Live").waitFor();
const press = (within, name) => within.getByRole("button", { name }).click();
const row = (page, hasText) => page.getByRole("row").filter({ hasText });

async function assertAccessible(page, rules) {
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(
    (runOnly) => window.axe.run({ preload: false, resultTypes: ["violations"], ...(runOnly && { runOnly }) }),
    rules,
  );
  assert.deepEqual(
    violations.map(({ id, nodes }) => `${page.url()} ${id}: ${nodes[0].html}`),
    [],
  );
}

onNode("the console", HASTY, (world) => {
  let server;
  let fleet;
  before(async () => {
    server = await until("the node is there", () => world.server);
    fleet = await populate(world, "translate");
  });
  const asOperator = (t, options) => signIn(t, server.url, server.adminToken, options);
  const pagesOf = ({ details }) =>
    Object.entries({
      overview: "/console",
      ...Object.fromEntries(LISTS.map((name) => [name, name])),
      ...details,
      search: "search?q=translat",
      usage: "usage",
      try: "try",
    });

  test("every page passes the accessibility rules", async (t) => {
    const page = await asOperator(t);
    for (const [name, address] of pagesOf(fleet)) {
      assert.equal((await page.goto(address)).status(), 200, address);
      await assertAccessible(page);
      await picture(page, name);
    }
    await press(page, "Sign out");
    await page.getByLabel("Token").waitFor();
    await assertAccessible(page);
    await picture(page, "sign-in");
    assert.equal((await page.goto("agents")).status(), 401);
  });

  test("every page fits a phone, and is legible in the dark", async (t) => {
    const page = await asOperator(t, PHONE);
    await picture(page, "phone");
    for (const [place, [, address]] of pagesOf(fleet).entries()) {
      await page.goto(address);
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), PHONE.viewport.width, address);
      // All pages have one style sheet.
      if (place % sized(4, 1) === 0) await assertAccessible(page, ["color-contrast"]);
    }
  });

  test("a stuck task is found, watched, cancelled, retried and reassigned", async (t) => {
    const page = await asOperator(t);
    await page.getByRole("link", { name: "Stuck tasks 2" }).click();
    await row(page, "Translator").getByText(fleet.stuck.id.slice(-8)).click();
    const stream = page.getByRole("log", { name: "Answer" });
    await stream.getByText("Die neue Version").waitFor();
    await press(page, "Pause");
    await server.emit(fleet.stuck, fleet.absent, "ist ");
    await press(page, "Resume");
    await server.emit(fleet.stuck, fleet.absent, "da");
    await until("the stream is whole", async () => (await stream.textContent()) === "Die neue Version ist da");
    await press(page, "Cancel");
    await page.locator("ol").getByText("cancelled").waitFor();
    await press(page, "Retry");
    await page.getByLabel("New provider").fill(` ${fleet.provider.did} `);
    await press(page, "Reassign");
    await page.getByRole("link", { name: "Coder" }).waitFor();
  });

  test("a client is disconnected, and a dead letter redelivered", async (t) => {
    const page = await asOperator(t);
    await page.getByRole("navigation").getByText("Connections").click();
    await press(row(page, "browser-1"), "Disconnect");
    assert.equal((await fleet.peer.closed).code, 1001);
    await row(page, "browser-1").waitFor({ state: "detached" });
    await page.getByRole("searchbox").fill(fleet.dead.id.toUpperCase());
    await page.keyboard.press("Enter");
    await press(page, "Redeliver");
    await row(page, "queued").waitFor();
  });

  test("rows come by themselves without taking the keyboard's focus, and are filtered and paged", async (t) => {
    const page = await asOperator(t);
    await page.goto("agents?limit=3");
    await isLive(page);
    const focused = () => page.evaluate(() => document.activeElement.textContent);
    for (const key of ["Tab", "Enter"]) await page.keyboard.press(key);
    for (let tabs = 0; tabs < 8 && (await focused()) !== "Translator"; tabs += 1) await page.keyboard.press("Tab");
    await world.connections.agent(server, await server.agent({ name: "Newcomer" }));
    await row(page, "Newcomer").getByText("online").waitFor();
    assert.equal(await focused(), "Translator");
    await page.getByRole("link", { name: "Next page" }).click();
    await row(page, "Planner").waitFor();
    await page.getByLabel("State").selectOption("online");
    await press(page, "Filter");
    await row(page, "Newcomer").waitFor();
    assert.deepEqual(await page.locator("td:first-child").allTextContents(), ["Newcomer", "Coder"]);
  });

  test("a user makes an app and a key, and revokes it", async (t) => {
    const page = await signIn(t, server.url, fleet.user.token);
    await page.goto("apps");
    await page.getByLabel("New app's name").fill("Support chat");
    await press(page, "Create app");
    await page.getByRole("link", { name: "Support chat" }).click();
    await press(page, "Create key");
    const bearer = await page.locator("pre").textContent();
    const status = async () => (await fleet.app.call("GET", "/usage", undefined, { bearer })).status;
    assert.equal(await status(), 200);
    await page.getByRole("link", { name: "Back to the app" }).click();
    await press(page, "Revoke");
    await row(page, "revoked").waitFor();
    assert.equal(await status(), 401);
  });

  test("the page to try things joins, pushes, sends and watches", async (t) => {
    const page = await asOperator(t);
    await page.goto("try");
    const logged = (text) => page.getByRole("log", { name: "Frames" }).getByText(text).waitFor();
    await page.getByLabel("Agent key").fill(fleet.client.key);
    await press(page, "Connect");
    await press(page, "Join");
    await press(page, "Push");
    await logged(/"2","agents:discovery","phx_reply",.*"ok".*Coder/);
    await page.getByLabel("Recipient id").fill(fleet.absent.id);
    await page.getByLabel("Text").fill("hello");
    await press(page, "Send message");
    await logged("← 201");
    await page.getByLabel("Task id").fill(fleet.running.id);
    await press(page, "Watch stream");
    await page.getByRole("log", { name: "Stream" }).getByText("fn main() {").waitFor();
  });

  test("markup, quotes, right-to-left marks and emoji are shown as they are", async (t) => {
    const odd = `"'><img src=x>&amp;{{7*7}} \u200fשלום\u202e 👩‍🔬`;
    const oddFleet = await populate(world, "odd", (name) => `${odd} ${name}`);
    const page = await signIn(t, server.url, oddFleet.user.token);
    for (const [name, address] of pagesOf(oddFleet).filter(
      ([name]) => !["queues", "channels", "usage", "try"].includes(name),
    )) {
      await page.goto(address);
      await isLive(page);
      assert.ok(
        (await page.locator("bdi").allTextContents()).some((text) => text.startsWith(odd)),
        name,
      );
      if (name === "task")
        await until("the stream has it", async () => (await page.getByRole("log").textContent()).startsWith(odd));
      assert.equal(await page.locator("img").count(), 0, name);
    }
    await page.goto(`agents?q=${encodeURIComponent(odd)}`);
    assert.deepEqual(
      [await page.getByLabel("Name, DID").inputValue(), await page.locator("tbody tr").count()],
      [odd, 3],
    );
  });

  test("a hosted agent's page on the same port cannot use the operator's session", async (t) => {
    const hosting = await Hosting.start(server, await server.agent(), { file: "page.mjs" });
    t.after(() => hosting.kill());
    const page = await asOperator(t);
    const html = `<form method="post" action="/console/tasks/${fleet.running.id}/cancel"><button>Go</button></form>`;
    await page.goto(`/agents/page/one?${new URLSearchParams({ html })}`);
    assert.equal(
      await page.evaluate(() =>
        fetch("/console/agents", { credentials: "include" }).then(
          () => "read",
          () => "blocked",
        ),
      ),
      "blocked",
    );
    const opening = (url) =>
      new Promise((resolve) =>
        Object.assign(new WebSocket(url), { onopen: () => resolve("open"), onerror: () => resolve("refused") }),
      );
    assert.equal(await page.evaluate(opening, `${server.ws}/console/live?page=/console`), "refused");
    await press(page, "Go");
    await page.getByRole("alert").getByText("Origin").waitFor();
    assert.equal((await list(server, fleet.user, "tasks", { q: fleet.running.id }))[0].status, "in_progress");
  });

  test("an agent leads to its team and its negotiation, and updates leave the forms below alone", async (t) => {
    const page = await asOperator(t);
    await page.goto(fleet.details.agent);
    await isLive(page);
    await page.getByLabel("New key's label").fill("half typed");
    await server.ok("POST", "/api/v1/teams", { key: fleet.provider.key, body: { name: "Night shift" } });
    await row(page, "Night shift").waitFor();
    assert.equal(await page.getByLabel("New key's label").inputValue(), "half typed");
    assert.equal(await page.getByRole("button").last().innerText(), "Delete agent");

    await page.getByRole("link", { name: "Reviewers" }).click();
    await row(page, "Release on Friday?").getByText("Planner").waitFor();
    await page.getByRole("link", { name: "Coder" }).click();
    await row(page, "latest offer 0.8").getByRole("link").first().click();
    await page.getByText("Planner is negotiating with Coder").waitFor();
  });

  test("a dispute is read and resolved", async (t) => {
    const pair = await openChannel(server);
    const side = await pair.joinAs(world.connections, pair.b);
    await side.ask("dispute", { reason: "The last chapter is unpaid", evidence: { invoice: 7 } });
    const page = await asOperator(t);
    await page.goto(`payment-channels?q=${pair.id}`);
    await page.getByText("Evidence").click();
    await row(page, "The last chapter is unpaid").getByText('{"invoice":7}').waitFor();
    await assertAccessible(page);
    await page.getByLabel("A gets").fill("7.50");
    await page.getByLabel("B gets").fill("12.50");
    await picture(page, "dispute");
    await press(page, "Resolve");
    await row(page, "closed").waitFor();
    assert.deepEqual(await money(server, pair.b), ["102.5", "0"]);
  });
});

onNode("the console explains", [], (world) => {
  const newFleet = (capability = "support") => Fleet.make(world.server, world.closers, capability);
  const follow = (page, name) => page.getByRole("main").getByRole("link", { name }).first().click();
  const sees = (page, text) => page.getByText(text).first().waitFor();

  test("three clicks reach a retry, a wait, a queue without a worker, and an end user's request", async (t) => {
    const fleet = await newFleet();
    const page = await signIn(t, world.server.url, fleet.owner.token);
    await fleet.give({ capability: "translate", input: { text: "Translate the release notes" } });
    const { turn } = await eventfulTurn(fleet);
    await page.reload();
    await row(page, "translate").getByText("no worker").waitFor();
    assert.equal(await page.getByRole("link", { name: "Negotiations" }).isVisible(), false);
    await follow(page, "customer-7");
    await follow(page, "My teapot arrived broken.");
    const timeline = page.getByRole("list", { name: "Timeline" });
    assert.match(
      await timeline.innerText(),
      /Queued.*Attempt 1 Worker A failed: the model is overloaded.*Attempt 2 Worker B.*Child support Check the warranty.*Waiting for an answer/s,
    );
    await picture(page, "task");
    await assertAccessible(page);
    await page.getByText("Tool find_order").click();
    const before = await timeline.innerText();
    await until("the page is rendered again", async () => (await timeline.innerText()) !== before);
    assert.equal(await page.getByText('"order": 1042').isVisible(), true);
    await press(page, "Approve");
    await sees(page, "Answer: yes");
    await follow(page, "Read the chat");
    await page.getByLabel("Your answer").fill("0042");
    await assertAccessible(page);
    await picture(page, "conversation");
    await press(page, "Answer");
    await sees(page, "Answer: 0042");
    assert.deepEqual((await fleet.show(turn)).questions, []);
    await page.goto("/console");
    for (const name of [/^Tasks [1-9]/, /^Output chunks [1-9]/, /^Time to first token [1-9]/])
      await page.getByRole("link", { name }).locator("rect").first().waitFor();
    await picture(page, "overview");
  });

  test("the bar of a child task has the colour of its status, and the parent links to its children", async (t) => {
    const fleet = await newFleet("research");
    const worker = await fleet.agent({ name: "Researcher" });
    const parent = await fleet.give({ input: { text: "Compare three tea suppliers" } });
    const change = async ({ id }, route, body) => {
      // The pauses give the bars a visible length in the manual's picture.
      if (process.env.TEST_SCREENSHOTS) await sleep(700);
      await fleet.ok(worker, route.replace("/", `/${id}/`), body);
    };
    await change(parent, "POST /claim");
    await change(parent, "PUT /fail", { error: "the model is overloaded", retry: true, retry_in_ms: 0 });
    await change(parent, "POST /claim");
    const children = [];
    for (const text of ["Supplier A", "Supplier B", "Supplier C"])
      children.push(
        await fleet.ok(worker, "POST", { capability: "research", parent_task_id: parent.id, input: { text } }),
      );
    await change(children[0], "POST /claim");
    await change(children[1], "POST /claim");
    await change(children[0], "PUT /complete");
    await change(children[1], "PUT /fail", { error: "no price list", retry: false });
    await change(children[2], "POST /cancel");
    const page = await signIn(t, world.server.url, fleet.owner.token);
    await change(parent, "POST /release", {
      attempt: 2,
      questions: [{ id: "q", kind: "approval", prompt: "Order from supplier A?" }],
    });
    await follow(page, "Compare three");
    await isLive(page);
    await picture(page, "timeline");
    for (const hasText of ["completed", "failed", "cancelled"]) {
      const child = page.getByRole("listitem").filter({ hasText: "Child" }).filter({ hasText });
      const style = (selector, name) =>
        child.locator(selector).evaluate((element, name) => window.getComputedStyle(element)[name], name);
      assert.equal(await style("rect:last-of-type", "fill"), await style(".state", "color"), hasText);
    }
    await follow(page, "List all child tasks");
    await sees(page, "Showing the children");
    assert.equal(await row(page, "child of").count(), 3);
    await assertAccessible(page);
  });

  test("a task and a chat link to their files by name, and an uploaded page or drawing runs no script", async (t) => {
    const fleet = await newFleet();
    const files = new Files(world.server, fleet.client);
    const script = `<script>localStorage.setItem("ran", "yes")</script>`;
    const drawing = `<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7">${script}</svg>`;
    const uploaded = [
      await files.upload(script, { name: '<img src=x> "Grüße".html', type: "text/html" }),
      await files.upload(drawing, { name: "drawing.svg", type: "image/svg+xml" }),
      await files.upload(script, { name: "disguised.png", type: "image/png" }),
    ];
    const turn = await new Chat(fleet).send({ parts: uploaded.map(partFor) });
    const page = await signIn(t, world.server.url, fleet.owner.token);
    await page.goto(`/console/tasks/${turn.id}`);
    const names = uploaded.map(({ name }) => name);
    assert.deepEqual(await page.getByRole("list", { name: "Files" }).getByRole("link").allInnerTexts(), names);
    await assertAccessible(page);
    await follow(page, "Read the chat");
    for (const name of names.slice(0, 2)) {
      const [download] = await Promise.all([page.waitForEvent("download"), follow(page, name)]);
      assert.match(download.suggestedFilename(), /^(_img src=x_ _Grüße_\.html|drawing\.svg)$/);
    }
    // The headless shell does not always show Playwright a tab that a link opens on a broken image.
    const shown = await page.context().newPage();
    await shown.goto(await page.getByRole("link", { name: names[2] }).getAttribute("href"), { waitUntil: "commit" });
    assert.equal(await shown.evaluate(() => document.contentType), "image/png");
    assert.equal(await page.evaluate(() => window.localStorage.length), 0);
  });

  test("a failed task shows its steps, a step its result and log, and a retry begins there", async (t) => {
    const fleet = await newFleet("orders");
    const worker = await fleet.worker({ records: {} });
    const task = await fleet.give({ input: { text: "Ship order 1042" } });
    const claim = await worker.next();
    const error = { type: "Declined", message: "the card has expired", details: { step: "charge" } };
    const began = Date.now() + 1;
    const records = [
      record(1, "look", { ms: 200, ended_ms: began + 200, result: "found" }),
      record(2, "reserve", { ms: 800, ended_ms: began + 1_000, result: { shelf: "B7" } }),
      record(3, "charge", { ms: 2_000, ended_ms: began + 3_000, status: "failed", tries: 3, error }),
    ];
    const logs = [logLine("begins"), logLine("one is left", { key: records[1].key, step: "reserve" })];
    await commit(worker, claim, records, logs);
    await act(worker, "fail", claim, { error, retry: false });
    const page = await signIn(t, world.server.url, fleet.owner.token);
    await page.goto(`tasks/${task.id}`);
    const timeline = page.getByRole("list", { name: "Timeline" });
    assert.match(
      await timeline.innerText(),
      /Attempt 1.*Step look\s+200 ms.*Step reserve\s+800 ms.*Step charge failed.*3 tries.*Error: the card has expired/s,
    );
    const log = page.getByLabel("Log");
    assert.match(await log.innerText(), /begins\n.*\[reserve\] one is left/);
    await assertAccessible(page);

    await follow(page, "reserve");
    await sees(page, '"shelf": "B7"');
    assert.match(await log.innerText(), /^.*one is left\s*$/);
    await assertAccessible(page);
    await press(page, "Retry from here");
    const retried = await worker.next();
    assert.deepEqual(
      retried.records.records.map(({ name, status }) => `${name} ${status}`),
      ["look completed", "charge pending"],
    );
    await page.waitForURL(`**/tasks/${retried.task.id}`);
    assert.match(await timeline.innerText(), /Step look from the earlier task\s+200 ms/);
  });

  test("a schedule is run, leads to its task and its instruction, and is paused and deleted", async (t) => {
    const fleet = await newFleet("assistant");
    const task = { input: { text: "Sum up my month" } };
    const monthly = { cron: "0 8 1 * *", time_zone: "Europe/Berlin", conversation: "reports", task };
    await new Schedules(fleet, "customer-7").set("digest", monthly);
    await new Schedules(fleet).set("sync", { every_ms: 6 * HOUR_MS, task: { input: { text: "Fetch new tickets" } } });
    const page = await signIn(t, world.server.url, fleet.owner.token);
    await page.getByRole("navigation").getByText("Schedules").click();
    const digest = row(page, "digest");
    for (const outcome of ["started", "skipped"]) {
      await press(digest, "Run now");
      await digest.getByText(outcome).waitFor();
    }
    await digest.getByText("Earlier runs").click();
    assert.match(
      await digest.innerText(),
      /customer-7.*reports.*0 8 1 \* \* \(Europe\/Berlin\).*was still open.*started/s,
    );
    await assertAccessible(page);
    await picture(page, "schedules");
    await digest.locator("details").getByRole("link").click();
    await follow(page, "digest");
    await follow(page, "reports");
    assert.match(await page.locator(".instruction").innerText(), /^Instruction.*Sum up my month/s);
    assert.equal(await page.locator(".message").count(), 0);
    await page.goto("schedules");
    await press(digest, "Pause");
    await digest.getByText("paused").waitFor();
    await press(digest, "Delete");
    await digest.waitFor({ state: "detached" });
  });

  test("on a phone, states stay in view and users' text stays text", async (t) => {
    const odd = `"'><img src=x>{{7*7}}`;
    const fleet = await newFleet();
    const { turn } = await eventfulTurn(fleet, { named: (text) => `${odd} ${text}` });
    const page = await signIn(t, world.server.url, fleet.owner.token, PHONE);
    for (const address of ["tasks", `tasks/${turn.id}`, `conversations/${turn.conversation_id}`]) {
      await page.goto(address);
      await isLive(page);
      await sees(page, `${odd} My teapot`);
      const { x, width } = await page.locator(".state").first().boundingBox();
      assert.ok(x + width <= PHONE.viewport.width, address);
      assert.deepEqual(
        [await page.locator("img").count(), await page.evaluate(() => document.documentElement.scrollWidth)],
        [0, PHONE.viewport.width],
      );
      await assertAccessible(page, ["color-contrast"]);
    }
    await press(page, "Deny");
    await sees(page, "Answer: no");
  });

  test("the playground streams, approves and stops", async (t) => {
    const fleet = await newFleet("chat");
    const worker = await fleet.worker();
    const page = await signIn(t, world.server.url, world.server.adminToken);
    await page.goto("queues");
    await row(page, "served").getByRole("link", { name: "Chat", exact: true }).click();
    await page.getByLabel("Message").fill("Book a table\nfor two");
    await assertAccessible(page);
    await page.keyboard.press("Enter");
    const claim = await worker.next();
    assert.equal(claim.task.input.text, "Book a table\nfor two");
    let written = "";
    for (const content of ["There ", "is one ", "at eight."]) {
      await worker.say("stream_chunk", claim, { content });
      written += content;
      await until(written, async () => (await page.getByRole("log").textContent()) === written);
    }
    await worker.say("release", claim, { questions: [{ id: "q", kind: "approval", prompt: "Book it?" }] });
    await sees(page, "Book it?");
    await picture(page, "playground");
    await press(page, "Approve");
    await worker.say("complete", await worker.next(), {});
    await sees(page, "completed");
    await page.getByLabel("Message").fill("And a taxi");
    await press(page, "Send");
    assert.equal((await worker.next()).task.previous_task_id, claim.task.id);
    await press(page, "Stop");
    assert.equal((await worker.next("task.revoked")).reason, "cancelled");
    await sees(page, "cancelled");
  });
});

const textsOf = async (locator) => (await locator.allInnerTexts()).map((text) => text.replace(/\s+/g, " ").trim());

async function paymentsOnMap(page) {
  const labels = await textsOf(page.locator('[data-traffic="paid"] .map-label'));
  return labels.map((label) => /^.* USD/.exec(label)[0]).sort();
}

/** Runs in the page. Finds boxes that overlap or stick out, and arrows that do not connect their agents. */
function findDrawingFaults() {
  const faults = [];
  const boxOf = (view) => view.getBoundingClientRect();
  const frame = boxOf(document.querySelector("#map"));
  const holds = (box, x, y) => x > box.left - 2 && x < box.right + 2 && y > box.top - 2 && y < box.bottom + 2;
  const contains = (outer, box) => holds(outer, box.left, box.top) && holds(outer, box.right, box.bottom);
  const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  const find = (key) => boxOf(document.querySelector(`#map [data-key="${key}"]`));

  const views = [...document.querySelectorAll(".map-agent, .map-label")];
  for (const view of views) {
    const container = view.dataset.owner ? find(view.dataset.owner) : frame;
    if (!contains(container, boxOf(view))) faults.push(`sticks out: ${view.innerText}`);
    if (views.some((other) => other !== view && overlap(boxOf(view), boxOf(other))))
      faults.push(`overlaps: ${view.innerText}`);
  }

  for (const line of document.querySelectorAll(".map-line")) {
    for (const [selector, agent] of [
      [".map-curve", line.dataset.from],
      [".map-arrowhead", line.dataset.to],
    ]) {
      const { x, y } = line.querySelector(selector).getPointAtLength(0);
      if (!holds(find(agent), frame.left + x, frame.top + y)) faults.push(`misses its agent: ${line.innerText}`);
    }
  }
  return faults;
}

onNode("the map", [], (world) => {
  test("agrees with the ledger, follows the fleet, and leads to the payments of a line", async (t) => {
    const fleet = await publishingFleet(world);
    const page = await signIn(t, world.server.url, world.server.adminToken);
    await page.getByRole("navigation").getByRole("link", { name: "Map" }).click();
    await isLive(page);
    await page.locator(".map-agent").getByText("failing").waitFor();

    const ledger = await paymentsInLedger(world.server);
    assert.equal(ledger.length, 3);
    assert.deepEqual(await paymentsOnMap(page), ledger);
    assert.deepEqual(await textsOf(page.getByRole("region", { name: "Lines of the map" }).locator("tbody tr")), [
      "archivist planner 0 0 1 message 0 0 0",
      "editor planner 0 1 task 0 0 0 0",
      "planner archivist 0.5 1 task 2 messages 1 payment 0 0",
      "planner writer 7.5 2 tasks 0 2 payments 0 0",
      "writer illustrator 1.25 5 tasks 0 1 payment 0 0",
    ]);
    assert.deepEqual(await textsOf(page.locator(".map-owner, .map-agent")), [
      ...["Owner Gallery", "illustrator failing"],
      ...["Owner Library", "archivist online"],
      ...["Owner Publisher", "editor offline", "planner busy"],
      ...["Owner Studio", "writer online"],
    ]);
    assert.deepEqual(await page.evaluate(findDrawingFaults), []);
    await assertAccessible(page);
    await picture(page, "map");
    await picture(page, "map-drawing", ".map-frame");

    // A page that is slow to render is updated less and less often. Reloading it starts again at one second.
    await page.reload();
    await isLive(page);

    // A payment changes a label. It moves neither the agents nor the keyboard's focus.
    const positions = () => page.locator(".map-agent").evaluateAll((views) => views.map((view) => view.style.cssText));
    const positionsBefore = await positions();
    await page.getByRole("link", { name: "2 payments" }).focus();
    await fleet.pay(fleet.planner, fleet.writer, "2");
    await page.locator(".map-label").getByText("9.5 USD").waitFor();
    assert.deepEqual(await positions(), positionsBefore);
    assert.equal(await page.evaluate(() => document.activeElement.textContent), "3 payments");

    await fleet.pay(fleet.archivist, fleet.illustrator, "0.25");
    await page.locator(".map-label").getByText("0.25 USD").waitFor();
    assert.deepEqual(await paymentsOnMap(page), await paymentsInLedger(world.server));
    for (const width of [390, 900, 1400]) {
      await page.setViewportSize({ width, height: 800 });
      await page.evaluate(() => new Promise(window.requestAnimationFrame));
      assert.deepEqual(await page.evaluate(findDrawingFaults), [], `${width} px`);
    }

    const rowCounts = () =>
      Promise.all(
        ["tasks", "messages", "payments"].map((name) => page.locator(`section[data-key="${name}"] tbody tr`).count()),
      );
    await page.locator(".map-label").getByText("9.5 USD").click();
    await page.getByText("Showing what went from planner to writer").waitFor();
    await isLive(page);
    assert.deepEqual(await rowCounts(), [3, 0, 3]);

    await page.locator(".map-agent").getByText("planner").click();
    await page.getByText("Showing planner and the agents that it dealt with").waitFor();
    await isLive(page);
    assert.deepEqual(await rowCounts(), [5, 3, 4]);

    await page.getByLabel("Period").selectOption("1 hour");
    await press(page, "Show");
    await page.waitForURL(new RegExp(`period=1h&agent_id=${fleet.planner.id}`));
    await page.getByRole("link", { name: "3 payments" }).click();
    await page.waitForURL(/console\/payments/);
    assert.deepEqual(await rowCounts(), [0, 0, 3]);
  });
});

onNode("the map of 10,000 agents", [], (world) => {
  test("shows the busiest without overlaps, says what it leaves out, and finds a quiet agent", async (t) => {
    const { server } = world;
    await largeFleet(server);
    const page = await signIn(t, server.url, server.adminToken);
    await until(
      "the whole day is counted",
      async () => {
        await page.goto("map");
        return (await page.getByText("Muster is still counting").count()) === 0;
      },
      60_000,
    );
    await isLive(page);

    const agentsOnMap = () => textsOf(page.locator(".map-agent > b"));
    const busiest = await agentsOnMap();
    for (const number of [0, 1, 2, 3, 4, 5]) assert.ok(busiest.includes(nameInLargeFleet(number)), `${busiest}`);
    await page.getByText("30,000 hires and 5,000 messages").waitFor();
    await page.getByText(`Left out: ${(10_000 - busiest.length).toLocaleString("en")} active agents and`).waitFor();

    for (const width of [390, 900, 1400]) {
      await page.setViewportSize({ width, height: 800 });
      await page.evaluate(() => new Promise(window.requestAnimationFrame));
      assert.deepEqual(await page.evaluate(findDrawingFaults), [], `${width} px`);
    }

    // Pointing at an agent fades all but its own lines.
    const seller = nameInLargeFleet(4);
    const labels = await textsOf(page.locator(".map-label"));
    const labelsOfSeller = labels.filter((label) => label.split(" ").includes(seller));
    assert.ok(labelsOfSeller.length > 0 && labelsOfSeller.length < labels.length);
    await page.locator(".map-agent").getByText(seller, { exact: true }).hover();
    assert.deepEqual(await textsOf(page.locator(".map-line:not(.faded) .map-label")), labelsOfSeller);

    const quiet = nameInLargeFleet(9_876);
    assert.ok(!busiest.includes(quiet));
    await page.getByLabel("Find an agent").fill(quiet);
    await press(page, "Show");
    await page.locator(".map-label", { hasText: `${quiet} hired ${nameInLargeFleet(9_877)}` }).waitFor();
    assert.deepEqual(await page.evaluate(findDrawingFaults), []);
  });
});

describe("the console on a cluster", () => {
  const world = onCluster();

  test("behind the balancer, it shows the death of the very node that served it", async (t) => {
    const operator = { token: world.one.adminToken };
    const page = await signIn(t, world.front.url, operator.token);
    await page.goto("nodes");
    await isLive(page);
    const [{ node }] = await list(world.one, operator, "connections", { q: "console" });
    const [links, load] = ["Links", "Load and ownership"].map((name) => page.getByRole("region", { name }));
    assert.equal(await load.locator("tbody tr").count(), 3);
    await world.cluster.node(node).kill();
    await row(links, node).getByText("down").waitFor();
    await row(load, node).waitFor({ state: "detached" });
    await assertAccessible(page);
    await picture(page, "nodes");
  });

  test("the manual has exactly the pictures that these tests name", () => {
    assert.deepEqual(readdirSync(new URL("../../docs/console", import.meta.url)).sort(), [...pictured].sort());
  });
});

onNode("the console and tasks that wait", [], (world) => {
  test("a parked task shows what it waits for", async (t) => {
    const { server } = world;
    const owner = await server.user();
    const [client, provider] = [await server.agent({ owner }), await server.agent({ owner })];
    const { id } = await server.task(client, provider);
    await server.ok("POST", `/api/v1/tasks/${id}/release`, {
      key: provider.key,
      body: { questions: [{ id: "q", kind: "approval", prompt: "<b>Pay?" }] },
    });
    const page = await signIn(t, server.url, owner.token);
    await page.getByRole("link", { name: "Tasks parked" }).click();
    await row(page, "waiting for input").waitFor();
    await page.goto(`tasks/${id}`);
    await page.getByText("<b>Pay?").first().waitFor({ state: "attached" });
  });
});
