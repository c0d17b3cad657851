// Follows a guide as a reader would: saves its files, types its commands, and compares what they print.

import assert from "node:assert/strict";
import { copyFile, mkdir, readFile, symlink, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { NODE } from "./javascript.mjs";
import { inRepository, Terminal } from "./manual.mjs";
import { interpreter } from "./python.mjs";
import { PATIENCE_MS, until } from "./server.mjs";

/** Importing an agent framework is slow on a busy machine. */
const COMMAND_MS = 3 * PATIENCE_MS;

/** Splits a console block into [{ command, output }]. A command continues after a final `\` or `|`, and inside quotes. */
export function parseSession(code) {
  const text = code.replace(new RegExp(`^${/^ */.exec(code)[0]}`, "gm"), "");
  assert.ok(text.startsWith("$ "), `a console block must start with "$ ":\n${code}`);
  const entries = text.split(/^\$ /m).slice(1);
  return entries.map((entry) => {
    const [command] = /^(?: #[^\n]*|\\.|\|\n|'[^']*'|"(?:\\.|[^"\\])*"|[^\n])*/s.exec(entry);
    return { command, output: entry.slice(command.length).trim() };
  });
}

/** Whether `printed` is the output that a guide shows. `…` matches any text, and the width of spaces does not matter. */
export function isShownAs(printed, shown) {
  const normalize = (text) => text.trim().replace(/\s+/g, (space) => (space.includes("\n") ? "\n" : " "));
  const literals = shown.split("…").map((text) => normalize(text).replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"));
  return new RegExp(`^${literals.join(".*")}$`, "s").test(normalize(printed));
}

/** A guide with this command starts its own node. */
export const START_NODE = "muster dev &";

/** A shell in a new folder, in which the libraries are installed. */
export class GuideReader {
  #files = new Map();
  #logs = [];

  /** With `hasNode`, `muster dev` is running and its keys are exported. Otherwise the shell has none of Muster's variables. */
  static async open(t, { hasNode = true } = {}) {
    const terminal = await Terminal.open({
      PYTHONPATH: inRepository("sdk/python/src"),
      PYTHONUNBUFFERED: "1",
      // Loading public certificates and the frameworks' pytest plugins would take longer than most programs do.
      SSL_CERT_DIR: os.devNull,
      PYTEST_DISABLE_PLUGIN_AUTOLOAD: "1",
      // With this variable, a guide's `node --test` would report to our own test runner.
      NODE_TEST_CONTEXT: undefined,
      ...(hasNode ? {} : { MUSTER_URL: undefined }),
    });
    const reader = Object.assign(new GuideReader(), { terminal, folder: terminal.home.file("project") });
    t.after(async () => {
      if (t.passed === false) for (const log of reader.#logs) t.diagnostic((await readFile(log, "utf8")).slice(-2_000));
      await terminal.close();
    });
    await reader.#install();
    if (hasNode) {
      await reader.#startNode("…Console:…");
      // After `disown`, the guide's first background job is %1.
      await terminal.paste("disown; set -a; . ./.env; set +a");
    }
    return reader;
  }

  async #install() {
    const { home } = this.terminal;
    await this.save("package.json", '{ "type": "module" }');
    // Node also looks in the parent folder, so programs find the packages of both.
    await symlink(inRepository("tests/node_modules"), home.file("node_modules"));
    await symlink(inRepository("tests/protocol-endpoints/node_modules"), path.join(this.folder, "node_modules"));
    await writeFile(home.file("node"), `#!/bin/sh\nexec "${NODE.join('" "')}" "$@"\n`, { mode: 0o755 });
    await this.terminal.paste(`exec 2>&1; cd project; PATH="${path.dirname(interpreter("library"))}:$PATH"`);
  }

  async #startNode(shown) {
    const template = process.env.TEST_STORE_TEMPLATE;
    await mkdir(path.join(this.folder, ".muster"), { mode: 0o700 });
    if (template) await copyFile(template, path.join(this.folder, ".muster/muster.db"));
    // The short grace period lets the tasks of a killed worker move on at once.
    await this.#start(`muster dev --listen 127.0.0.1:${this.terminal.port} --set queue.grace_ms=200 &`, shown);
  }

  #withPort(text) {
    return text.replace(/(?:localhost|127\.0\.0\.1):4000/g, `127.0.0.1:${this.terminal.port}`);
  }

  /** Creates or replaces a file in the reader's folder. */
  async save(name, code) {
    const file = path.join(this.folder, name);
    await mkdir(path.dirname(file), { recursive: true });
    await writeFile(file, this.#withPort(code));
    this.#files.set(name, code);
  }

  /** Runs the commands of a console block, and asserts that each prints the output below it. */
  async follow(session) {
    for (const { command, output } of parseSession(this.#withPort(session))) {
      if (command === START_NODE) await this.#startNode(output);
      else if (command.endsWith(" &")) await this.#start(command, output);
      else await this.#run(command, output);
    }
  }

  /** Waits until a background job has printed `shown`. If no output is shown, only a worker is waited for. */
  async #start(command, shown) {
    const log = this.terminal.home.file(`job-${this.#logs.length}.log`);
    await this.terminal.paste(`{ ${command} } > "${log}" 2>&1`);
    this.#logs.push(log);
    const isWorker = command.split(" ").some((word) => /\bWorker\(/.test(this.#files.get(word) ?? ""));
    const expected = `${shown || (isWorker ? "…Serving" : "")}…`;
    await until(
      `$ ${command}\n${expected}`,
      async () => {
        const isRunning = (await this.terminal.paste("kill -0 $! || true")) === "";
        const printed = await readFile(log, "utf8");
        if (isShownAs(printed, expected)) return true;
        assert.ok(isRunning, `$ ${command}\nended after printing:\n${printed}`);
        return false;
      },
      COMMAND_MS,
    );
  }

  async #run(command, shown) {
    const log = this.terminal.home.file("command.log");
    // A killed worker must be gone before the next command, or it could still claim that command's task.
    const job = /^kill (?:-9 )?(%\d+|\$!)$/.exec(command)?.[1];
    const wait = job ? `wait ${job} || true` : "";
    await this.terminal.paste(`exit_code=0; {\n${command}\n} > "${log}" 2>&1 || exit_code=$?\n${wait}`, COMMAND_MS);
    const [printed, code] = [await readFile(log, "utf8"), await this.terminal.variable("exit_code")];
    const report = `$ ${command}\nexited with ${code} and printed:\n${printed}\nThe page shows:\n${shown}`;
    // The shell itself may report the end of a killed job.
    assert.ok(job || isShownAs(printed, shown), report);
    assert.ok(code === "0" || /error|fail/i.test(shown), report);
  }
}
