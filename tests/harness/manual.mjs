// Reads the examples of the manual, so that tests run them as they are printed.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { readdir, readFile, symlink } from "node:fs/promises";
import path from "node:path";
import { scratch } from "./cli.mjs";
import { binary, freePort, Server, until } from "./server.mjs";

/** For commands that install packages. */
export const INSTALL_MS = 300_000;

/** The absolute path of a file of the repository. */
export const inRepository = (file) => path.resolve(import.meta.dirname, "../..", file);

/** The paths of all pages in docs/, relative to the repository. */
export async function manualPages() {
  const names = await readdir(inRepository("docs"), { recursive: true });
  return names.filter((name) => name.endsWith(".md")).map((name) => `docs/${name}`);
}

/** Whether a block is a titled file or a console session, which tests/manual/guides.test.mjs runs. */
export const isGuideBlock = ({ language, file }) => language === "console" || file !== undefined;

/**
 * The fenced blocks of a Markdown text, as [{ heading, language, file, code }]. `heading` is the last second-level
 * heading, or "". `file` is the block's `title="…"`, if it has one.
 */
export function parseBlocks(text) {
  const blocks = [];
  let heading = "";
  const headingOrBlock =
    /^## (?<title>[^\n]*)|^[ >]*(?<fence>`{3,}|~{3,})(?<language>\w*)(?: title="(?<file>[^"\n]+)")?[^\n]*\n(?<code>.*?)^[ >]*\k<fence>/gms;
  for (const { groups } of text.matchAll(headingOrBlock)) {
    if (groups.fence) blocks.push({ heading, language: groups.language, file: groups.file, code: groups.code });
    else heading = groups.title;
  }
  return blocks;
}

/** The code of the first block of a page that has the title `file`. */
export async function guideFile(page, file) {
  const block = parseBlocks(await readFile(inRepository(page), "utf8")).find((block) => block.file === file);
  assert.ok(block, `${page} has no block with the title "${file}"`);
  return block.code;
}

/**
 * The code blocks of a page, or those under one of its headings. `page` is relative to the repository.
 * The blocks that tests/manual/guides.test.mjs runs are left out.
 */
export async function codeBlocks(page, heading) {
  const needsClaim = (block) => !(page.startsWith("docs/") && isGuideBlock(block));
  const all = parseBlocks(await readFile(inRepository(page), "utf8")).filter(needsClaim);
  if (heading === undefined) return all;
  const blocks = all.filter((block) => block.heading === heading);
  assert.ok(blocks.length > 0, `${page} has no code under "${heading}"`);
  return blocks;
}

/** A reader's shell in an empty folder, with `muster` on its PATH. A free port stands in for 4000. */
export class Terminal {
  output = "";

  static async open(env = {}) {
    const terminal = Object.assign(new Terminal(), { home: await scratch(), port: await freePort() });
    const { home, port } = terminal;
    /** For requests to the node that the reader starts. */
    terminal.node = Object.assign(new Server(), { url: `http://127.0.0.1:${port}`, ws: `ws://127.0.0.1:${port}` });
    await symlink(path.resolve(binary()), home.file("muster"));
    // pip and npm need their settings, but a developer's own node and store must stay out.
    const inherited = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("MUSTER_")));
    const own = {
      PATH: `${home.folder}:${process.env.PATH}`,
      MUSTER_URL: terminal.node.url,
      npm_config_prefer_offline: "true",
      npm_config_audit: "false",
    };
    terminal.shell = spawn("bash", ["-e"], { cwd: home.folder, env: { ...inherited, ...own, ...env }, detached: true });
    terminal.closed = once(terminal.shell, "close");
    for (const stream of [terminal.shell.stdout, terminal.shell.stderr])
      stream.setEncoding("utf8").on("data", (data) => (terminal.output += data));
    return terminal;
  }

  /** The code of the blocks under a heading, with this terminal's port or another. */
  async examples(page, heading, port = this.port) {
    return (await codeBlocks(page, heading)).map(({ code }) => code.replaceAll(":4000", `:${port}`));
  }

  /** Runs commands and returns what was printed meanwhile. Variables and background jobs stay; a failing command throws. */
  async paste(commands, ms) {
    const [start, marker] = [this.output.length, randomUUID()];
    this.shell.stdin.write(`{\n${commands}\n} < /dev/null\necho ${marker}\n`);
    await this.prints(marker, start, ms);
    return this.output.slice(start, this.output.indexOf(marker));
  }

  /** Waits for a text in the output from `start` on. */
  async prints(text, start = this.output.length, ms = undefined) {
    const isThere = () => this.output.includes(text, start);
    await until(text, () => isThere() || this.shell.exitCode !== null, ms).catch(() => {});
    assert.ok(
      isThere(),
      `the shell ${this.shell.exitCode === null ? "timed out" : "failed"} after printing:\n${this.output.slice(start)}`,
    );
  }

  async variable(name) {
    return /<<(.*)>>/.exec(await this.paste(`echo "<<$${name}>>"`))[1];
  }

  /** Ends the shell with all its jobs. */
  async close() {
    try {
      process.kill(-this.shell.pid, "SIGKILL");
    } catch (error) {
      if (error.code !== "ESRCH") throw error;
    }
    await this.closed;
    await this.home.remove();
  }
}
