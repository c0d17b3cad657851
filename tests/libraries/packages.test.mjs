// Installs the server and each library from its package, outside the checkout, and runs the manual's programs as written.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readdir, readFile, rm, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { codeBlocks, inRepository } from "../harness/manual.mjs";
import { binary, freePort, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { assertManual } from "./lib/packaged-manual.mjs";
import { answer, Project } from "./lib/project.mjs";

const MANUAL = "docs/libraries.md";
/** The checkout's own, so that the dependencies which it has built alike are not built again. */
const CARGO_TARGET_DIR = path.resolve(binary(), "../..");
const block = async (page, heading, wanted) =>
  (await codeBlocks(page, heading)).find(({ language }) => language === wanted).code;

const LIBRARIES = {
  python: {
    first: ["README.md", "Quick start"],
    install: "pip install -q packages/muster_agents-*.whl; ls venv/lib/*/site-packages/muster_agents/py.typed",
    installFromGit:
      'pip uninstall -qy muster-agents; pip install -q "git+file://$PWD/repository#subdirectory=sdk/python"',
    manual: "venv/lib/*/site-packages/muster_agents/docs",
    file: (name) => `${name}.py`,
    command: (name) => `python ${name}.py`,
    testKit: "pip install -q pytest; pytest -q test_refund.py",
    own: 'def refund(euros):\n    print("paid", euros)\nasync def model(history, notes):\n    yield history[-1]["text"]\n    yield notes\n',
  },
  js: {
    first: [MANUAL, "Run your first worker"],
    // Neither a worker nor a client needs these two.
    install:
      "npm install --prefix . --prefer-offline --no-audit ./packages/*.tgz; rm -r node_modules/{esbuild,@sqlite.org}",
    installFromGit: `npm uninstall --prefix . --prefer-offline --no-audit muster-agents
      npm install --prefer-offline --no-audit "git+file://$PWD/repository"; npx --no muster-agents -- --version`,
    manual: "node_modules/muster-agents/docs",
    file: (name) => `${name}.mjs`,
    command: (name) => `node ${name}.mjs`,
    // Without the server from pip.
    testKit: "PATH=${PATH#*:}; unset NODE_TEST_CONTEXT; npx --no muster -- --version; node --test test_refund.mjs",
    own: 'const refund = (euros) => console.log("paid", euros);\nconst model = (history, notes) => [history.at(-1).text, notes];\n',
  },
  rust: {
    first: [MANUAL, "Run your first worker"],
    // Cargo reuses what the checkout has built only with its profile and versions. Another order would drop the latter.
    // What has fewer features here is built again all the same, and so need not be optimised.
    install: `tar xf packages/*.crate; cargo init -q --name app --vcs none; cp -r repository/{Cargo.lock,rust-toolchain.toml,.cargo} .
      sed -n '/^\\[profile\\.dev[].]/,/^$/p' repository/Cargo.toml | grep -Ev '^(serde_json|sha2|simdutf8|tokio)[.]' >>Cargo.toml
      cargo add -q --path muster-agents-*; cargo add -q tokio@1 --features macros,rt-multi-thread; cargo build -q`,
    // The library is then compiled once more.
    installFromGit: sized(
      null,
      'cargo add -q muster-agents --git "file://$PWD/repository"; cargo build -q --bin worker',
    ),
    file: (name) => `src/bin/${name}.rs`,
    command: (name) => `${CARGO_TARGET_DIR}/debug/${name}`,
    own: `async fn refund(euros: u32) -> Result { Ok(println!("paid {euros}")) }
      fn model(history: muster_agents::client::History, notes: muster_agents::Value) -> [String; 2] {
        [history[0].text.clone(), notes.as_str().unwrap().into()]
      }\n`,
  },
};

/** Cargo keeps a clone of each git URL in its home, and this test has a new URL every time. */
async function removeClonesOf(folder) {
  const git = path.join(process.env.CARGO_HOME ?? path.join(os.homedir(), ".cargo"), "git");
  for (const name of await readdir(path.join(git, "db")).catch(() => [])) {
    const origin = await readFile(path.join(git, "db", name, "FETCH_HEAD"), "utf8").catch(() => "");
    if (!origin.includes(`file://${folder}/`)) continue;
    for (const kind of ["db", "checkouts"]) await rm(path.join(git, kind, name), { recursive: true, force: true });
  }
}

test("the packages install outside the checkout, and the manual's programs run on them", {
  timeout: 1_500_000,
}, async (t) => {
  const project = await Project.empty(t);
  t.after(() => removeClonesOf(project.home.folder));
  const inherited = Object.entries(process.env).filter(([name]) => !name.startsWith("MUSTER_"));
  const env = {
    ...Object.fromEntries(inherited),
    CARGO_TARGET_DIR,
    // Neither would be used again.
    CARGO_INCREMENTAL: "0",
    PIP_COMPILE: "0",
    PYTHONPATH: "",
    PATH: `${project.home.file("venv/bin")}:${process.env.PATH}`,
  };
  const shell = (lines, ...args) =>
    promisify(execFile)("bash", ["-ec", lines, "bash", ...args], { cwd: project.home.folder, env });
  const start = (command, more) => project.start(["bash", "-c", `exec ${command}`], { ...env, ...more });
  await shell(
    `"$1/scripts/package" wheel npx python npm crate --binary "$2" --output packages
    python3 -m venv venv; pip install -q packages/muster_server-*.whl; test -x venv/bin/muster
    mkdir -p src/bin repository
    (cd "$1"; git ls-files -zco --exclude-standard | tar c --null --ignore-failed-read -T -) | tar x -C repository
    cd repository; git init -q; git add -A; git -c user.name=test -c user.email=test@example.com commit -qm test`,
    inRepository(""),
    path.resolve(binary()),
  );
  const [dev, startWorker, run] = (await block("README.md", "Quick start", "sh")).trim().split("\n");
  assert.ok(startWorker.startsWith(LIBRARIES.python.command("worker")));
  await start(dev, { MUSTER_HTTP_LISTEN: `127.0.0.1:${await freePort()}` }).says(/Console:/);
  await project.readEnv();
  await writeFile(
    project.home.file("research.py"),
    'from muster_agents import Worker\nw = Worker()\nw.task("research")(lambda task: " Late.")\nw.run()',
  );

  for (const [language, library] of Object.entries(LIBRARIES)) {
    const { first, install, installFromGit, manual, file, command, own, testKit } = library;
    const worker = await block(...first, language);
    const programs = {
      worker,
      support: own + (await block(MANUAL, "Write a handler", language)),
      caller: await block(MANUAL, "Write a client", language),
    };
    for (const [name, source] of Object.entries(programs)) await writeFile(project.home.file(file(name)), source);

    async function quickStart(installation) {
      assert.ok(worker.trim().split("\n").length <= 10);
      await shell(installation);
      if (manual) await assertManual((await shell(`realpath ${manual}`)).stdout.trim());
      const running = await start(command("worker")).says(/Serving shout/);
      assert.equal((await start(run).succeeds()).out, "HELLO FROM MUSTER ");
      assert.equal(await running.kill("SIGINT"), 0);
    }

    await t.test(`${language}: the quick start`, () => quickStart(install));
    if (testKit)
      await t.test(`${language}: the manual's test`, async () => {
        await writeFile(
          project.home.file(file("test_refund")),
          await block("docs/testing.md", "A first test", language),
        );
        assert.match((await shell(testKit)).stdout, /1 passed|pass 1/);
      });
    await t.test(`${language}: the manual's worker and caller`, async () => {
      const [support, caller, research] = [command("support"), command("caller"), "python research.py"].map((line) =>
        start(line),
      );
      const conversation = project.client.conversation("c1", { user: "u42" });
      const { id } = await until("the turn", async () => (await conversation.turns())[0]);
      await answer(project.client.task(id), true);
      assert.match((await caller.succeeds()).out, /^Where is my order\? Late\.(None|null)\n$/);
      await Promise.all([support.kill(), research.kill(), conversation.delete()]);
      assert.equal(support.out, "paid 40\n");
    });
    if (installFromGit) await t.test(`${language}: the quick start, from a git URL`, () => quickStart(installFromGit));
  }
});
