// Finds the server's URL and a key: in the options, the environment or ./.env.

import { readEnvFile } from "#env-file";
import { InvalidRequest, Unauthorized } from "./errors.js";

const ASSIGNMENT = /^[ \t]*(?:export[ \t]+)?(MUSTER_\w+)[ \t]*=[ \t]*["']?([^\s"'#]*)/gm;
const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\])(:|\/|$)/i;

const bare = (pasted: string): string => pasted.replaceAll(/^[\s"']+|[\s"']+$/g, "");

export function setting(names: string[]): string | undefined {
  const saved = new Map([...readEnvFile().matchAll(ASSIGNMENT)].map(([, name, value]) => [name, value]));
  return names.map((name) => globalThis.process?.env?.[name] || saved.get(name)).find(Boolean);
}

export function findUrl(given: string | undefined): string {
  let url = bare(given || setting(["MUSTER_URL"]) || "http://127.0.0.1:4000");
  if (!url.includes("://")) url = `${LOOPBACK.test(url) ? "http" : "https"}://${url}`;
  if (!/^(http|ws)s?:/i.test(url) || !URL.canParse(url)) {
    throw new InvalidRequest("Set MUSTER_URL to an address like http://127.0.0.1:4000.", "invalid_url");
  }
  const { origin, pathname } = new URL(url);
  return origin.replace(/^ws/, "http") + pathname.replace(/(\/api\/v1)?\/*$/, "");
}

export function findKey(given: string | undefined, names: string[]): string {
  const key = bare(given || setting(names) || "");
  if (/^[!-~]+$/.test(key)) return key;
  throw new Unauthorized(
    `Set ${names[0]} to an agent's key, or run \`muster dev\` in this folder to get one.`,
    "unauthenticated",
  );
}
