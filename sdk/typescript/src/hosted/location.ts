// Finds the npm package of a host's program. Muster does not let two packages share a class.

import { existsSync } from "node:fs";
import path from "node:path";
import { readText } from "../client/http/env-file.js";

const UNNAMED = "no package name";

/** Returns the nearest npm package that contains the folder, if that package has a name. */
export function packageOf(folder: string): { name: string; folder: string } | undefined {
  const file = path.join(folder, "package.json");
  if (!existsSync(file)) return path.dirname(folder) === folder ? undefined : packageOf(path.dirname(folder));

  const { name } = JSON.parse(readText(file)) as { name?: unknown };
  return typeof name === "string" ? { name, folder } : undefined;
}

/** Returns the name of the package that contains a file. All programs outside a named package count as one package. */
export function packageNameOf(file: string): string {
  try {
    return packageOf(path.dirname(path.resolve(file)))?.name || UNNAMED;
  } catch {
    // A `package.json` that cannot be read must not keep the host from starting.
    return UNNAMED;
  }
}
