// What `#env-file` is in Node.

import { readFileSync } from "node:fs";

/** In UTF-8, or in the UTF-16 that Windows writes. */
export function readText(file: string): string {
  const content = readFileSync(file);
  const encoding = { fffe: "utf-16le", feff: "utf-16be" }[content.toString("hex", 0, 2)];
  return new TextDecoder(encoding).decode(content);
}

export function readEnvFile(): string {
  try {
    return readText(".env");
  } catch {
    return "";
  }
}
