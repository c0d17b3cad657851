// `muster demo` as a person meets it: what it tells, that it stays, and that every line it prints to be pasted works.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { mkdir, mkdtemp, readdir, rm, symlink } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { after, afterEach, before, describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { launchBrowser } from "../harness/browser.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { binary, freePort, sleep, until } from "../harness/server.mjs";

const modules = path.resolve(path.dirname(fileURLToPath(import.meta.url)), "../node_modules");

/** Where the demo's blocks put what they install and write. */
const TRY = "/tmp/muster-try";
const INSTALL = "npm install --silent phoenix ws";
const STAYS = "The node keeps running. Press Ctrl-C to stop it.";
const POEM = "Append only, friend —\neach line finds its number; none\nis ever lost.\n";

/** An input that stays open, so that the test can write to it later or never. */
const OPEN = Symbol("open");

/** A process whose output is kept. Without `input`, it reads from /dev/null. */
class Run {
  constructor(command, args, { env = {}, cwd, input } = {}) {
    this.stdout = "";
    this.stderr = "";
    /** How far the output had come after each write. */
    this.writes = [];
    this.process = spawn(command, args, {
      env: { PATH: process.env.PATH, ...env },
      cwd,
      stdio: [input === undefined ? "ignore" : "pipe", "pipe", "pipe"],
    });
    if (input !== OPEN) this.process.stdin?.end(input);
    this.process.stdout.setEncoding("utf8").on("data", (text) => {
      this.stdout += text;
      this.writes.push(this.stdout.length);
    });
    this.process.stderr.setEncoding("utf8").on("data", (text) => (this.stderr += text));
    this.exited = new Promise((resolve) =>
      this.process.on("close", (code, signal) => resolve((this.end = { code, signal }))),
    );
  }

  /** Waits until it has said something, or fails with all it said. */
  async says(what, ms) {
    const said = () => this.stdout.includes(what);
    await until(`${JSON.stringify(what)} is printed`, () => said() || this.end, ms).catch((error) =>
      assert.fail(`${error.message}\n${this}`),
    );
    assert.ok(said(), `it ended without saying ${JSON.stringify(what)}\n${this}`);
  }

  /** Waits until it has ended. */
  async ends(ms) {
    await until("the process ends", () => this.end, ms).catch((error) => assert.fail(`${error.message}\n${this}`));
    return this.end;
  }

  toString() {
    return `${this.stdout}\n${this.stderr}`;
  }
}

/** A demo, with a temporary folder of its own in which it can be seen what it leaves. */
class Demo extends Run {
  static async start(args, { story = ["--fleet"], input, terminal = false } = {}) {
    const folder = await mkdtemp(path.join(os.tmpdir(), "muster-test-"));
    const command = [binary(), "demo", ...story, ...args];
    const quoted = command.map((word) => `'${word}'`).join(" ");
    const [program, ...rest] = terminal ? ["script", "-qefc", `exec ${quoted}`, "/dev/null"] : command;
    const demo = new Demo(program, rest, { input, env: { TMPDIR: folder } });
    demo.folder = folder;
    return demo;
  }

  get address() {
    return /^A node is running at http:\/\/(\S+) /m.exec(this.stdout)[1];
  }

