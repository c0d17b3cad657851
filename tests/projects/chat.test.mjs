// `@cloudflare/ai-chat` and `useAgentChat`, unmodified, in a real browser.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { describe, test } from "node:test";
import { build } from "esbuild";
import { launchBrowser } from "../harness/browser.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes, World } from "../harness/hosted-world.mjs";
import { freePort } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const project = path.join(import.meta.dirname, "chat");
const COUNTED = range(40)
  .map((n) => `${n} `)
  .join("");

const lines = (page) => page.locator("p").allTextContents();
const endsWith = (page, text) => becomes(async () => (await lines(page)).at(-1), text, 60_000);

const isReady = (page) => page.click("#send", { trial: true });

async function say(page, text) {
  await page.locator("[name=text]").evaluate((input, value) => void (input.value = value), text);
  await page.click("#send");
}

describe("a chat on Cloudflare's packages", () => {
  let browser, port;
  const world = World.ofSuite(async () => {
    await build({ absWorkingDir: project, entryPoints: ["page.mjs"], outdir: "dist", bundle: true, minify: true });
    await writeFile(
      path.join(project, "dist/index.html"),
      '<!doctype html><main></main><script src="page.js"></script>',
    );
    [browser, port] = [await launchBrowser(), await freePort()];
    world.atEnd(() => browser.close());
    await world.hostProject(project, { port });
  });

  /** One page talks to the host's own port, and one to Muster's. */
  const openBoth = (t, name) =>
    Promise.all(
      [`name=${name}-own`, `name=${name}&host=${world.address}`].map(async (query) => {
        const page = await browser.newPage();
        t.after(() => page.close());
        await page.goto(`${world.hosting.url}/?${query}`);
        return page;
      }),
    );

  test("the server's tool, the page's tool, and an approval after a deployment", async (t) => {
    const pages = await openBoth(t, "tools");
    for (const page of pages) {
      await say(page, "look").then(() => endsWith(page, "It is sunny."));
      await say(page, "locate").then(() => endsWith(page, "It is Oslo."));
      await say(page, "pay").then(() => endsWith(page, "Approve"));
    }
    await world.hosting.stop().then(() => world.hostProject(project, { port }));
    for (const page of pages) {
      await page.reload();
      await isReady(page);
      await page.click("text=Approve").then(() => endsWith(page, "It is paid."));
    }
    assert.doesNotMatch(world.hosting.logs, /can read the name/, "the SDK's own use of an id causes no warning");
  });

  test("a photo of 3 MB, and a history of over 5 MB that another host loads", async (t) => {
    const pages = await openBoth(t, "large");
    for (const page of pages) {
      await say(page, "x".repeat(1_200_000)).then(() => endsWith(page, "Read 1200000 letters."));
      await page.setInputFiles("[name=photo]", {
        name: "a.jpg",
        mimeType: "image/jpeg",
        buffer: randomBytes(3_000_000),
      });
      await say(page, "see").then(() => endsWith(page, "A photo of 3000000 bytes."));
    }
    await world.hosting.stop().then(() => world.hostProject(project, { port }));
    for (const page of pages) {
      await page.reload();
      await say(page, "more");
      await becomes(
        () => lines(page),
        ["[1200000]", "Read 1200000 letters.", "[4000023]see", "A photo of 3000000 bytes.", "more", "Read 4 letters."],
      );
    }
  });

  test("an answer continues after its host was killed, every time", async (t) => {
    const pages = await openBoth(t, "killed");
    const expected = [];
    const stored = async (name) =>
      (await (await world.fetch(`chat/${name}/get-messages`)).json()).map(({ parts }) =>
        parts.map(({ text }) => text).join(""),
      );
    for (const round of range(sized(2, 10))) {
      await Promise.all(pages.map((page) => say(page, "count")));
      await Promise.all(
        pages.map((page) =>
          page.waitForFunction(
            ([at, word]) => globalThis.document.querySelectorAll("p")[at]?.textContent.includes(word),
            [2 * round + 1, `${2 * round} `],
          ),
        ),
      );
      await world.hosting.kill();
      for (const page of pages) assert.notEqual((await lines(page)).at(-1), COUNTED);
      await world.hostProject(project, { port });
      expected.push("count", COUNTED);
      for (const page of pages) await becomes(() => lines(page), expected, 60_000);
      for (const name of ["killed-own", "killed"]) await becomes(() => stored(name), expected);
    }
    for (const page of pages)
      await isReady(page)
        .then(() => page.reload())
        .then(() => becomes(() => lines(page), expected));
  });
});
