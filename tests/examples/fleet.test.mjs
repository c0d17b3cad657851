// Runs examples/fleet with its one command. `scripts/chaos fleet` runs its agents while processes are killed.

import assert from "node:assert/strict";
import { readdir, readFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { codeBlocks, inRepository } from "../harness/manual.mjs";
import { binary } from "../harness/server.mjs";
import { Project, PYTHON } from "../libraries/lib/project.mjs";
import { inExample } from "./lib/fleet.mjs";

test("the guide's command prints the README's article and balances, and leaves nothing behind", async (t) => {
  const [command] = await codeBlocks("docs/fleet.md", "A larger example");
  const [sameCommand, output] = await codeBlocks("examples/fleet/README.md");
  assert.equal(sameCommand.code, command.code);
  const project = await Project.empty(t);
  const env = {
    PYTHON,
    MUSTER_BIN: path.resolve(binary()),
    TMPDIR: project.home.folder,
    MUSTER_KEY: "of-another-node",
  };
  // If the run hangs, `timeout` ends its whole process group.
  const run = await project.start(["timeout", "240", inRepository(command.code.trim())], env).succeeds();
  assert.equal(run.out.replace(/ +$/gm, ""), output.code);
  assert.match(run.out, /planner has 16\.3, and 0 in.*writer has 3\.2, and 0 in.*archivist has 0\.5, and 0 in/s);
  assert.deepEqual(await readdir(project.home.folder), []);
});

test("the three agents have at most 50 lines, and no sockets, signatures or polling", async () => {
  const files = ["planner.py", "writer.py", "archivist.ts"];
  const source = (await Promise.all(files.map((name) => readFile(inExample(name), "utf8")))).join("");
  assert.ok(source.split("\n").filter(Boolean).length <= 50);
  assert.doesNotMatch(source, /socket|phoenix|http|fetch|sign|crypto|sleep|setTimeout|while/i);
});