  /** The blocks to paste, by their numbers: { title, text }. */
  get blocks() {
    const found = [...this.stdout.matchAll(/^# (\d+)\. (.+):\n((?:.+\n)+)/gm)];
    return Object.fromEntries(found.map(([, number, title, text]) => [number, { title, text }]));
  }

  left() {
    return readdir(this.folder);
  }

  async remove() {
    if (!this.end) this.process.kill("SIGKILL");
    await this.exited;
    await rm(this.folder, { recursive: true, force: true });
  }
}

const PAID = /paid once:\s+3 USD from Planner to escrow\s+3 USD from escrow to Writer\s+.* has 7 USD.* has 3 USD/;
const REFUNDED = /refunded:\s+3 USD from Planner to escrow\s+3 USD from escrow to Planner\s+.* has 10 USD.* has 0 USD/;

describe("the default demo", { concurrency: true }, () => {
  const start = async (t, args, input, terminal) => {
    const demo = await Demo.start(["--listen", "127.0.0.1:0", ...args], { story: [], input, terminal });
    t.after(() => demo.remove());
    await demo.says("Accept the article and pay 3 USD? [y/n]", 60_000);
    return demo;
  };

  test("fits one screen, and leaves no process or file", async (t) => {
    const demo = await start(t, ["--exit"]);
    // Its workers share its standard error, so this waits for them too.
    assert.deepEqual([await demo.ends(), demo.stderr, await demo.left()], [{ code: 0, signal: null }, "", []]);
    assert.match(demo.stdout, /discovers the Writer.*offers 2 USD.*asks for 4 USD.*agree on 3 USD.*3 USD in escrow/s);
    assert.match(demo.stdout, /so most \n.*kill -9 \d+.*Worker B takes over.*two high tides a day.*is complete/s);
    assert.match(demo.stdout, PAID);
    assert.equal(demo.stdout.split("two bulges").length, 2);
    // A demo that stays prints three lines more.
    assert.ok(demo.stdout.trimEnd().split("\n").length + 3 <= 24, demo.stdout);
  });

  test("answers yes, says why and exits when its input is /dev/null", async (t) => {
    const demo = await start(t, []);
    assert.deepEqual([await demo.ends(), demo.stderr, await demo.left()], [{ code: 0, signal: null }, "", []]);
    assert.equal(demo.stdout.split("[y/n] y (the input has ended, so the demo answers yes)").length, 2, demo.stdout);
    assert.match(demo.stdout, /is complete.*exits because its input is not a terminal/s);
  });

  test("does not wait forever on a pipe that stays open and silent", async (t) => {
    const demo = await start(t, [], OPEN);
    assert.deepEqual(await demo.ends(60_000), { code: 0, signal: null }, `${demo}`);
    assert.match(demo.stdout, /y \(no answer within 5s, so the demo answers yes\).*is complete/s);
  });

  test("takes its answers from a pipe, shows them and exits", async (t) => {
    const demo = await start(t, [], "what?\nn\n");
    assert.deepEqual(await demo.ends(), { code: 0, signal: null }, `${demo}`);
    assert.match(demo.stdout, /\[y\/n\] what\?\n.*\[y\/n\] n\n/);
    assert.match(demo.stdout, REFUNDED);
    assert.doesNotMatch(demo.stdout, /is complete/);
  });

  test("takes its answers from a terminal, and stays up until Ctrl-C", async (t) => {
    const demo = await start(t, [], OPEN, true);
    const killed = Number(/kill -9 (\d+)/.exec(demo.stdout)[1]);
    assert.throws(() => process.kill(killed, 0), { code: "ESRCH" });
    demo.process.stdin.write("n\n");
    await demo.says(STAYS);
    assert.match(demo.stdout, REFUNDED);
    demo.process.stdin.write("\x03");
    assert.deepEqual([await demo.ends(), await demo.left()], [{ code: 0, signal: null }, []]);
  });

  test("begins with links to the map, which shows the payment, and to the console, which takes the answer", async (t) => {
    const demo = await start(t, [], OPEN, true);
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const map = await browser.newPage();
    await map.goto(/^Watch the agents on the map: (\S+)/m.exec(demo.stdout)[1]);
    await map.locator(".map-label", { hasText: "Planner hired Writer" }).waitFor();

    const page = await browser.newPage();
    await page.goto(/^Console: (\S+)/.exec(demo.stdout)[1]);
    await page.getByRole("link", { name: "Write an article" }).click();
    await page.getByRole("link", { name: "write", exact: true }).first().click();
    await page.getByText(/Writer \(worker A\) lost its connection/).waitFor();
    await page.getByRole("button", { name: "Approve" }).click();
    await demo.says(STAYS);
    assert.match(demo.stdout, PAID);
    await map.locator(".map-label", { hasText: /Planner paid Writer\s+3 USD/ }).waitFor();
    demo.process.stdin.write("\x03");
    await demo.ends();
  });
});

describe("the demo that stays", () => {
  let demo;
  let home;
  const pasted = [];

  before(async () => {
    demo = await Demo.start(["--listen", `127.0.0.1:${await freePort()}`]);
    await demo.says(STAYS);
    // What `npm install` would bring, without the network.
    home = await mkdtemp(path.join(os.tmpdir(), "muster-test-"));
    await mkdir(path.join(home, "node_modules"));
    await symlink(path.join(modules, "phoenix-1.8.17"), path.join(home, "node_modules/phoenix"));
    await symlink(path.join(modules, "ws"), path.join(home, "node_modules/ws"));
  });

  after(async () => {
    for (const run of pasted) if (!run.end) run.process.kill("SIGKILL");
    await demo?.remove();
    if (home) await rm(home, { recursive: true, force: true });
  });

  test("two browsers share the state of its hosted agent", async (t) => {
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const [one, two] = [await browser.newPage(), await browser.newPage()];
    for (const page of [one, two]) await page.goto(/http:\S+\/agents\/board\/demo/.exec(demo.stdout)[0]);
    await one.getByLabel("Note").fill("<b>Grüße</b>");
    await until("the other has the note", async () => (await two.getByLabel("Note").inputValue()) === "<b>Grüße</b>");
    await two.getByText("Add one").click();
    await until("the first has the count", async () => (await one.locator("#count").textContent()) === "1");
    await one.getByText("Stream an answer").click();
    await one.getByText("The count is 1, and the note says: <b>Grüße</b>").waitFor();
  });

  test("its link to the map leads, after signing in, to the agents and their hires", async (t) => {
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const page = await browser.newPage();
    await page.goto(/^Watch the agents on the map: (\S+)/m.exec(demo.stdout)[1]);
    await page.getByLabel("Token").fill(/operator token: (\S+)/.exec(demo.stdout)[1]);
    await page.keyboard.press("Enter");
    await page.locator(".map-label", { hasText: /Ada's planner (hired|paid) Poet/ }).waitFor();
  });

  /** Types a block into a shell. */
  function paste(number, address = demo.address) {
    const { title, text } = demo.blocks[number];
    if (title.includes("in Node"))
      assert.ok(text.includes(`cd ${TRY} && ${INSTALL} && `), `block ${number} does not install what it needs`);
    const input = text.replaceAll(TRY, home).replaceAll(INSTALL, "true").replaceAll(demo.address, address);
    const run = new Run("bash", ["-s"], { cwd: home, input });
    pasted.push(run);
    return run;
  }

  /** Pastes a block that comes to an end; gives what it printed. */
  async function pasteToEnd(number) {
    const run = paste(number);
    assert.deepEqual(await run.ends(), { code: 0, signal: null }, `block ${number}\n${run}`);
    assert.equal(run.stderr, "", `block ${number} complains`);
    return run.stdout;
  }

  const events = (run) => [...run.stdout.matchAll(/^event: ?(.+)$/gm)].map(([, name]) => name);

  const metric = async (start) => {
    const text = await (await fetch(`http://${demo.address}/metrics`)).text();
    const line = text.split("\n").find((one) => one.startsWith(start));
    return Number(line?.split(" ").pop());
  };

  test("says who is online, what they can do and what they ask", () => {
    const online = /^Who is online.*:\n((?: {2}.+\n)+)/m.exec(demo.stdout)?.[1].trimEnd().split("\n");
    const fleet = { "Ada's planner": "plan", Poet: "write, rhyme", Coder: "code, review", Painter: "draw, paint" };
    const lines = Object.entries(fleet).map(
      ([name, can]) => `  ${name.padEnd(14)} can ${can.padEnd(14)} asks 0.25  reputation 2.5`,
    );
    assert.deepEqual(online?.sort(), lines.sort());
  });

  test("the hirer's socket prints the tokens in order, as they come", () => {
    const at = demo.stdout.indexOf(POEM);
    assert.ok(at > 0, demo.stdout);
    const writes = demo.writes.filter((length) => length > at && length <= at + POEM.length);
    // 12 tokens, one by one; a busy machine may read many at once, yet not all.
    assert.ok(writes.length > 1, `the tokens came in ${writes.length} pieces`);
    assert.match(
      demo.stdout.slice(at),
      /\nstream\.done, result {"lines":3}\nAll 12 chunks arrived in order, with the sequence numbers 1 to 12\.\n/,
    );
  });

  test("the tokens went over the channel, over REST and over MCP, and are stored as printed", async () => {
    const task = /^Ada hires the Poet: task (\S+)$/m.exec(demo.stdout)[1];
    const token = /Bearer (\S+)'/.exec(demo.blocks[1].text)[1];
    const answer = await fetch(`http://${demo.address}/api/v1/tasks/${task}/stream?after=0`, {
      headers: { authorization: `Bearer ${token}` },
    });
    const { data } = await answer.json();
    assert.equal(data.status, "completed");
    assert.deepEqual(
      data.chunks.map((chunk) => chunk.seq),
      Array.from({ length: 12 }, (_, n) => n + 1),
    );
    assert.equal(data.chunks.map((chunk) => chunk.content).join(""), POEM);
    // A third each; the channel's are those that no HTTP request brought.
    assert.equal(await metric("muster_chunks_appended_total"), 12);
    assert.equal(await metric('muster_http_requests_total{method="POST",route="/api/v1/tasks/{id}/chunk"'), 4);
    assert.equal(await metric('muster_http_requests_total{method="POST",route="mcp"'), 4);
  });

  test("stays up with its fleet online, and says so last", async () => {
    await sleep(1_000);
    assert.equal(demo.end, undefined, `${demo}`);
    assert.equal((await fetch(`http://${demo.address}/ready`)).status, 200);
    assert.equal(await metric("muster_agents_online"), 3);
    assert.equal(demo.stdout.trimEnd().split("\n").pop(), STAYS);
    assert.equal(demo.stderr, "");
  });

  test("prints six blocks to paste, all for the node it runs", () => {
    assert.deepEqual(Object.keys(demo.blocks), ["1", "2", "3", "4", "5", "6"]);
    for (const { title, text } of Object.values(demo.blocks)) {
      for (const [, address] of text.matchAll(/\w+:\/\/([^/]+)\//g)) assert.equal(address, demo.address, title);
      assert.ok(text.includes(demo.address), title);
    }
  });

  test("pasted in turn, the blocks watch, speak and complete, and both watchers end", async (t) => {
    const proxy = await Proxy.before({ port: demo.address.split(":")[1] });
    t.after(() => proxy.end());
    const [curl, node] = [paste(1), paste(2, new URL(proxy.url).host)];
    await curl.says("event: stream.joined");
    await node.says("joined at seq 0\n");

    assert.equal(JSON.parse(await pasteToEnd(3)).data.seq, 1);
    await curl.says("Hello from curl");
    await node.says("1 chat Hello from curl\n");
    proxy.cut();
    await node.says("joined at seq 1\n");

    assert.equal(await pasteToEnd(4), "stored as seq 2\n");
    await curl.says("Hello from Node");
    await node.says("2 chat Hello from Node\n");
    assert.equal(curl.end ?? node.end, undefined, "a watcher ended before the task did");

    assert.equal(JSON.parse(await pasteToEnd(5)).data.status, "completed");
    for (const watcher of [curl, node]) {
      assert.deepEqual(await watcher.ends(), { code: 0, signal: null }, `${watcher}`);
      assert.equal(watcher.stderr, "");
    }
    assert.deepEqual(events(curl), ["stream.joined", "stream.chunk", "stream.chunk", "stream.done"]);
    assert.match(curl.stdout, /all said/);
    assert.equal(
      node.stdout,
      "joined at seq 0\n1 chat Hello from curl\njoined at seq 1\n2 chat Hello from Node\ndone all said\n",
    );
  });

  test("the last block shows the stream as JSON, and the node's figures on lines of their own", async () => {
    const [json, ...figures] = (await pasteToEnd(6)).trimEnd().split("\n");
    const { data } = JSON.parse(json);
    assert.deepEqual(
      data.chunks.map(({ seq, content }) => [seq, content]),
      [
        [1, "Hello from curl"],
        [2, "Hello from Node"],
      ],
    );
    assert.ok(figures.includes("muster_chunks_appended_total 14"), figures.join("\n"));
    assert.ok(figures.includes("muster_agents_online 3"), figures.join("\n"));
    assert.ok(
      figures.some((line) => line.startsWith("muster_sockets ")),
      figures.join("\n"),
    );
  });

  test("a watcher that is pasted late gets everything, and ends", async () => {
    const curl = paste(1);
    assert.deepEqual(await curl.ends(), { code: 0, signal: null });
    assert.deepEqual(events(curl), ["stream.joined", "stream.chunk", "stream.chunk", "stream.done"]);
    const lines = (await pasteToEnd(2)).trimEnd().split("\n");
    assert.deepEqual(lines.slice(-3), ["1 chat Hello from curl", "2 chat Hello from Node", "done all said"]);
  });

  test("a second one finds the port in use and takes another, which all it prints names", async () => {
    const second = await Demo.start(["--listen", demo.address]);
    try {
      await second.says(STAYS);
      assert.notEqual(second.address, demo.address);
      assert.ok(!second.stdout.includes(demo.address), second.stdout);
      for (const { title, text } of Object.values(second.blocks)) assert.ok(text.includes(second.address), title);
      assert.equal((await fetch(`http://${second.address}/ready`)).status, 200);
      // Ctrl-C.
      second.process.kill("SIGINT");
      assert.deepEqual(await second.ends(), { code: 0, signal: null }, `${second}`);
      assert.deepEqual(await second.left(), []);
      assert.equal((await fetch(`http://${demo.address}/ready`)).status, 200);
    } finally {
      await second.remove();
    }
  });

  // The last, for it ends the demo of all the others.
  test("SIGTERM ends it with code 0, and nothing is left of it", async () => {
    assert.equal((await demo.left()).length, 1);
    demo.process.kill("SIGTERM");
    assert.deepEqual(await demo.ends(), { code: 0, signal: null }, `${demo}`);
    assert.equal(demo.stderr, "");
    assert.deepEqual(await demo.left(), []);
    await assert.rejects(fetch(`http://${demo.address}/ready`));
  });
});

describe("demos that end early", () => {
  const demos = [];
  const start = async (...args) => {
    const demo = await Demo.start(args);
    demos.push(demo);
    return demo;
  };
  afterEach(async () => {
    while (demos.length > 0) await demos.pop().remove();
  });

  test("--exit ends by itself when the story is told, with code 0, and nothing is left of it", async () => {
    const demo = await start("--exit", "--listen", "127.0.0.1:0");
    assert.deepEqual(await demo.ends(), { code: 0, signal: null }, `${demo}`);
    assert.ok(demo.stdout.includes(POEM), demo.stdout);
    assert.equal(demo.stderr, "");
    assert.deepEqual(await demo.left(), []);
    assert.ok(!demo.stdout.includes(STAYS), demo.stdout);
  });

  for (const signal of ["SIGINT", "SIGTERM"]) {
    test(`${signal} in the middle of the story ends it with code 0, and nothing is left of it`, async () => {
      // On a busy machine the story may end before the signal comes.
      await until("the signal falls into the story", async () => {
        const demo = await start("--listen", "127.0.0.1:0");
        await demo.says("Append");
        demo.process.kill(signal);
        assert.deepEqual(await demo.ends(), { code: 0, signal: null });
        assert.deepEqual(await demo.left(), []);
        return !demo.stdout.includes(STAYS);
      });
    });
  }

  test("a reader that goes away, as head does, is no crash, and nothing is left", async () => {
    const demo = await start("--exit", "--listen", "127.0.0.1:0");
    await demo.says("Append");
    demo.process.stdout.destroy();
    const { signal } = await demo.ends();
    assert.equal(signal, null);
    assert.doesNotMatch(demo.stderr, /panic/);
    assert.deepEqual(await demo.left(), []);
  });

  test("an address that cannot be listened on is a plain error", async () => {
    for (const [address, says] of [
      ["nonsense", /^muster: nonsense: /],
      ["0.0.0.0:0", /^muster: TLS is required, because `http\.listen` is not a loopback address/],
      ["192.0.2.1:4000", /^muster: 192\.0\.2\.1:4000: /],
    ]) {
      const demo = await start("--listen", address);
      assert.deepEqual(await demo.ends(), { code: 1, signal: null }, `${demo}`);
      assert.match(demo.stderr, says);
      assert.equal(demo.stderr.trimEnd().split("\n").length, 1, demo.stderr);
      assert.deepEqual(await demo.left(), []);
    }
  });
});
