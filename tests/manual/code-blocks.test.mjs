// Every code block of README.md and docs/ is claimed by the test that runs it, or has a reason why none can.
// In docs/, titled files and console sessions need no claim, because guides.test.mjs runs them.

import assert from "node:assert/strict";
import { readdir, readFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { codeBlocks, inRepository, manualPages, parseBlocks } from "../harness/manual.mjs";
import clients from "./claims/clients.mjs";
import durability from "./claims/durability.mjs";
import fleets from "./claims/fleets.mjs";
import frameworks from "./claims/frameworks.mjs";
import operations from "./claims/operations.mjs";
import project from "./claims/project.mjs";
import protocols from "./claims/protocols.mjs";
import workers from "./claims/workers.mjs";

/** Each page lists its blocks in order, as [second-level heading, the blocks' languages, the test file or { cannotRun }]. */
const CLAIMS = {
  ...clients,
  ...durability,
  ...fleets,
  ...frameworks,
  ...operations,
  ...project,
  ...protocols,
  ...workers,
};

/** These pages are generated from doc comments. The tests of the libraries check those examples. */
const LIBRARY_REFERENCE = /^docs\/reference\/(python|typescript[\w-]*)\.md$/;

/** Pages whose own tests answer for all their blocks. */
const WHOLE_PAGES = {
  "docs/commands.md": "tests/commands/*",
  "docs/console.md": "tests/console/*",
  "docs/install.md": "tests/deploy/packages.test.mjs",
};

/** `files` is a path, which may end with `*`. */
async function assertReads(files, page) {
  const folder = inRepository(path.dirname(files));
  const prefix = path.basename(files).replace("*", "");
  const entries = (await readdir(folder, { withFileTypes: true })).filter(
    (entry) => entry.isFile() && entry.name.startsWith(prefix),
  );
  const sources = await Promise.all(entries.map(({ name }) => readFile(path.join(folder, name), "utf8")));
  assert.ok(
    sources.some((source) => source.includes(`${page}"`)),
    `${files} does not read ${page}`,
  );
}

const pages = (await manualPages()).filter((page) => !LIBRARY_REFERENCE.test(page));

for (const page of new Set([...Object.keys(CLAIMS), ...pages])) {
  test(`${page}: every code block is claimed`, async () => {
    const found = (await codeBlocks(page)).map(({ heading, language }) => `${heading}: ${language}`);
    if (page in WHOLE_PAGES && found.length > 0) return assertReads(WHOLE_PAGES[page], page);
    const claims = CLAIMS[page] ?? [];
    const claimed = claims.flatMap(([heading, languages]) =>
      languages.split(" ").map((language) => `${heading}: ${language}`),
    );
    assert.deepEqual(
      found,
      claimed,
      `run each block in a test, then update tests/manual/claims\nfound:   ${found.join(" | ")}\nclaimed: ${claimed.join(" | ")}`,
    );
    for (const [, , by] of claims) if (!by.cannotRun) await assertReads(by, page);
  });
}

test("blocks are found without a language, in lists and quotes, and behind any fence", () => {
  const text =
    "```\n## code\n```\n## One\n* item\n  ```sh title\n  a\n  ```\n> ~~~js\n> b\n> ~~~\n## Two\n````md\n```\n````\n";
  assert.deepEqual(
    parseBlocks(text).map(({ heading, language }) => [heading, language]),
    [
      ["", ""],
      ["One", "sh"],
      ["One", "js"],
      ["Two", "md"],
    ],
  );
});
