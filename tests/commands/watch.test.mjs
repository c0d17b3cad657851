// `muster watch` restarts a worker when its source changes.

import assert from "node:assert/strict";
import { mkdir, writeFile } from "node:fs/promises";
import path from "node:path";
import { describe, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import { binary } from "../harness/server.mjs";
import { onNode, Project, PYTHON } from "../libraries/lib/project.mjs";

const workerThat = (ending) => `import asyncio
from muster_agents import Worker
worker = Worker(drain_timeout=3600)
async def slow():
    print("working")
    ${ending}
@worker.task("job")
async def job(task):
    await task.step("first", lambda: print("first step"))
    return await task.step("slow", slow)
worker.run()
`;

/** Stops the command with SIGTERM afterwards, because SIGKILL would leave its worker running. */
async function watching(project, args, check) {
  const watch = project.start([path.resolve(binary()), "watch", ...args]);
  try {
    await check(watch);
  } finally {
    await watch.kill("SIGTERM");
  }
  return watch.succeeds();
}

describe("muster watch", () => {
  const open = onNode();

  test("hands a running task to the new code, also after a syntax error", { timeout: 120_000 }, async (t) => {
    const project = await open(t);
    const save = (ending) => writeFile(project.home.file("worker.py"), workerThat(ending));
    await save("await asyncio.sleep(3600)");
    const task = await project.client.submit("job", "Hi", { tries_max: 1 });
    const { out, err } = await watching(project, ["--", PYTHON, "worker.py"], async (watch) => {
      await watch.says(/working/);
      await save("return (");
      await watch.says(/Waiting for a file to change/);
      await save('return "new code"');
      assert.equal(await task.result(), "new code");
    });
    assert.equal(out.match(/first step/g).length, 1);
    assert.doesNotMatch(err, /killing/);
  });

  test("ignores generated files, and stops what a shell has left running", { timeout: 120_000 }, async (t) => {
    const project = await Project.empty(t);
    const args = ["--ext", ".jinja", "--ignore", "jobs/", "sh", "-c", "sleep 600 & echo started; wait"];
    // The command's output closes only when no `sleep` holds it any more.
    const { err } = await watching(project, args, async (watch) => {
      await watch.says(/started/);
      for (const name of [".git/a.py", "node_modules/a.js", "jobs/a.py", "out.log", "src/prompt.jinja"]) {
        await mkdir(path.dirname(project.home.file(name)), { recursive: true });
        await writeFile(project.home.file(name), "");
      }
      await watch.says(/started\nstarted/);
    });
    assert.deepEqual(err.match(/[^/]+ changed/g), ["prompt.jinja changed"]);
  });

  test("names a command or path that does not exist", async (t) => {
    const { home } = await Project.empty(t);
    for (const args of [["./missing"], ["--path", "./missing", "true"]]) {
      const { code, stderr } = await muster(["watch", ...args], { cwd: home.folder });
      assert.equal(code, 1);
      assert.match(stderr, /cannot (start|watch) \.\/missing/);
    }
  });
});
