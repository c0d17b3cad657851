// Describes where a host's program is installed. Muster warns if programs in two locations use the same class.

import { existsSync } from "node:fs";
import path from "node:path";
import { readText } from "../client/http/env-file.js";

/** Returns the nearest npm package that contains the folder, if that package has a name. */
export function packageOf(folder: string): { name: string; folder: string } | undefined {
  const file = path.join(folder, "package.json");
  if (!existsSync(file)) return path.dirname(folder) === folder ? undefined : packageOf(path.dirname(folder));

  const { name } = JSON.parse(readText(file)) as { name?: unknown };
  return typeof name === "string" ? { name, folder } : undefined;
}

/** The package's name tells apart two containers that both have their code in `/app`. */
export function describeLocation(entryPoint: string): string {
  const file = path.resolve(entryPoint);
  try {
    const npmPackage = packageOf(path.dirname(file));
    return npmPackage ? `${file} (${npmPackage.name})` : file;
  } catch {
    // A `package.json` that cannot be read must not keep the host from starting.
    return file;
  }
}
