// The examples in deploy/README.md.

import assert from "node:assert/strict";
import { text } from "./files.mjs";

/** Returns the code blocks in one language between a heading of the third or fourth level and the next such heading. */
export async function codeBlocks(heading, language) {
  const sections = (await text("README.md")).split(/^#{3,4} /m);
  const section = sections.find((candidate) => candidate.startsWith(`${heading}\n`));
  assert.ok(section, `deploy/README.md has the heading "${heading}"`);

  const blocks = [];
  for (const [, indent, blockLanguage, code] of section.matchAll(/^( *)```(\w+)\n(.*?)^ *```/gms)) {
    if (blockLanguage === language) blocks.push(code.replaceAll(new RegExp(`^${indent}`, "gm"), ""));
  }
  return blocks;
}
