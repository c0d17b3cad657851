// Caches an end user's token until it expires or Muster rejects it, and notices when the user changes.

import { MusterError, Unavailable } from "../client/errors.js";
import { Key, type KeyFunction } from "../client/http/settings.js";

/**
 * A token is replaced this long before it expires. The client does not wait for Muster to reject the token, because
 * Muster rate-limits IP addresses that send invalid tokens.
 */
const MARGIN_MS = 10_000;
/** The least time between background checks, so that the hooks of one page share a call. */
const CHECK_AFTER_MS = 1_000;
/** Requests wait at most this long for a check, because the cached token still works. */
const CHECK_WAIT_MS = 3_000;
const NO_TOKEN_WARNING =
  "The `token` function gave Muster's client no token, so the client keeps using the previous one. If the user has " +
  "signed out, create a new client.";

/** Returns no claims if the token is unreadable. */
function claimsOf(token: string): { exp?: number; sub?: string } {
  try {
    const claims = (token.split(".").at(-2) ?? "").replaceAll("-", "+").replaceAll("_", "/");
    const { exp, sub } = JSON.parse(atob(claims)) as { exp: number; sub: string };
    return { exp, sub };
  } catch {
    return {};
  }
}

/**
 * Returns the time at which to replace a token. Returns `Infinity` if the token is unreadable or already seems expired,
 * as happens when the device's clock is ahead. Such a token is used until Muster rejects it.
 */
function renewalTime(token: string): number {
  const time = (claimsOf(token).exp ?? 0) * 1_000 - MARGIN_MS;
  return time > Date.now() ? time : Infinity;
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
  #pendingCheck: Promise<void> | undefined;
  #mustAwaitCheck = false;
  #nextCheckTime = 0;
  #user: string | undefined;
  /** Whether each call of the token function has named a new user. Further checks would only create more guests. */
  #createsGuests = false;
  /** Whether two calls of the token function have named the current user, who is therefore no passing guest. */
  #isUserConfirmed = false;
  readonly #onUserChange: () => void;

  constructor(source: string | KeyFunction, onUserChange: () => void = () => {}) {
    this.#onUserChange = onUserChange;
    this.#key = new Key(typeof source === "function" ? source : () => source, "token");
  }

  async current(): Promise<string> {
    if (this.#mustAwaitCheck) await this.#pendingCheck;
    if (this.#cached !== undefined && Date.now() < this.#renewalTime) return this.#cached;

    this.#pendingFetch ??= this.#fetch().finally(() => (this.#pendingFetch = undefined));
    return this.#pendingFetch;
  }

  /** Returns the token to use after Muster has rejected one. The result may be the same token. */
  replace(rejected: string): Promise<string> {
    if (this.#cached === rejected) this.#cached = undefined;
    return this.current();
  }

  /** Asks the token function who is signed in. Requests wait for the answer only if `holdsRequests` is true. */
  checkUser({ holdsRequests = false } = {}): void {
    if (this.#user === undefined || this.#createsGuests || this.#pendingFetch) return;
    if (!holdsRequests && Date.now() < this.#nextCheckTime) return;

    this.#mustAwaitCheck ||= holdsRequests;
    this.#pendingCheck ??= new Promise<void>((resolve) => {
      const timer = setTimeout(resolve, CHECK_WAIT_MS);
      const end = (): void => {
        clearTimeout(timer);
        resolve();
      };
      this.#check().then(end, end);
    }).finally(() => {
      this.#pendingCheck = undefined;
      this.#mustAwaitCheck = false;
      this.#nextCheckTime = Date.now() + CHECK_AFTER_MS;
    });
  }

  async #check(): Promise<void> {
    const user = await this.#signedInUser();
    if (user === undefined) {
      // A sign-out looks like an outage of the backend, which is no reason to give up a valid token.
      console.warn(NO_TOKEN_WARNING);
      return;
    }
    if (user === this.#user) {
      this.#isUserConfirmed = true;
      return;
    }

    // Some functions create a new guest on each call, and a check must not replace the page's guest.
    const token = await this.#key.current();
    const secondUser = claimsOf(token).sub;
    if (secondUser === user) {
      this.#adopt(token);
      this.#isUserConfirmed = true;
    } else if (secondUser !== undefined && secondUser !== this.#user) {
      this.#createsGuests = true;
      // If guests follow a confirmed user, that user has signed out.
      if (this.#isUserConfirmed) this.#adopt(token);
    }
  }

  /** Returns `undefined` if the token function fails, or returns something other than a token. */
  async #signedInUser(): Promise<string | undefined> {
    try {
      return claimsOf(await this.#key.current()).sub;
    } catch {
      return undefined;
    }
  }

  async #fetch(): Promise<string> {
    let token: string;
    try {
      token = await this.#key.current();
    } catch (error) {
      if (error instanceof MusterError) throw error;
      throw new Unavailable(`The \`token\` function failed: ${String(error)}`, "token_unavailable");
    }
    this.#adopt(token);
    return token;
  }

  #adopt(token: string): void {
    this.#cached = token;
    this.#renewalTime = renewalTime(token);
    this.#nextCheckTime = Date.now() + CHECK_AFTER_MS;

    const previousUser = this.#user;
    this.#user = claimsOf(token).sub ?? previousUser;
    this.#isUserConfirmed = previousUser !== undefined && this.#user === previousUser;
    if (previousUser !== undefined && this.#user !== previousUser) this.#onUserChange();
  }
}
