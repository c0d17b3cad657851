// examples/assistant: its own tests, its command, and a walk through its pages while workers and the node are killed.
// TEST_SCREENSHOTS names a folder for pictures of the pages.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cp, mkdir, readFile } from "node:fs/promises";
import http from "node:http";
import path from "node:path";
import { text } from "node:stream/consumers";
import { after, before, describe, test } from "node:test";
import { promisify } from "node:util";
import axe from "axe-core/axe.min.js";
import { listen } from "../protocol-endpoints/lib/http.mjs";
import { pytest } from "../frameworks/lib/pytest.mjs";
import { FRAMEWORK_ENV } from "../frameworks/lib/python-env.mjs";
import { launchBrowser } from "../harness/browser.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { inRepository } from "../harness/manual.mjs";
import { binary, freePort, Server, until } from "../harness/server.mjs";
import { Project, PYTHON, SHORT_GRACE, textOf } from "../libraries/lib/project.mjs";

const EXAMPLE = inRepository("examples/assistant");
const file = (name) => path.join(EXAMPLE, name);
const run = promisify(execFile);
const PATIENCE_MS = 90_000;

test("the worker has at most 200 lines, and its tests pass", async (t) => {
  const sources = await Promise.all(["worker.py", "shop.py"].map((name) => readFile(file(name), "utf8")));
  assert.ok(sources.join("").trimEnd().split("\n").length <= 200);
  assert.equal(await pytest(t, ["examples/assistant"]), 11);
});

/** Starts the example with its `run` script, and checks that the page and the worker respond. */
async function assertRuns(project, script) {
  const [PORT, NODE_PORT, STAND_INS_PORT] = [await freePort(), await freePort(), await freePort()];
  const env = { PORT, NODE_PORT, STAND_INS_PORT, PYTHON, MUSTER_BIN: binary(), DATA: project.home.folder };
  const all = project.start([script], { ...FRAMEWORK_ENV, ...env });
  try {
    await Promise.all([all.says(/Open http/), all.says(/Serving assistant/)]);
    assert.match(await (await fetch(`http://127.0.0.1:${PORT}/page.js`)).text(), /Cost by organisation/);
    const { client } = await project.readEnv();
    assert.match(await textOf(await client.submit("assistant", "Buy a cup", { user: "acme-1" })), /your payment/);
  } finally {
    // This waits for its programs too, since they share its output.
    await all.kill("SIGTERM");
  }
}

test("one command runs it, and leaves no process", async (t) => assertRuns(await Project.empty(t), file("run")));

test("a copy outside the repository reports a missing package, and runs with the packed npm library", async (t) => {
  const project = await Project.empty(t);
  const [copy, script, vendor] = ["", "run", "vendor"].map((name) => project.home.file(`my assistant/${name}`));
  const filter = (source) => !/^(node_modules|\.venv|\.muster|\.env|page\.js)$/.test(path.basename(source));
  await cp(EXAMPLE, copy, { recursive: true, filter });
  const env = { PATH: process.env.PATH, MUSTER_BIN: binary() };
  await assert.rejects(run(script, { env }), /needs the package vendor\/muster_agents-\*\.whl/);
  await mkdir(vendor);
  await run("npm", ["pack", "--ignore-scripts", "--pack-destination", vendor], { cwd: inRepository("sdk/typescript") });
  await assertRuns(project, script);
});

/** Stands between the workers and the stand-ins, so that a fault can hit the middle of an answer or a payment. */
class Gate {
  studies = { now: 0, most: 0 };
  #hold;

