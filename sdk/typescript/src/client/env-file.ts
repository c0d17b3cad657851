// What `#env-file` is in Node.

import { readFileSync } from "node:fs";

export function readEnvFile(): string {
  try {
    const content = readFileSync(".env");
    const encoding = { fffe: "utf-16le", feff: "utf-16be" }[content.toString("hex", 0, 2)];
    return new TextDecoder(encoding).decode(content);
  } catch {
    return "";
  }
}
