// Runs a worker program with the libraries of a release, or with today's.

import { symlink, writeFile } from "node:fs/promises";
import path from "node:path";
import { NODE } from "../../harness/javascript.mjs";
import { inRepository } from "../../harness/manual.mjs";
import { interpreter } from "../../harness/python.mjs";
import { Program } from "../../libraries/lib/project.mjs";
import { projectWith } from "../libraries.mjs";

export const LANGUAGES = ["python", "typescript", "rust"];

/** These are copied into a scratch project, because a file's location decides which `muster-agents` it imports. */
const JAVASCRIPT_FILES = [
  "libraries/programs/program.mjs",
  "libraries/programs/fleet.mjs",
  "libraries/lib/script.mjs",
  "compat/programs/values.mjs",
  "compat/programs/ai-sdk.mjs",
];
/** The scripted model, and the garbage collector's settings for a quick start. */
const PYTHON_FOLDERS = ["python", "lib/site"].map((folder) => inRepository(`tests/frameworks/${folder}`));

/** The command that runs a Python or JavaScript file below tests/. */
export const commandOf = (file) =>
  file.endsWith(".py") ? [interpreter("library"), inRepository(`tests/${file}`)] : [...NODE, "--no-opt", file];

/** The command of a worker whose handler runs the script in its task's `options`. */
export function scriptWorker(language, libraries, settings) {
  const program = {
    python: commandOf("libraries/programs/program.py"),
    typescript: commandOf("libraries/programs/program.mjs"),
    rust: [libraries.rustWorker],
  }[language];
  return [...program, JSON.stringify({ slots: 10, drainMs: 1_000, ...settings })];
}

/** The command of a worker that negotiates, votes and handles messages. libraries/lib/fleet-cases.mjs describes it. */
export function fleetWorker(language, libraries, handlers) {
  const program = {
    python: commandOf("libraries/programs/fleet.py"),
    typescript: commandOf("libraries/programs/fleet.mjs"),
    rust: [libraries.rustWorker, "fleet"],
  }[language];
  return [...program, JSON.stringify({ handlers })];
}

/**
 * Runs `use` beside a worker, and returns the notes that its handlers have printed, as `{ task, note }`.
 * `markers` are the names of empty files to create in the worker's folder.
 */
export async function notesOfWorker({ server, command, libraries, key, env, markers = [] }, use) {
  const project = await projectWith(libraries.typescript, JAVASCRIPT_FILES);
  await symlink(inRepository("tests/frameworks"), project.file("frameworks"));
  for (const marker of markers) await writeFile(project.file(marker), "");
  const PYTHONPATH = [libraries.python, ...PYTHON_FOLDERS].join(path.delimiter);
  const worker = new Program(command, project.folder, { MUSTER_URL: server.url, MUSTER_KEY: key, PYTHONPATH, ...env });
  try {
    await worker.says(/Serving/);
    await use();
  } catch (error) {
    throw new Error(`${command.join(" ")}: ${error.message}\n${worker.err}`, { cause: error });
  } finally {
    await worker.kill("SIGTERM");
    await project.remove();
  }
  return worker.lines;
}

export const notesOf = (notes, { id }) => notes.filter(({ task }) => task === id).map(({ note }) => note);
