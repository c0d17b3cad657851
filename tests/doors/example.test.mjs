// examples/use-chat in a real browser, and the programs of the doors' manual with the README's worker.

import assert from "node:assert/strict";
import { symlink, writeFile } from "node:fs/promises";
import { createRequire } from "node:module";
import path from "node:path";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import { after, before, test } from "node:test";
import { launchBrowser } from "../harness/browser.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { codeBlocks, inRepository } from "../harness/manual.mjs";
import { binary, Server, until } from "../harness/server.mjs";
import { Project, PYTHON, SHORT_GRACE } from "../libraries/lib/project.mjs";
import { listen, recording } from "./lib/http.mjs";

const EXAMPLE = inRepository("examples/use-chat");
const COUNTED = Array.from({ length: 60 }, (_, index) => `${index + 1} `).join("");
const open = [];
let [server, browser] = [];

before(async () => ([server, browser] = await Promise.all([Server.start(SHORT_GRACE), launchBrowser()])));
after(() => Promise.all([server.end(), browser.close(), ...open.map((close) => close())]));

async function send(page, text) {
  await page.fill("input", text);
  await page.press("input", "Enter");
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
  const site = await project
    .start([process.execPath, "--env-file=.env", path.join(EXAMPLE, "server.ts")], { PORT: "0" })
    .says(/Open http.*\n/);
  const [url] = /http\S+/.exec(site.out);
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
  await context.addInitScript(`new MutationObserver(() => document.querySelectorAll(".assistant").forEach((answer) => note(answer.textContent)))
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
  const site = await project
    .start([process.execPath, "--env-file=.env", path.join(EXAMPLE, "server.ts")], { PORT: "0" })
    .says(/Open http.*\n/);
  const page = await browser.newPage();
  await page.goto(/http\S+/.exec(site.out)[0]);
  const shows = (...texts) => becomes(() => page.locator("article p").allTextContents(), texts);
  const remind = (name) =>
    project.client.schedule(name, "support", name, { afterMs: 0, user: "guest", conversation: "main" });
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
  const site = await project
    .start([process.execPath, "--env-file=.env", path.join(EXAMPLE, "server.ts")], { PORT: "0" })
    .says(/Open http.*\n/);
  const page = await browser.newPage();
  await page.goto(/http\S+/.exec(site.out)[0]);
  await send(page, "Find out");
  await page.getByText("reached its budget (cost 0.5)").waitFor();
  const pagesRead = () => worker.out.match(/Read . \d/g);
  assert.ok(pagesRead().length <= 7, worker.out);
  await page.getByRole("button", { name: "Approve" }).click();
  await page.getByText("a b c", { exact: true }).waitFor();
  assert.deepEqual([pagesRead().length, new Set(pagesRead()).size], [9, 9]);
  await page.close();
});

test("the README's worker answers each door's program", async (t) => {
  const project = await Project.open(t, server);
  await symlink(path.join(import.meta.dirname, "node_modules"), project.home.file("node_modules"));
  await project.start([PYTHON, "-c", (await codeBlocks("README.md", "Quick start"))[0].code]).says(/Serving/);
  for (const page of ["docs/doors/ag-ui.md", "docs/doors/a2a.md", "docs/doors/openai.md", "docs/doors/mcp.md"]) {
    await writeFile(project.home.file("client.mjs"), (await codeBlocks(page))[0].code);
    assert.equal(
      (await project.start([process.execPath, "--env-file=.env", "client.mjs"]).succeeds()).out.trim(),
      "HELLO THERE",
      page,
    );
  }

  const [{ code }] = await codeBlocks("docs/doors/ai-sdk.md");
  const session = JSON.stringify({ id: "c", token: await project.client.userToken("ada", { targets: ["shout"] }) });
  const mount = `import { createRoot } from "react-dom/client"; createRoot(document.querySelector("main")).render(<Chat options={await chatOptions(${session})} />);`;
  const stdin = {
    contents: code.replace("http://localhost:4000", server.url) + mount,
    loader: "jsx",
    resolveDir: EXAMPLE,
  };
  const [script] = createRequire(`${EXAMPLE}/`)("esbuild").buildSync({
    stdin,
    bundle: true,
    format: "esm",
    jsx: "automatic",
    minify: true,
    write: false,
  }).outputFiles;
  const html = `<!doctype html><main></main><script type="module">${script.text}</script>`;
  const page = await browser.newPage();
  await page.goto(await listen(open, (_, response) => response.setHeader("content-type", "text/html").end(html)));
  await send(page, "hello there");
  await page.getByText(/HELLO THERE/).waitFor();
  await page.reload();
  await page.getByText(/HELLO THERE/).waitFor();
});
