// The runner's summary, which is all that most people read of a run.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { scratch } from "./cli.mjs";

const BURST = `
  import { test } from "node:test";
  for (let count = 0; count < 500; count++) test("passes " + count, () => {});
  test("cannot run", { skip: "needs root" }, () => {});
  test("leaks a timer", () => {
    setInterval(() => {}, 1_000);
    throw new Error("the cause");
  });
`;

test("the summary counts a burst of results, and names the skip and the failure at its end", async (t) => {
  const home = await scratch();
  t.after(() => home.remove());
  await writeFile(home.file("burst.test.mjs"), BURST);
  const command = [path.join(import.meta.dirname, "run.mjs"), home.file("burst.test.mjs")];
  // With this variable, Node takes the runner for a file of tests.
  const env = { ...process.env, NODE_TEST_CONTEXT: undefined };
  const { status, stdout } = spawnSync(process.execPath, command, { env, encoding: "utf8" });
  assert.equal(status, 1);
  assert.match(stdout, /500 passed, 1 failed, 1 skipped/);
  assert.match(stdout, /^skipped .*: cannot run \(needs root\)$/m);
  assert.match(stdout, /^failed +leaks a timer: the cause$/m);
});
