// What the three libraries export. The names are those that users write, so moving a source file changes none.

import { execFileSync } from "node:child_process";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { interpreter } from "../../harness/python.mjs";
import { rustExports } from "./rust.mjs";
import { typescriptExports } from "./typescript.mjs";

const lines = (names) => `${[...new Set(names)].sort().join("\n")}\n`;

function pythonExports(folder) {
  const command = [fileURLToPath(new URL("python.py", import.meta.url)), path.join(folder, "muster_agents")];
  return execFileSync(interpreter("library"), command, { encoding: "utf8" }).trim().split("\n");
}

/** A file of text for each library, with one name a line. */
export const exportsOf = (libraries) => ({
  "python.txt": lines(pythonExports(libraries.python)),
  "typescript.txt": lines(typescriptExports(libraries.typescript)),
  "rust.txt": lines(rustExports(libraries.rust)),
});
