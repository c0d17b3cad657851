// Follows docs/protocol/sockets.md from top to bottom in one shell, and disturbs its programs. Each test builds on those before it.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { after, before, describe, test } from "node:test";
import WebSocket from "ws";
import { launchBrowser } from "../harness/browser.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { inRepository, INSTALL_MS, Terminal } from "../harness/manual.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { until } from "../harness/server.mjs";

const PAGE = "docs/protocol/sockets.md";

describe(PAGE, () => {
  let terminal, proxy, browser, setup, key;
  const examples = (heading) => terminal.examples(PAGE, heading);
  const throughProxy = (heading) => terminal.examples(PAGE, heading, new URL(proxy.url).port);
  const save = (name, code) => writeFile(terminal.home.file(name), code);
  const api = (method, path, body) => terminal.node.ok(method, `/api/v1${path}`, { key, body });
  const ask = (text) => terminal.paste(`venv/bin/python ask.py "${text}" 2> ask.log`);

  before(async () => {
    terminal = await Terminal.open({
      PIP_CONSTRAINT: inRepository("tests/harness/python/requirements.txt"),
      MUSTER_QUEUE_GRACE_MS: "1000",
    });
    [proxy, browser] = [await Proxy.before(terminal), await launchBrowser()];
    [setup] = await terminal.examples("docs/protocol/rest.md", "Walkthrough");
    await terminal.paste(`${setup}NODE_PID=$!`);
    key = await terminal.variable("CLIENT_KEY");
  });
  after(async () => {
    proxy?.end();
    await browser?.close();
    await terminal.close();
  });

  test("the Python agent streams an answer", async () => {
    const [agent, , commands] = await examples("Python");
    await save("agent.py", agent);
    await save("ask.py", (await throughProxy("Python"))[1]);
    assert.match(await terminal.paste(commands, INSTALL_MS), /online\nHELLO FROM MUSTER \n/);
  });

  test("the page's token shows the operator that the agent is online", async () => {
    const token = await terminal.variable("MUSTER_ADMIN_TOKEN");
    const online = await terminal.node.ok("GET", "/api/v1/admin/agents?status=online", { token });
    assert.deepEqual(
      online.map(({ name }) => name),
      ["Coder"],
    );
  });

  test("the Python agent fails a task with bad input and takes the next", async () => {
    const { id } = await api("POST", "/tasks", { capability: "code", input: {}, tries_max: 1 });
    await until("the task fails", async () => (await api("GET", `/tasks/${id}`)).status === "failed");
    assert.match(JSON.stringify(await api("GET", `/tasks/${id}`)), /KeyError/);
    assert.match(await ask("next"), /NEXT \n/);
  });

  test("the Python client resumes without a gap or a repeat", async () => {
    const [printed] = await Promise.all([ask("a b c d e f g h"), terminal.prints("A B ").then(() => proxy.cut())]);
    assert.equal(printed, "A B C D E F G H \n");
    assert.notEqual(await terminal.paste("cat ask.log"), "", "it was disconnected");
  });

  test("the Python client reads characters that Python takes for line ends", async () => {
    await terminal.paste(`sed 's/"code"/"lines"/' ask.py > lines.py`);
    const provider = await terminal.node.agent({
      owner: { token: await terminal.variable("USER_TOKEN") },
      capabilities: ["lines"],
    });
    const printed = terminal.paste("venv/bin/python lines.py text");
    const [{ task }] = await terminal.node.ok("POST", "/api/v1/tasks/claim", {
      key: provider.key,
      body: { wait_ms: 20_000 },
    });
    const content = "a\n\nb\u2028c\u0085d 🐋";
    await terminal.node.emit(task, provider, content);
    await terminal.node.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: { output: "done" } });
    assert.equal(await printed, `${content}\n`);
  });

  test("the page shows each chunk once across a reload, a disconnect and a crash of the node", async () => {
    await save("watch.html", (await throughProxy("Browser"))[0]);
    const page = await browser.newPage();
    const address = (await terminal.paste((await examples("Browser"))[1])).trim();
    const task = await terminal.variable("TASK");
    const says = (state) => becomes(() => page.textContent("output"), state);
    async function count() {
      const numbers = (await page.textContent("pre")).split(" ").slice(0, -1);
      assert.deepEqual(
        numbers,
        numbers.map((_, index) => `${index + 1}`),
      );
      return numbers.length;
    }
    const growsBeyond = (earlier) => until("the text grows", async () => (await count()) > earlier);

    await page.goto(address);
    await growsBeyond(2);
    const beforeReload = await count();
    await page.reload();
    await growsBeyond(beforeReload);
    proxy.cut();
    await says("reconnecting");
    await growsBeyond(await count());

    const beforeCrash = await count();
    await terminal.paste(`kill -9 $NODE_PID; wait $NODE_PID || true\n${/^muster serve.*/m.exec(setup)[0]}`);
    await until("the agent has returned and started over", async () => (await count()) < beforeCrash, 60_000);
    await growsBeyond(1);

    await api("POST", `/tasks/${task}/cancel`, {});
    await says("error");
    const atEnd = await count();
    await page.reload();
    await says("error");
    assert.equal(await count(), atEnd);
    await page.goto(`${address}0`);
    await says("ticket refused");
  });

  test("the Python agent goes on after that cancellation", async () => assert.match(await ask("again"), /AGAIN \n/));

  test("the frames get the replies that are shown", async (t) => {
    const [transcript] = await examples("Frames");
    const lines = transcript
      .replaceAll("<id>", await terminal.variable("PROVIDER"))
      .trim()
      .split("\n");
    const socket = new WebSocket(
      `${terminal.node.ws}/socket/agent/websocket?vsn=2.0.0&api_key=${await terminal.variable("PROVIDER_KEY")}`,
    );
    t.after(() => socket.terminate());
    const replies = [];
    socket.on("message", (frame) => JSON.parse(frame)[1] !== null && replies.push(`← ${frame}`));
    await once(socket, "open");
    const withPlaceholder = (reply) => reply.replace(/"connection":"\d+"/, '"connection":"<number>"');
    for (const line of lines) {
      if (line.startsWith("→")) socket.send(line.slice(2));
      else assert.equal(withPlaceholder(await until("a reply", () => replies.shift())), line);
    }
  });
});
