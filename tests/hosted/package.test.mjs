// The npm package as users get it: packed, installed into an empty folder, and run as docs/hosted-agents.md says.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { cp, mkdir, readFile, symlink, writeFile } from "node:fs/promises";
import path from "node:path";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { launchBrowser } from "../harness/browser.mjs";
import { scratch } from "../harness/cli.mjs";
import { becomes, exchange, World } from "../harness/hosted-world.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { binary, freePort, until } from "../harness/server.mjs";

const run = promisify(execFile);
const local = (relative) => fileURLToPath(new URL(relative, import.meta.url));
const NPM = { ...process.env, npm_config_prefer_offline: "true", npm_config_audit: "false" };

describe("the package muster-agents", { concurrency: true }, () => {
  let tarball, temporary;
  const world = World.ofSuite(async () => {
    temporary = await scratch();
    world.atEnd(temporary.remove);
    tarball = (await run(local("../../scripts/package"), ["npm"])).stdout.trim();
  });

  test("the guide's blocks lead from an empty folder to two browsers that share state", async (t) => {
    const [build, ...blocks] = await codeBlocks("docs/hosted-agents.md", "Build a shared counter");
    assert.match(
      build.code,
      /cargo build.*PACKAGE=\$\(scripts\/package npm\)/s,
      "the first block is what this test has done",
    );
    const [port, pagePort] = [await freePort(), await freePort()];
    // A block that is not for the shell names its file in its first line.
    const pasted = blocks.map(({ language, code }) =>
      language === "sh" ? code : `cat > ${code.match(/\w[\w/]*\.\w+/)[0]} <<'END'\n${code}END\n`,
    );
    const script = `set -e\n${pasted.join("")}wait`.replaceAll("4000", port).replaceAll("8000", pagePort);
    const cwd = temporary.file("checkout");
    await mkdir(cwd);
    await symlink(path.resolve(binary()), path.join(cwd, "muster"));
    const shell = spawn("bash", ["-c", script], {
      cwd,
      detached: true,
      env: { ...NPM, PATH: `${cwd}:${process.env.PATH}`, PACKAGE: tarball },
    });
    const closed = once(shell, "close");
    t.after(async () => {
      process.kill(-shell.pid, "SIGKILL");
      await closed;
    });
    let printed = "";
    for (const stream of [shell.stdout, shell.stderr]) stream.on("data", (data) => (printed += data));
    const url = `http://127.0.0.1:${pagePort}`;
    const isUp = () => {
      assert.equal(shell.exitCode, null, printed);
      return printed.includes("hosting counter") && printed.includes(url);
    };
    await until("agent and page are served", isUp, 300_000);

    const browser = await launchBrowser();
    t.after(() => browser.close());
    const pages = [await browser.newPage(), await browser.newPage()];
    const bothShow = (count) =>
      becomes(() => Promise.all(pages.map((page) => page.textContent("output"))), [count, count]);
    for (const page of pages) await page.goto(url);
    await bothShow("0");
    for (const page of pages) await page.click("#add");
    await bothShow("2");
    await pages[0].reload();
    await bothShow("2");
    await pages[1].click("#reset");
    await bothShow("0");
  });

  test("the guide's agent of the marketplace does a task", async () => {
    const [{ code }] = await codeBlocks("docs/hosted-agents.md", "Handle tasks and messages");
    await writeFile(temporary.file("shouter.mjs"), code);
    await world.host(temporary.file("shouter.mjs"), { closed: true });
    const { server, owner, agent } = world;
    const { id } = await server.task(await server.agent({ owner }), agent, { text: "good morning" });
    await becomes(async () => (await server.ok("GET", `/api/v1/tasks/${id}`, { key: agent.key })).output, { words: 2 });
  });

  test("under the alias `agents`, a TypeScript project type-checks and runs unchanged, with either kind of decorator", async () => {
    const cwd = temporary.file("project");
    await cp(local("programs/project"), cwd, { recursive: true });
    await writeFile(path.join(cwd, "package.json"), JSON.stringify({ dependencies: { agents: `file:${tarball}` } }));
    await run("npm", ["install"], { cwd, env: NPM });
    const { compilerOptions } = JSON.parse(await readFile(path.join(cwd, "tsconfig.json")));
    for (const experimentalDecorators of [false, true]) {
      await writeFile(
        path.join(cwd, "tsconfig.json"),
        JSON.stringify({ compilerOptions: { ...compilerOptions, experimentalDecorators } }),
      );
      await run(local("../node_modules/.bin/tsc"), ["--skipDefaultLibCheck"], { cwd }).catch(({ stdout }) =>
        assert.fail(stdout),
      );
      const hosting = await world.host(undefined, {
        command: ["node_modules/.bin/muster-agents", "server.ts", "--public"],
        cwd,
        env: { GREETING: "Hello" },
      });
      const name = `legacy-${experimentalDecorators}`;
      const { stub } = await world.ready("Tally", name);
      assert.deepEqual(
        [await stub.greet(), await stub.add(), await stub.addAt(name), await stub.report()],
        [`Hello, ${name}`, 1, 11, { total: 11 }],
      );
      assert.deepEqual(await hosting.stop(), { code: 0, signal: null });
      // The project's default export uses `routeAgentRequest`, so it receives the requests.
      assert.doesNotMatch(hosting.logs, /fetch\(\) is not run/);
    }
  });

  test("the command says what is wrong, and ends", async () => {
    await assert.rejects(world.host("missing.mjs"), /there is no file/);
    await assert.rejects(world.host("published-clients.mjs"), /exports no class/);
    await assert.rejects(world.host("agents.mjs", { args: ["--as", "a=Nobody"] }), /expected NAME=CLASS/);
    await assert.rejects(world.host("agents.mjs", { env: { MUSTER_URL: "" } }), /Set MUSTER_URL/);
    await assert.rejects(
      world.host("agents.mjs", { env: { MUSTER_KEY: "wrong" } }),
      /rejected this host: 403 the credential is unknown/,
    );
  });

  test("the command points at slips in the code, and ends with the npx that started it", async () => {
    const hosted = async (members, options) => {
      await writeFile(
        temporary.file("slip.mjs"),
        `import { Agent, callable } from "muster-agents";\nexport class Slip extends Agent { ${members} }`,
      );
      return world.host(temporary.file("slip.mjs"), options);
    };
    await assert.rejects(hosted("a() { 1 + ; }"), /slip\.mjs:2:\d+/);
    await assert.rejects(hosted("@callable a() {}"), /with parentheses/);
    await assert.rejects(hosted("static options = { access: 'credentials' };"), /Slip\.options\.access must be/);
    const command = ["npx", "--call", `node ../../sdk/typescript/dist/cli.js ${temporary.file("slip.mjs")}; true`];
    const hosting = await hosted("static options = { access: 'credential' };", {
      command,
      cwd: local("."),
      env: { MUSTER_KEY: ` “${world.agent.key}”\r\n` },
    });
    await hosting.stop();
  });

  test("host() in a program survives its agents' faults but not the program's, and lets the program end after close()", async () => {
    const start = () => world.host(undefined, { command: [process.execPath, local("programs/embedded.mjs")] });
    const first = await start();
    const speaker = await world.ready("stray", "one");
    for (const word of ["once", "twice"]) assert.equal(await exchange(speaker, word), word);
    assert.deepEqual(await first.stop(), { code: 0, signal: null });
    assert.match(first.logs, /stray\/one: Error: the agent's fault/);
    const second = await start();
    second.signal("SIGUSR2");
    assert.deepEqual(await second.exited, { code: 1, signal: null });
  });
});
