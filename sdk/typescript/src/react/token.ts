// An end user's token, kept until it expires or Muster refuses it.

import { MusterError, Unavailable } from "../client/errors.js";
import { Key, type KeyFunction } from "../client/settings.js";

/** A token is replaced this long before its end, since Muster limits the refused requests of an address. */
const MARGIN_MS = 10_000;

/** When to ask for the next token. Infinity leaves it to Muster's refusal, as for a device whose clock is ahead. */
function renewalTime(token: string): number {
  try {
    const claims = (token.split(".").at(-2) ?? "").replaceAll("-", "+").replaceAll("_", "/");
    const time = (JSON.parse(atob(claims)) as { exp: number }).exp * 1_000 - MARGIN_MS;
    return time > Date.now() ? time : Infinity;
  } catch {
    return Infinity;
  }
}

export class Token {
  readonly #key: Key;
  #kept: string | undefined;
  #renewalTime = Infinity;
  /** Shared by the requests that need a token at the same time. */
  #asking: Promise<string> | undefined;

  constructor(given: string | KeyFunction) {
    this.#key = new Key(typeof given === "function" ? given : () => given, "token");
  }

  async current(): Promise<string> {
    if (this.#kept !== undefined && Date.now() < this.#renewalTime) return this.#kept;
    return (this.#asking ??= this.#ask().finally(() => (this.#asking = undefined)));
  }

  /** The token to use in place of one that Muster has refused. It may be the same. */
  replace(refused: string): Promise<string> {
    if (this.#kept === refused) this.#kept = undefined;
    return this.current();
  }

  async #ask(): Promise<string> {
    try {
      this.#kept = await this.#key.current();
    } catch (error) {
      if (error instanceof MusterError) throw error;
      throw new Unavailable(`The \`token\` function failed: ${String(error)}`, "token_unavailable");
    }
    this.#renewalTime = renewalTime(this.#kept);
    return this.#kept;
  }
}