  /** Holds the next response back from the piece that has this text. Resolves then, to a function that lets it go on. */
  holdAt(piece) {
    return new Promise((reached) => (this.#hold = { piece, reached }));
  }

  async pass(url, request, response) {
    const body = await text(request);
    const isStudy = body.includes("The topic is");
    if (isStudy) this.studies.most = Math.max(this.studies.most, (this.studies.now += 1));
    const { method, headers } = request;
    const answer = await new Promise((resolve, reject) =>
      http
        .request(url + request.url, { method, headers, agent: false }, resolve)
        .on("error", reject)
        .end(body),
    );
    response.writeHead(answer.statusCode, answer.headers);
    try {
      for await (const data of answer.setEncoding("utf8")) {
        for (const piece of data.split(/(?<=\n\n)/)) {
          if (this.#hold && piece.includes(this.#hold.piece)) await this.#wait();
          response.write(piece);
        }
      }
    } finally {
      if (isStudy) this.studies.now -= 1;
      response.end();
    }
  }

  #wait() {
    const { reached } = this.#hold;
    this.#hold = undefined;
    return new Promise(reached);
  }
}

describe("in a browser, while workers and the node are killed", () => {
  const [open, gate, seen, expected] = [[], new Gate(), new Set(), []];
  let [server, project, standIns, env, supervisor, context, page, staff, site, help] = [];

  const killWorker = () => replaceWorker("SIGKILL", -9);
  const killNode = () => server.kill().then(() => server.startAgain());
  const shown = () => page.locator("article p").allTextContents();
  const job = (name) => page.getByRole("region", { name });
  const download = async (link) => (await fetch(await until("a link", () => link.getAttribute("href")))).text();
  const picture = (tab, name) =>
    process.env.TEST_SCREENSHOTS && tab.screenshot({ path: path.join(process.env.TEST_SCREENSHOTS, `${name}.png`) });

  async function replaceWorker(signal, exitCode) {
    supervisor.out = supervisor.err = "";
    supervisor.process.stdin.write(`${signal}\n`);
    await supervisor.says(/The worker has ended with .*\n/);
    assert.match(supervisor.out, new RegExp(`has ended with ${exitCode}\n`), supervisor.err);
    await supervisor.says(/Serving/);
  }

  const press = (name) => page.getByRole("button", { name }).click();

  async function attach(name, buffer) {
    const [chooser] = await Promise.all([page.waitForEvent("filechooser"), press("Attach files")]);
    await chooser.setFiles({ name, mimeType: "text/plain", buffer });
  }

  async function send(message) {
    expected.push(message);
    await page.getByLabel("Message").fill(message);
    await page.keyboard.press("Enter");
  }

  /** The whole chat must be as expected, so no message is lost or shown twice. */
  async function gets(answer) {
    expected.push(answer);
    await until("the answer", async () => (await shown()).at(-1) === answer, PATIENCE_MS).catch(() => {});
    assert.deepEqual(await shown(), expected);
    // A message would stop a turn that has yet to complete.
    const chat = project.client.conversation("main", { user: "acme-1" });
    await becomes(async () => (await chat.turns()).filter(({ status }) => status !== "completed"), []);
  }

  before(async () => {
    server = await Server.start(SHORT_GRACE);
    open.push(() => server.end());
    project = await Project.open({ after: (end) => open.unshift(end) }, server);
    for (const name of ["worker.py", "shop.py", "prompts.py"]) await cp(file(name), project.home.file(name));
    const [port, PORT] = [await freePort(), await freePort()];
    const url = await listen(open, (request, response) =>
      gate.pass(`http://127.0.0.1:${port}`, request, response).catch(() => response.destroy()),
    );
    env = { ...project.env, PORT, MODEL: "scripted", OPENAI_BASE_URL: `${url}/v1`, OPENAI_API_KEY: "none" };
    Object.assign(env, { SHOP_URL: `${url}/shop`, SHOP_SECRET: "secret", WORD_SECONDS: "0.02" }, FRAMEWORK_ENV);
    standIns = project.start([PYTHON, "-m", "uvicorn", "--app-dir", EXAMPLE, "stand_ins:app", "--port", port], env);
    supervisor = project.start([PYTHON, path.join(import.meta.dirname, "programs/supervisor.py")], env);
    open.unshift(() => supervisor.process.stdin.end() && supervisor.ended);
    const [browser] = await Promise.all([
      launchBrowser(),
      run("npm", ["run", "--silent", "build"], { cwd: EXAMPLE }),
      standIns.says(/Uvicorn running/),
      project.start([PYTHON, file("backend.py")], env).says(/Open http/),
      supervisor.says(/Serving/),
    ]);
    open.unshift(() => browser.close());
    site = `http://127.0.0.1:${PORT}`;
    context = await browser.newContext({ timezoneId: "Asia/Tokyo", viewport: { width: 1100, height: 800 } });
    context.setDefaultTimeout(PATIENCE_MS);
    // Every text that a person could have seen, not only the last.
    await context.exposeFunction("note", (paragraph) => void seen.add(paragraph));
    await context.addInitScript(`const noted = new Set();
      const noteOnce = ({ textContent }) => noted.has(textContent) || (noted.add(textContent) && note(textContent));
      new MutationObserver(() => document.querySelectorAll("article p").forEach(noteOnce))
        .observe(document, { subtree: true, childList: true, characterData: true })`);
    [page, staff] = [await context.newPage(), await context.newPage()];
    await Promise.all([page.goto(site), staff.goto(`${site}/?staff`)]);
    await page.getByText("How can I help?").waitFor();
    await picture(page, "welcome");
    help = /HELP = """(.*?)"""/s.exec(await readFile(file("stand_ins/script.py"), "utf8"))[1].replace("\\\n", "");
  });

  after(async () => {
    for (const close of open) await close();
  });

  test("an answer is finished after a killed worker, and after a killed node", async () => {
    for (const [message, fault] of [
      ["Hello <b>there</b>", killWorker],
      ["Hello again", killNode],
    ]) {
      const held = gate.holdAt("requests:");
      await send(message);
      await becomes(async () => (await shown()).at(-1), "I am a scripted model, and know these ");
      await fault();
      (await held)();
      await gets(help);
    }
  });

  test("a file goes in, and another comes out", async () => {
    const buffer = Buffer.from("Grüner Tee\nSchwarzer Tee");
    await attach("Liste für März.txt", buffer);
    await attach("mistake.txt", buffer);
    await press("Remove mistake.txt");
    await send("Count these");
    await gets("I have counted its words for you.");
    assert.equal(await page.getByText("mistake.txt").count(), 0);
    assert.equal(await download(page.getByText("Liste für März.txt")), `${buffer}`);
    assert.match(await download(page.getByText("count.txt")), /^\d+ words\n$/);
  });

  test("a refund waits for staff through a deploy, and is paid once though its worker dies while paying", async () => {
    await send("Refund my teapot");
    await gets("I have asked our staff, and will tell you what they decide.");
    await job("Refund").getByText("Waiting for staff approval.").waitFor();
    await staff.getByText("Refund 24 EUR for order 1001 (teapot)?").waitFor();
    await picture(staff, "staff");

    await run("git", ["apply", "-p0", file("version-2.patch")], { cwd: project.home.folder });
    const check = project.start([PYTHON, "-m", "muster_agents", "check", "worker.py", "--json"], env);
    const { tasks } = JSON.parse((await check.succeeds()).out);
    assert.deepEqual(
      tasks.map(({ capability, version, verdict }) => [capability, version, verdict]),
      [["refund", 1, "ok"]],
    );
    await replaceWorker("SIGTERM", 0);

    const paid = gate.holdAt('"refunded"');
    await staff.getByRole("button", { name: "Approve" }).click();
    await paid;
    await killWorker();
    await gets("We have refunded 24 EUR for order 1001.");
    assert.match(await download(job("Refund").getByText("receipt.txt")), /refunded 24 EUR/);
  });

  test("an order is shipped for a payment that was made while the node was down", async () => {
    await send("Buy a kettle");
    await gets("We will ship your order when we receive your payment.");
    const [payment] = await Promise.all([context.waitForEvent("page"), job("Order").getByText("Pay 24 EUR").click()]);
    await server.kill();
    await payment.getByRole("button", { name: "Pay 24 EUR" }).click();
    await payment.getByRole("heading", { name: "Paid" }).waitFor();
    await Promise.all([payment.close(), server.startAgain()]);
    await gets("Order 1002 (kettle) is shipped.");
  });

  test("research runs three sub-agents at a time beside the chat, asks for budget, and outlives one failure", async () => {
    await send("Research green tea");
    await gets("I have started the research. We can keep chatting while it runs.");
    await send("What did I say first?");
    await gets("You said: Hello <b>there</b>");
    await job("Research").getByText("This has cost 0.25 EUR. Spend 0.25 more?").waitFor();
    assert.ok(gate.studies.most > 1 && gate.studies.most <= 3, `${gate.studies.most} at once`);
    await job("Research")
      .getByText(/^[12]\d of 30 sub-agents done, 1 failed/)
      .waitFor();
    await picture(page, "chat");

    const held = gate.holdAt("harvest");
    await job("Research").getByRole("button", { name: "Yes" }).click();
    const release = await held;
    await Promise.all([killWorker(), killNode()]);
    release();
    await gets("The report on green tea is ready.");
    await job("Research").getByText("29 of 30 sub-agents done, 1 failed").waitFor();
    const report = await download(job("Research").getByText("report.txt"));
    assert.deepEqual([new Set(report.match(/^## .*/gm)).size, report.match(/on the harvest\.$/gm).length], [30, 29]);
  });

  test("a reminder comes into the open chat, which is then long enough for a summary", async () => {
    await send("Remind me in 2 hours to stretch");
    await gets("I will remind you.");
    const reminder = (await project.client.schedules({ user: "acme-1" })).find(({ name }) => name !== "digest");
    assert.equal(Math.round((Date.parse(reminder.next_times[0]) - Date.now()) / 1_800_000), 4);
    await project.client.runSchedule(reminder.name, { user: "acme-1" });
    await gets("You asked to be reminded: to stretch");
    await send("What did I say first?");
    await gets("My summary says: Hello <b>there</b>");
  });

  test("nothing was shown twice or paid twice, and a reload shows the same", async () => {
    assert.ok(seen.has("I am a scripted model, and know these "));
    for (const paragraph of seen)
      assert.ok(
        expected.some((whole) => whole.startsWith(paragraph)),
        paragraph,
      );
    assert.deepEqual(standIns.out.match(/(?<=Shop: order ).*/g), [
      "1001 is refunded.",
      "1002 is paid.",
      "1002 is shipped.",
    ]);
    await page.reload();
    await becomes(shown, expected);
    await becomes(() => page.locator(".job b").allTextContents(), ["Refund", "Order", "Research"]);
    await picture(page, "end");
  });

  test("the digest is due at eight in the user's zone, and chats are found by their titles", async () => {
    const { next_times } = await project.client.getSchedule("digest", { user: "acme-1" });
    assert.match(next_times[0], /T23:00:00/);
    await project.client.runSchedule("digest", { user: "acme-1" });
    await page.getByRole("link", { name: "Daily digest" }).click();
    await becomes(shown, ["Good morning! Your teapot is refunded. Your kettle is shipped."]);
    await page.getByRole("searchbox").fill("THERE");
    await becomes(() => page.locator("nav a").allTextContents(), ["Hello <b>there</b>"]);
  });

  test("another organisation sees none of it, and has its own cost", async () => {
    await page.getByLabel("User").selectOption("globex-1");
    await page.waitForURL(/globex-1/);
    await page.locator("main[aria-busy=false]").waitFor();
    expected.length = 0;
    await send("What did I say first?");
    await gets("You said: What did I say first?");
    await staff.getByRole("row", { name: /globex 1 0\.01$/ }).waitFor();
    await staff
      .getByRole("row", { name: /acme \d+ \d\.\d\d$/ })
      .first()
      .waitFor();
  });

  test("on a phone, every suggestion works, a file can be sent alone, and nothing overflows", async () => {
    const assertFits = async (tab, name) => {
      await picture(tab, `phone-${name}`);
      const widths = await tab.locator("html, main, .scroll").evaluateAll((all) => all.map((it) => it.scrollWidth));
      assert.equal(Math.max(...widths), 390, name);
    };
    for (const tab of [page, staff]) await tab.setViewportSize({ width: 390, height: 780 });
    await attach(`${"long".repeat(30)}.txt`, Buffer.from("green\ntea"));
    await assertFits(page, "attachment");
    await press("Send");
    await page.getByText("count.txt").waitFor();
    const outcomes = {
      Refund: "Waiting for staff approval.",
      Buy: "Pay 24 EUR",
      Remind: "I will remind you.",
      Research: "sub-agents done",
    };
    const researchTurn = gate.holdAt("chatting");
    for (const [suggestion, outcome] of Object.entries(outcomes)) {
      await press("Chats");
      await assertFits(page, "chats");
      await press("New chat");
      await page.getByText("How can I help?").waitFor();
      await assertFits(page, "welcome");
      await press(new RegExp(`^${suggestion}`));
      await page.getByText(outcome).waitFor();
      await assertFits(page, suggestion.toLowerCase());
    }
    // Muster would reject the cancellation while the turn that started the job is still running.
    assert.equal(await page.getByRole("button", { name: "Cancel" }).count(), 0);
    (await researchTurn)();
    await press("Cancel");
    await job("Research").getByText("Cancelled", { exact: true }).waitFor();
    await staff.getByRole("button", { name: "Approve" }).waitFor();
    await assertFits(staff, "staff");
    await page.evaluate(axe.source);
    assert.deepEqual(await page.evaluate("axe.run().then(({ violations }) => violations.map(({ id }) => id))"), []);
  });
});
