// Runs scenarios on the libraries of another checkout, without the features that those lack.

import path from "node:path";
import { librariesOf, projectWith } from "../../compat/libraries.mjs";
import { scriptWorker } from "../../compat/story/workers.mjs";

const INTERPRETER_FILES = [
  "libraries/programs/program.mjs",
  "libraries/programs/traders.mjs",
  "libraries/lib/script.mjs",
];

/** For each feature that a release may lack: whether a field of a scenario uses that feature. */
export const FEATURES = {
  strict: (name) => name === "strict",
  undo: (name) => name === "undo",
  "work-id": (name, value) => name === "reference" && value === "stable",
  repeatable: (name) => name === "repeatable",
  "reverses-nothing": (name) => name === "reversesNothing",
};

/** @param {(keyof FEATURES)[]} features */
export function withoutFeatures(scenario, features) {
  const omitting = (name, value) => (features.some((feature) => FEATURES[feature](name, value)) ? undefined : value);
  return JSON.parse(JSON.stringify(scenario, omitting));
}

/** Gives the part of every Rust worker to one of the other languages. */
export function withoutRust(scenario) {
  const substitute = scenario.seed % 2 === 0 ? "python" : "typescript";
  return JSON.parse(JSON.stringify(scenario, (_, value) => (value === "rust" ? substitute : value)));
}

/** Today's interpreters for Python and TypeScript, with the libraries of a checkout. */
export class Checkout {
  /** The TypeScript library in `folder` must have been built. */
  static async open(folder) {
    const libraries = librariesOf(path.resolve(folder));
    // A file's location decides which `muster-agents` the file imports, so the interpreter runs from a copy.
    const copy = await projectWith(libraries.typescript, INTERPRETER_FILES);
    return Object.assign(new Checkout(), { libraries, copy });
  }

  startWorker(project, { language, env, ...settings }) {
    const command = scriptWorker(language, this.libraries, { capability: "script", ...settings });
    const located = command.map((word) => (INTERPRETER_FILES.includes(word) ? this.copy.file(word) : word));
    return project.start(located, { ...env, PYTHONPATH: this.libraries.python });
  }

  close() {
    return this.copy.remove();
  }
}
