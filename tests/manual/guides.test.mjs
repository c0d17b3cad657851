// Runs the programs of every page in docs/, in page order. Each page gets its own folder and `muster dev` node.
//
// A block with `title="worker.py"` is saved under that name. A `console` block has `$ command` lines, each followed by
// its output, in which `…` matches any text. A command that ends with ` &` runs in the background. A command may exit
// with an error only if the output on the page contains "error" or "fail".

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import path from "node:path";
import { test } from "node:test";
import { GuideReader, isShownAs, parseSession, START_NODE } from "../harness/guides.mjs";
import { inRepository, isGuideBlock, manualPages, parseBlocks } from "../harness/manual.mjs";

/** A file counts as used if a later command names it, or if another file mentions its name without the extension. */
function unusedFiles(blocks) {
  const isUsed = (file, index) =>
    blocks.some((other, otherIndex) =>
      other.file
        ? other.file !== file && other.code.includes(path.parse(file).name)
        : otherIndex > index && other.code.includes(path.basename(file)),
    );
  return blocks.map(({ file }) => file).filter((file, index) => file && !isUsed(file, index));
}

for (const page of await manualPages()) {
  // With an `await` in this loop, `--test-force-exit` could end the run before the later pages are registered.
  const blocks = parseBlocks(readFileSync(inRepository(page), "utf8")).filter(isGuideBlock);
  if (blocks.length === 0) continue;
  test(`${page}: the programs print what the page shows`, async (t) => {
    assert.deepEqual(unusedFiles(blocks), [], "no command runs these files");
    assert.ok(
      blocks.some(({ file }) => !file),
      "the page has files, but no console block",
    );
    const startsNode = blocks.some(({ code }) => code.includes(`$ ${START_NODE}\n`));
    const reader = await GuideReader.open(t, { hasNode: !startsNode });
    for (const { file, code } of blocks) await (file ? reader.save(file, code) : reader.follow(code));
  });
}

test("a session is split into commands, which can span lines", () => {
  assert.deepEqual(parseSession("$ a \\\n  -d '{\n}'\nit's\nhere\n$ b &\n"), [
    { command: "a \\\n  -d '{\n}'", output: "it's\nhere" },
    { command: "b &", output: "" },
  ]);
});

test("output must match in full, except at an ellipsis", () => {
  assert.ok(isShownAs("id  7f (new) \nmore\ndone\n", "id … (new)\n…\ndone"));
  for (const shown of ["", "paid", "p..d\npaid", "…refunded…"]) assert.ok(!isShownAs("paid\npaid\n", shown), shown);
});
