// One process for each language, which runs the workers of all markets in a batch. Starting a process for each worker would
// cost more than a whole market.
//
// The programs are `traders.py`, `traders.mjs` and `rust/traders.rs` in tests/libraries/programs. Each line of their input
// is the settings of a new worker, or `{ stop }` with a worker's number. A handler performs the operations in its task's
// `input.body`, and these lines are printed with the worker's number and the id of an operation:
//
//   started, finished          The handler of the operation's task has begun, or has reached its end.
//   begun, returned, raised    The operation itself. A handler catches the error of an operation with `isCaught`, and goes on.
//   priced, unlisted           An order is about to be placed at `price`, or its seller was not among the search results.
//   received                   The message of a `send` has been handled.
//
// The line `ended` says that a worker has stopped, and has a `message` if the worker has failed.

import { createInterface } from "node:readline";
import { NODE } from "../../harness/javascript.mjs";
import { inRepository } from "../../harness/manual.mjs";
import { todaysLibraries } from "../../compat/libraries.mjs";
import { Program, PYTHON } from "../../libraries/lib/project.mjs";
import { removeClockFiles } from "../lib/world.mjs";

const JAVASCRIPT_FILE = "libraries/programs/traders.mjs";

function commandOf(language, checkout) {
  if (language === "rust") return [todaysLibraries().rustWorker, "traders"];
  if (language === "python") return [PYTHON, inRepository("tests/libraries/programs/traders.py")];
  return [...NODE, checkout?.copy.file(JAVASCRIPT_FILE) ?? inRepository(`tests/${JAVASCRIPT_FILE}`)];
}

export class Hosts {
  #programs = new Map();
  #listeners = new Map();
  #count = 0;

  /** @param {import("../lib/world.mjs").World} world */
  constructor(world) {
    this.world = world;
  }

  #programOf(language) {
    if (this.#programs.has(language)) return this.#programs.get(language);
    const { checkout, environment, folder } = this.world;
    const libraries = checkout && { PYTHONPATH: checkout.libraries.python };
    const program = new Program(commandOf(language, checkout), folder, { ...environment, ...libraries });
    this.#programs.set(language, program);

    // Writing fails once the process has ended, which `throwIfCrashed` reports.
    program.process.stdin.on("error", () => undefined);
    createInterface({ input: program.process.stdout }).on("line", (line) => {
      // A kill can cut the last line short.
      if (!line.endsWith("}")) return;
      const { worker, ...entry } = JSON.parse(line);
      this.#listeners.get(worker)(entry);
    });
    return program;
  }

  /** Starts a worker, whose lines go to `listener`. Its `ending` is its last line. */
  start(language, settings, listener) {
    this.#count += 1;
    const number = this.#count;
    const { stdin } = this.#programOf(language).process;
    const worker = { ending: undefined, stop: () => stdin.write(`${JSON.stringify({ stop: number })}\n`) };
    this.#listeners.set(number, (entry) => {
      if (entry.type === "ended") worker.ending = entry;
      else listener(entry);
    });
    stdin.write(`${JSON.stringify({ ...settings, worker: number, url: this.world.workerUrl })}\n`);
    return worker;
  }

  throwIfCrashed() {
    for (const [language, { code, err }] of this.#programs) {
      if (code !== undefined) throw new Error(`the ${language} workers have crashed: ${err.slice(-2_000)}`);
    }
  }

  async close() {
    for (const program of this.#programs.values()) {
      await program.kill();
      removeClockFiles(program.process.pid);
    }
  }
}
