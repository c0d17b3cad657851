// Checks the copy of the manual that is installed with a library.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { readdir, readFile } from "node:fs/promises";
import path from "node:path";

/** Asserts that `folder` contains the worker guides, and that every link leads to an installed file. */
export async function assertManual(folder) {
  const pages = (await readdir(folder, { recursive: true })).filter((name) => name.endsWith(".md"));
  for (const guide of ["README.md", "libraries.md", "steps.md", "replay.md", "fleet.md", "testing.md"])
    assert.ok(pages.includes(guide), `${folder} lacks ${guide}`);
  const links = [];
  for (const page of pages) {
    const text = await readFile(path.join(folder, page), "utf8");
    for (const [, link] of text.matchAll(/\]\(([^):#\s]+)[)#]/g)) links.push([page, link]);
  }
  assert.ok(links.some(([page, link]) => page === "README.md" && link === "steps.md"));
  const broken = links.filter(([page, link]) => !existsSync(path.join(folder, page, "..", link)));
  assert.deepEqual(broken, []);
}
