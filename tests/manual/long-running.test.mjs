// The coding agent of the guide to long-running agents, as it is printed, with a scripted model.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import { readdir, readFile, rename, writeFile } from "node:fs/promises";
import path from "node:path";
import { describe, test } from "node:test";
import { FRAMEWORK_ENV } from "../frameworks/lib/python-env.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { binary, until } from "../harness/server.mjs";
import { answer, failureOf, onNode, PYTHON } from "../libraries/lib/project.mjs";

/** The model idles until it is told a file's name. Sentry prints its events, and imports no frameworks. */
const STAND_INS = `import functools, json, sentry_sdk
from pydantic_ai import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

async def reply(messages, info):
    parts = [part for message in messages for part in message.parts]
    prompt = [part.content for part in parts if part.part_kind == "user-prompt"][-1]
    results = "".join(part.content for part in parts if part.part_kind == "tool-return")
    if "Pushed." in results:
        return ModelResponse([TextPart("Done.")])
    if "create mode" in results:
        return ModelResponse([ToolCallPart("push", {"branch": prompt.split()[-1][:-1]})])
    command = {
        "Add": "sleep 0.5",
        "Call": f"touch {prompt.split()[-1][:-1]} && git add . && git commit -m Add",
        "Hang": "trap '' TERM; sleep 120 & echo $! > ../../pid; wait",
    }[prompt.split()[0]]
    return ModelResponse([ToolCallPart("shell", {"command": command})])

class Printing(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            print("Sentry", json.dumps(event.get("tags")))

sentry_sdk.init = functools.partial(sentry_sdk.init, transport=Printing, auto_enabling_integrations=False)
`;
const GIT_ENV = { GIT_AUTHOR_NAME: "test", GIT_COMMITTER_NAME: "test", EMAIL: "test@example.com" };

/** A container may have no init process that reaps an orphan. */
const isRunning = (pid) => /^\s*[^Z\s]/.test(spawnSync("ps", ["-o", "stat=", "-p", pid], { encoding: "utf8" }).stdout);

describe("the guide to long-running agents", () => {
  const open = onNode();

  test("its coding agent", { timeout: 300_000 }, async (t) => {
    const [agent, command, client, sentry] = (await codeBlocks("docs/long-running.md")).map(({ code }) => code);
    const project = await open(t);
    const file = (name) => project.home.file(name);
    const PATH = [path.dirname(PYTHON), process.env.PATH].join(path.delimiter);
    // Sentry needs an address, although the stand-in sends nothing to it.
    const SENTRY_DSN = `${project.server.url.replace("//", "//key@")}/1`;
    const env = { ...FRAMEWORK_ENV, ...GIT_ENV, PATH, SENTRY_DSN, REPOSITORY: file(".origin") };
    const git = (...args) => execFileSync("git", ["-C", env.REPOSITORY, ...args], { env, encoding: "utf8" });
    execFileSync("git", ["init", "-q", "-b", "main", env.REPOSITORY]);
    git("commit", "--allow-empty", "-m", "Begin");

    const source =
      STAND_INS + agent.replace('os.environ["MODEL"]', "FunctionModel(reply)").replace("worker.run()", `${sentry}\n$&`);
    await writeFile(file("worker.py"), source);
    const watcher = project.start([path.resolve(binary()), ...command.trim().split(" ").slice(1)], env);
    // SIGKILL would leave the worker running.
    watcher.kill = watcher.kill.bind(watcher, "SIGTERM");
    await watcher.says(/Serving/);

    const cleanedUp = () =>
      until("no workspace is left", async () => (await readdir(file(".workspaces"))).length === 0);
    const workspaceOf = (task) => file(`.workspaces/${task.id}`);
    async function parked(name) {
      const task = await project.client.submit("code", `Call the file ${name}.`);
      await project.parked(task);
      assert.ok(existsSync(path.join(workspaceOf(task), name)));
      return task;
    }

    await t.test("is steered, pushes after an approval, and removes its workspace", async () => {
      assert.equal((await project.start([PYTHON, "-c", client]).succeeds()).out, "Done.\n");
      assert.equal(git("ls-tree", "--name-only", "NEWS"), "NEWS\n");
      await cleanedUp();
    });

    await t.test("ends a command's children when it is cancelled, even if they ignore SIGTERM", async () => {
      const task = await project.client.submit("code", "Hang forever.");
      const pid = (await until("the command runs", () => readFile(file("pid"), "utf8").catch(() => ""))).trim();
      assert.ok(isRunning(pid));
      await task.cancel();
      await until("the command has ended", () => !isRunning(pid));
      await cleanedUp();
    });

    await t.test("removes the workspace of a parked task that is cancelled", async () => {
      await (await parked("DRAFT")).cancel();
      await cleanedUp();
    });

    await t.test("reports a failed step to Sentry, but no parking or cancellation", async () => {
      const task = await parked("no..branch");
      assert.doesNotMatch(watcher.out, /Sentry/);
      await answer(task, true);
      await watcher.says(new RegExp(`Sentry {"task": "${task.id}", "step": "tool [^"]+"}`));
      await task.cancel().catch((error) => assert.equal(error.code, "task_not_active"));
      await cleanedUp();
    });

    await t.test("continues after an edit of its code, unless its workspace is missing", async () => {
      const [kept, lost] = await Promise.all([parked("KEPT"), parked("LOST")]);
      await rename(workspaceOf(lost), file(".elsewhere"));
      await writeFile(file("worker.py"), `print("Edited")\n${source.replace("Done.", "Done again.")}`);
      await watcher.says(/Edited/);
      await Promise.all([answer(kept, true), answer(lost, true)]);
      assert.equal(await kept.result(), "Done again.");
      assert.match((await failureOf(lost)).message, /on another machine/);
      await cleanedUp();
    });
  });
});
