// Reads `./.env`. The import `#env-file` resolves to this file in Node.

import { readFileSync } from "node:fs";
import { decodeText } from "../files/charset.js";

/** Reads a text file, also in the encodings that Windows writes. */
export const readText = (file: string): string => decodeText(readFileSync(file));

export function readEnvFile(): string {
  try {
    return readText(".env");
  } catch {
    return "";
  }
}
