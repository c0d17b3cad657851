// Runs the tests in examples/workers, which use the test kit.

import assert from "node:assert/strict";
import { cp, mkdir, symlink } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { inRepository } from "../harness/manual.mjs";
import { binary } from "../harness/server.mjs";
import { Project, PYTHON } from "./lib/project.mjs";

/** By the example's name for a package, the name under which the tests have installed it. */
const PACKAGES = { "muster-agents": "muster-agents", phoenix: "phoenix-1.8.17", ws: "ws" };
const COMMANDS = {
  "test_worker.py": [PYTHON, "-m", "pytest", "-q", "-p", "muster_agents._pytest_plugin"],
  "worker.test.mjs": [process.execPath, "--test"],
};

for (const [file, command] of Object.entries(COMMANDS)) {
  test(`examples/workers/${file}`, async (t) => {
    const project = await Project.empty(t);
    const filter = (source) => path.basename(source) !== "node_modules";
    await cp(inRepository("examples/workers"), project.home.folder, { recursive: true, filter });
    await mkdir(project.home.file("node_modules"));
    for (const [name, installed] of Object.entries(PACKAGES))
      await symlink(inRepository(`tests/node_modules/${installed}`), project.home.file(`node_modules/${name}`));
    const env = { MUSTER_BIN: path.resolve(binary()), PYTEST_DISABLE_PLUGIN_AUTOLOAD: "1" };
    const program = project.start([...command, file], env);
    assert.equal(await program.ended, 0, program.out + program.err);
    assert.match(program.out, /1 passed|pass 1/);
  });
}
