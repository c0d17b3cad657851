// Follows the REST walkthrough as a new user does, then the examples that build on it. Only the port is changed.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, readFile, symlink, writeFile } from "node:fs/promises";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { promisify } from "node:util";
import { transform } from "esbuild";
import { scratch } from "../harness/cli.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { python } from "../harness/python.mjs";
import { binary, freePort, PATIENCE_MS } from "../harness/server.mjs";

describe("the REST walkthrough", () => {
  let home, port, shell, closed, env;

  async function examples(page, heading, wanted) {
    const blocks = await codeBlocks(page, heading);
    return blocks.filter(({ language }) => language === wanted).map(({ code }) => code.replaceAll(":4000", `:${port}`));
  }
  const walkthrough = (language) => examples("docs/protocol/rest.md", "Walkthrough", language);
  const run = async (program, args) =>
    (await promisify(execFile)(program, args, { cwd: home.folder, env, timeout: PATIENCE_MS })).stdout;
  const paste = (lines) => run("bash", ["-ec", lines]);

  before(async () => {
    [home, port] = [await scratch(), await freePort()];
    // On a busy machine the commands start before the node listens.
    const slow = `#!/bin/sh\n[ "$1" = serve ] && sleep 1\nexec "${path.resolve(binary())}" "$@"\n`;
    await writeFile(home.file("muster"), slow, { mode: 0o755 });
    const [setup] = await walkthrough("sh");
    shell = spawn(
      "bash",
      ["-ec", `${setup}export -f value\nexport USER_TOKEN\nnode -p 'JSON.stringify(process.env)' > env.json`],
      {
        cwd: home.folder,
        env: { PATH: `${home.folder}:${process.env.PATH}`, MUSTER_URL: `http://127.0.0.1:${port}` },
        detached: true,
        stdio: ["ignore", "pipe", "inherit"],
      },
    );
    // The node outlives the shell and holds its output open.
    closed = once(shell.stdout.resume(), "close");
    await once(shell, "exit");
    env = JSON.parse(await readFile(home.file("env.json")));
    assert.ok(env.TASK, await readFile(home.file("muster.log"), "utf8"));
  });

  after(async () => {
    process.kill(-shell.pid, "SIGKILL");
    await closed;
    await home.remove();
  });

  test("Python streams the task; curl and TypeScript read it, live and after its end", async () => {
    await writeFile(home.file("work.py"), (await walkthrough("python"))[0]);
    await writeFile(home.file("read.mjs"), (await transform((await walkthrough("ts"))[0], { loader: "ts" })).code);
    await mkdir(home.file("node_modules"));
    for (const [name, installed] of Object.entries({ phoenix: "phoenix-1.8.17", ws: "ws" })) {
      await symlink(path.join(import.meta.dirname, "../node_modules", installed), home.file(`node_modules/${name}`));
    }

    async function assertRead() {
      const [, curl] = await walkthrough("sh");
      const [events, printed] = await Promise.all([paste(curl), run(process.execPath, ["read.mjs"])]);
      assert.match(events, /event: ?stream\.chunk\n.*"HELLO ".*"FROM ".*"MUSTER ".*event: ?stream\.done\n/s);
      assert.equal(printed, "HELLO \nFROM \nMUSTER \n");
    }
    async function work() {
      const { code, err } = await python(home.file("work.py"), [], { env });
      assert.equal(code, 0, err);
    }
    await Promise.all([assertRead(), work()]);
    await assertRead();
  });

  for (const [page, heading, expected] of [
    ["docs/protocol/streams.md", "Many chunks in one request", /"data":\{"accepted":3,"seq":3\}/],
    ["docs/conversations.md", "Without a library", /"type":"text","text":"To Lisbon\.".*And when\?/],
    ["docs/protocol/waiting.md", "Try it", /"state":\{"order":7\}.*"type":"answer".*"status":"completed"/],
    ["docs/end-users.md", "Without a library", /"external_client":"user-17","title":"Where is my order\?"/],
    ["docs/messages.md", "Sending and receiving", /"deduplicated_by":"note-7"/],
    ["docs/money.md", "Ledger", /"available":"100\b/],
  ]) {
    test(`${page}: the commands under "${heading}" work`, async () => {
      assert.match(await paste((await examples(page, heading, "sh")).join("")), expected);
    });
  }
});
