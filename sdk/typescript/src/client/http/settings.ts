// Finds the server's URL and a key: in the options, the environment or ./.env.

import { readEnvFile } from "#env-file";
import { InvalidRequest, Unauthorized } from "../errors.js";

const ASSIGNMENT = /^[ \t]*(?:export[ \t]+)?(MUSTER_\w+)[ \t]*=[ \t]*(?:"([^"\r\n]*)|'([^'\r\n]*)|([^#\r\n]*))/gm;
const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\])(:|\/|$)/i;

const trimQuotes = (pasted: string): string => pasted.replaceAll(/^[\s"']+|[\s"']+$/g, "");

function parseAssignment([, name = "", ...alternatives]: string[]): [string, string] {
  const value = alternatives.join("").trim();
  // Cut a URL, key or port at the first space. Leave names and durations whole, because a name may contain spaces, and
  // "5 min" must be rejected instead of being read as five seconds.
  return [name, /_(NAME|SECONDS)$/.test(name) ? value : value.replace(/[\s"'#].*/, "")];
}

export function setting(names: string[]): string | undefined {
  const envFileValues = new Map([...readEnvFile().matchAll(ASSIGNMENT)].map(parseAssignment));
  return names.map((name) => globalThis.process?.env?.[name] || envFileValues.get(name)).find(Boolean);
}

export function findUrl(configured: string | undefined): string {
  let url = trimQuotes(configured || setting(["MUSTER_URL"]) || "http://127.0.0.1:4000");
  if (!url.includes("://")) url = `${LOOPBACK.test(url) ? "http" : "https"}://${url}`;
  if (!/^(http|ws)s?:/i.test(url) || !URL.canParse(url)) {
    throw new InvalidRequest("Set MUSTER_URL to an address like http://127.0.0.1:4000.", "invalid_url");
  }
  const { origin, pathname } = new URL(url);
  return origin.replace(/^ws/, "http") + pathname.replace(/(\/api\/v1)?\/*$/, "");
}

/**
 * A function that returns the current key. If the function returns no key, for example after the user signs out, the
 * request fails.
 */
export type KeyFunction = () => string | null | undefined | Promise<string | null | undefined>;

function asKey(configured: unknown, errorMessage: string): string {
  const key = typeof configured === "string" ? trimQuotes(configured) : "";
  if (/^[!-~]+$/.test(key)) return key;
  throw new Unauthorized(errorMessage, "unauthenticated");
}

/** Holds a fixed key, or the function that returns the current key. */
export class Key {
  /** Advice to append to the server's message if it rejects the key. */
  readonly advice: string = "";
  readonly #renew: KeyFunction | undefined;
  latest = "";

  constructor(configured: string | KeyFunction | undefined, name: string) {
    if (typeof configured === "function") {
      this.#renew = configured;
      return;
    }
    const missing = `Set ${name} to an agent key, or run \`muster dev\` in this folder to create one.`;
    this.latest = asKey(configured || setting([name, "MUSTER_KEY"]), missing);
    if (!this.isToken) this.advice = `: set ${name} to the key of an agent on that server`;
  }

  /** Whether the latest key is an end user's token, as opposed to an agent's key. */
  get isToken(): boolean {
    return this.latest.includes(".");
  }

  get isRenewable(): boolean {
    return this.#renew !== undefined;
  }

  async current(): Promise<string> {
    if (this.#renew) this.latest = asKey(await this.#renew(), "The `key` function did not return a key or token.");
    return this.latest;
  }
}
