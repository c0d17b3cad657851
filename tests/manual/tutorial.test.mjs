// Follows the tutorial, and the guides that start from `muster dev`.

import assert from "node:assert/strict";
import { symlink, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { Client, StreamableHTTPClientTransport } from "@modelcontextprotocol/client";
import { launchBrowser } from "../harness/browser.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { binary, freePort } from "../harness/server.mjs";
import { Project, PYTHON } from "../libraries/lib/project.mjs";

const examples = async (page, heading) => (await codeBlocks(page, heading)).map(({ code }) => code.trim());

test("the tutorial and the guides run in the folder of `muster dev`", async (t) => {
  const [dev, support, startWorker, talk, chat, link, printLink] = await examples("docs/tutorial.md");
  const project = await Project.empty(t);
  const PATH = [project.home.folder, path.dirname(PYTHON), process.env.PATH].join(":");
  const start = (command, env) => project.start(["bash", "-c", `exec ${command}`], { PATH, ...env });
  const files = { "support.py": support, "chat.html": chat, "link.py": link };
  for (const [name, source] of Object.entries(files)) await writeFile(project.home.file(name), source);
  await symlink(path.resolve(binary()), project.home.file("muster"));
  await start(dev, { MUSTER_HTTP_LISTEN: `127.0.0.1:${await freePort()}` }).says(/Console:/);
  await project.readEnv();

  await t.test("the tutorial's chat has about 70 lines", () =>
    assert.ok(Object.values(files).join("\n").split("\n").length < 75),
  );

  await t.test("the tutorial's approval outlasts its worker", async () => {
    const [ask, refund] = talk.split("\n");
    const first = await start(startWorker).says(/Serving/);
    assert.equal((await start(ask).succeeds()).out, "Order 7 was lost in the post. ");
    const asking = await start(refund).says(/Refund order 7\?/);
    await first.kill("SIGINT");
    const second = start(startWorker);
    asking.process.stdin.write("y\n");
    assert.equal((await asking.succeeds()).out, "The money is on its way. ");
    await second.kill("SIGINT");
    assert.deepEqual([first.out, second.out], ["", "Paying for order 7\n"]);
  });

  await t.test("the tutorial's page keeps its chat and its question across a reload", async (t) => {
    start(startWorker);
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const page = await browser.newPage();
    await page.goto((await start(printLink).succeeds()).out.trim());
    const shows = (text) => page.getByText(text).waitFor();
    const click = (name) => page.getByRole("button", { name }).click();
    async function say(message, reply) {
      await page.getByLabel("Message").fill(message);
      await click("Send");
      await shows(reply);
    }
    await say("Hello", "What is your order's number?");
    await say("It is 12", "Order 12 was lost in the post.");
    await say("Refund it", "Refund order 12?");
    await click("No");
    await shows("Nothing was refunded.");
    await say("Do refund it", "Refund order 12?");
    await page.reload();
    await shows("Order 12 was lost in the post.");
    await click("Yes");
    await shows("The money is on its way.");
    assert.deepEqual(await page.locator("h4").allTextContents(), ["Hello", "It is 12", "Refund it", "Do refund it"]);

    // A link with an invalid token stands for one that has expired.
    await page.goto(page.url().replace(/token=.*/, "token=expired"));
    await page.reload();
    await shows("The chat is disconnected.");
    await say("Are you there?", "Sending failed (401).");
    assert.equal(await page.getByLabel("Message").inputValue(), "Are you there?");
  });

  await t.test("the MCP configuration reaches the README's worker", async (t) => {
    await project.start([PYTHON, "-c", (await examples("README.md", "Quick start"))[1]]).says(/Serving/);
    const { MUSTER_URL, MUSTER_CLIENT_KEY } = project.env;
    const [json] = await examples("docs/mcp.md");
    const { url, headers } = JSON.parse(
      json.replace("http://127.0.0.1:4000", MUSTER_URL).replace("YOUR_KEY", MUSTER_CLIENT_KEY),
    ).mcpServers.muster;
    const client = new Client({ name: "test", version: "1" });
    await client.connect(new StreamableHTTPClientTransport(new URL(url), { requestInit: { headers } }));
    t.after(() => client.close());
    assert.equal(
      (await client.callTool({ name: "shout", arguments: { text: "hello" } })).content[0].text.trim(),
      "HELLO",
    );
  });
});
