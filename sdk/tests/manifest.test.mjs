// npm installs a git URL from the package.json at the top of the repository, so that file mirrors the library's manifest.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { VERSION } from "../typescript/dist/client/http/version.js";

const read = (file) => readFileSync(new URL(file, import.meta.url), "utf8");

test("the top-level package.json has the library's version, entry points and dependencies", () => {
  const top = JSON.parse(read("../../package.json"));
  const library = JSON.parse(read("../typescript/package.json").replaceAll("dist/", "sdk/typescript/dist/"));
  // Node reads `type` and `imports` from the library's own manifest, which is installed too.
  const notMirrored = ["description", "type", "imports", "files", "scripts", "devDependencies"];
  const mirrored = (manifest) => Object.entries(manifest).filter(([field]) => !notMirrored.includes(field));
  assert.deepEqual(mirrored(top), mirrored(library));
});

test("the version that the library sends to the server is that of its manifest", () => {
  assert.equal(VERSION, JSON.parse(read("../typescript/package.json")).version);
});
