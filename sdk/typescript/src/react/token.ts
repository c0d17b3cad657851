// Caches an end user's token until it expires or Muster rejects it.

import { MusterError, Unavailable } from "../client/errors.js";
import { Key, type KeyFunction } from "../client/http/settings.js";

/**
 * A token is replaced this long before it expires. The client does not wait for Muster to reject the token, because
 * Muster rate-limits IP addresses that send invalid tokens.
 */
const MARGIN_MS = 10_000;

/**
 * Returns the time at which to replace a token. Returns `Infinity` if the token is unreadable or already seems expired,
 * as happens when the device's clock is ahead. Such a token is used until Muster rejects it.
 */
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
  #cached: string | undefined;
  #renewalTime = Infinity;
  /**
   * The call of the token function that is in progress. All requests that need a token in the meantime share its
   * result.
   */
  #pendingFetch: Promise<string> | undefined;

  constructor(source: string | KeyFunction) {
    this.#key = new Key(typeof source === "function" ? source : () => source, "token");
  }

  async current(): Promise<string> {
    if (this.#cached !== undefined && Date.now() < this.#renewalTime) return this.#cached;

    this.#pendingFetch ??= this.#fetch().finally(() => (this.#pendingFetch = undefined));
    return this.#pendingFetch;
  }

  /** Returns the token to use after Muster has rejected one. The result may be the same token. */
  replace(rejected: string): Promise<string> {
    if (this.#cached === rejected) this.#cached = undefined;
    return this.current();
  }

  async #fetch(): Promise<string> {
    try {
      this.#cached = await this.#key.current();
    } catch (error) {
      if (error instanceof MusterError) throw error;
      throw new Unavailable(`The \`token\` function failed: ${String(error)}`, "token_unavailable");
    }
    this.#renewalTime = renewalTime(this.#cached);
    return this.#cached;
  }
}
