// The examples of docs/realtime.md, as they are pasted.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { mkdtemp, readFile, rm, symlink, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { promisify } from "node:util";
import { Client } from "muster-agents";
import { launchBrowser } from "../harness/browser.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { startPython } from "../harness/python.mjs";
import { App, Peer } from "../harness/realtime.mjs";
import { Server, binary, until } from "../harness/server.mjs";

describe("docs/realtime.md", () => {
  let server;
  let folder;
  let blocks;
  const children = [];
  before(async () => {
    server = await Server.start();
    folder = await mkdtemp(path.join(os.tmpdir(), "muster-docs-"));
    await symlink(path.join(import.meta.dirname, "../node_modules"), path.join(folder, "node_modules"));
    const all = await codeBlocks("docs/realtime.md");
    const of = (wanted) =>
      all
        .filter(({ language }) => language === wanted)
        .map(({ code }) => code.replaceAll("localhost:4000", `127.0.0.1:${server.port}`));
    blocks = { sh: of("sh"), js: of("js"), ts: of("ts"), python: of("python"), html: of("html") };
  });
  after(async () => {
    for (const child of children) child.kill("SIGKILL");
    await server.end();
    await rm(folder, { recursive: true, force: true });
  });

  test("a worker gets the replies of readers that use the libraries", async () => {
    const app = await App.make(server);
    const agents = await Promise.all([1, 2, 3].map(() => server.agent({ owner: app.owner, price: "0" })));
    await app.owned("PATCH", "", { agents: agents.map(({ id }) => id) });
    const [worker, nodeReader, pythonReader] = agents;
    const envOf = ({ key }) => ({ PATH: process.env.PATH, MUSTER_URL: server.url, MUSTER_KEY: key });
    const sources = { "worker.mjs": blocks.ts[0], "reader.mjs": blocks.ts[1], "reader.py": blocks.python[0] };
    for (const [name, code] of Object.entries(sources)) await writeFile(path.join(folder, name), code);

    const serving = spawn(process.execPath, ["worker.mjs"], { cwd: folder, env: envOf(worker) });
    let printed = "";
    serving.stdout.on("data", (text) => (printed += text));
    children.push(
      serving,
      spawn(process.execPath, ["reader.mjs"], { cwd: folder, env: envOf(nodeReader) }),
      startPython(path.join(folder, "reader.py"), [], {
        environment: "library",
        env: { ...envOf(pythonReader), PYTHONPATH: path.join(import.meta.dirname, "../../sdk/python/src") },
      }),
    );

    const client = new Client({ url: server.url, key: nodeReader.key });
    await until("both readers are there", async () => (await client.peers("drafts")).length === 2);
    await client.submit("draft", "Tides");
    for (const { id } of [nodeReader, pythonReader]) {
      await until("the reply is printed", () => printed.includes(`agent-${id} says yes to Tides`));
    }
  });

  test("an app is made in a shell, and agents in Node and Python work for it", async () => {
    await symlink(path.resolve(binary()), path.join(folder, "muster"));
    const walkthrough = await readFile(new URL("../../docs/protocol/rest.md", import.meta.url), "utf8");
    const value = walkthrough.split("\n").find((line) => line.startsWith("value() {"));
    const { token: userToken } = await server.user();
    const agent = await server.agent({ owner: { token: userToken } });
    const lines = [value, ...blocks.sh, 'echo; echo; echo "$REALTIME_KEY $TOKEN"'].join("\n");
    const env = {
      PATH: `${folder}:${process.env.PATH}`,
      MUSTER_URL: server.url,
      USER_TOKEN: userToken,
      PROVIDER: agent.id,
      PROVIDER_KEY: agent.key,
    };
    const { stdout } = await promisify(execFile)("bash", ["-ec", lines], { env });
    assert.match(stdout, /"delivered":0/);
    assert.match(stdout, /"status":"open"/);
    assert.match(stdout, /"token":"as_/);
    const [bearer, token] = stdout.trim().split("\n").at(-1).split(" ");

    const script = path.join(folder, "agent.mjs");
    await writeFile(script, blocks.js[0]);
    {
      const app = Object.assign(new App(), { server, key: { bearer } });
      const tokenOf = async (peerId) => (await app.call("POST", "/tokens", { peerId })).body.token;
      await writeFile(path.join(folder, "agent.py"), blocks.python[1]);
      children.push(
        spawn(process.execPath, [script], { env: { PATH: process.env.PATH, TOKEN: token }, stdio: "inherit" }),
        startPython(path.join(folder, "agent.py"), [], {
          environment: "realtime",
          env: { TOKEN: await tokenOf("snake") },
        }),
      );
      const asks = new Peer(`${server.ws}/v1?token=${await tokenOf("planner")}`);
      await asks.next("welcome");
      const channel = "workflows/run-1/subtasks";
      await until(
        "both are there",
        async () => (await app.call("GET", `/channels/${channel}/peers`)).body.peers.length === 2,
      );
      asks.write({ type: "publish", channel, data: { kind: "whales" } });
      const answers = [await asks.next("direct"), await asks.next("direct")];
      assert.deepEqual(
        answers.map(({ data }) => data),
        [{ finding: "about whales" }, { finding: "about whales" }],
      );
      assert.deepEqual(answers.map(({ from }) => from).sort(), ["agent-researcher-001", "snake"]);
      await asks.close();
    }
  });

  test("two pages talk with a publishable key", async (t) => {
    const rights = { channel_patterns: ["lobby/*"], actions: ["subscribe", "publish"] };
    const key = await (await App.make(server)).makeKey({ type: "publishable", ...rights });
    const file = path.join(folder, "lobby.html");
    await writeFile(file, blocks.html[0].replace("wss://muster.example.com", server.ws).replace("pk_live_…", key.id));
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const pages = [await browser.newPage(), await browser.newPage()];
    // The installed SDK stands in for the CDN's.
    const sdk = path.join(import.meta.dirname, "../node_modules/@metered-ca/realtime/dist/index.mjs");
    for (const page of pages) {
      await page.route(/@metered-ca\/realtime/, (route) => route.fulfill({ path: sdk }));
      await page.goto(`file://${file}`);
    }
    await Promise.any(pages.map((page) => page.getByText(/\S: hello/).waitFor()));
  });
});
