// Runs `muster dev` in a temporary folder, and reads the keys that it creates there.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import path from "node:path";
import { parse } from "dotenv";
import { MusterError } from "../client/errors.js";

function findBinary(): string {
  if (process.env.MUSTER_BIN) return path.resolve(process.env.MUSTER_BIN);
  try {
    // Resolve the binary through its package. `node_modules/.bin` is on the PATH only if the test was started by an npm
    // command.
    return createRequire(path.resolve("package.json")).resolve("muster-server/bin/muster");
  } catch {
    return "muster";
  }
}

export class TemporaryNode {
  readonly folder = mkdtempSync(path.join(tmpdir(), "muster-test-"));
  readonly #process: ChildProcess;
  readonly #ended: Promise<unknown>;
  readonly #kill = (): boolean => this.#process.kill("SIGKILL");
  log = "";
  /** Set once the process has ended or has failed to start. */
  failure: MusterError | undefined;

  constructor(settings: string[]) {
    // The `MUSTER_` variables are removed, so that a test cannot use the developer's own store and keys.
    const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("MUSTER_")));
    const flags = settings.map((setting) => `--set=${setting}`);

    // Listen on a free port, unless the test sets `http.listen`. The `--listen` flag would override that setting.
    if (!settings.some((setting) => setting.startsWith("http.listen="))) flags.push("--listen", "127.0.0.1:0");

    this.#process = spawn(findBinary(), ["dev", ...flags], { cwd: this.folder, env });
    for (const stream of [this.#process.stdout, this.#process.stderr]) {
      stream?.setEncoding("utf8").on("data", (text: string) => (this.log += text));
    }

    this.#ended = once(this.#process, "close")
      .then(
        () => `The test node exited unexpectedly: ${this.log}`,
        () =>
          "The muster binary was not found. Install the package muster-server, or set MUSTER_BIN to the path of " +
          "the binary.",
      )
      .then((message) => (this.failure = new MusterError(message, "no_server")));

    process.on("exit", this.#kill);
  }

  get hasStarted(): boolean {
    return this.log.includes("Console:");
  }

  readKeys(): { url: string; worker: string; client: string; operator: string; signing: string | undefined } {
    const read = (name: string): string => readFileSync(path.join(this.folder, name), "utf8");
    const {
      MUSTER_URL = "",
      MUSTER_KEY = "",
      MUSTER_CLIENT_KEY = "",
      MUSTER_SIGNING_KEY: signing,
    } = parse(read(".env"));

    return {
      url: MUSTER_URL,
      worker: MUSTER_KEY,
      client: MUSTER_CLIENT_KEY,
      operator: read(".muster/operator-token"),
      signing,
    };
  }

  async remove(): Promise<void> {
    process.off("exit", this.#kill);
    this.#kill();
    await this.#ended;
    rmSync(this.folder, { recursive: true, force: true });
  }
}
