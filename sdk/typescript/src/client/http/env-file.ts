// Reads `./.env`. The import `#env-file` resolves to this file in Node.

import { readFileSync } from "node:fs";
import { MusterError } from "../errors.js";

/** Reads a file in UTF-8, which may have a byte order mark. */
export function readText(file: string): string {
  const bytes = readFileSync(file);
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    throw new MusterError(`${file} is not in UTF-8: save it as UTF-8.`, "invalid_setting");
  }
}

export function readEnvFile(): string {
  try {
    return readText(".env");
  } catch (error) {
    // The file may be missing, or be a folder.
    if (error instanceof MusterError) throw error;
    return "";
  }
}
