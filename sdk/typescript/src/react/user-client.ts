// Sends the requests of one end user, and renews the user's token when necessary.

import { backOff, headersWith } from "../client/http/api.js";
import { Unauthorized, Unavailable } from "../client/errors.js";
import { Client } from "../client/index.js";
import { findUrl, type KeyFunction } from "../client/http/settings.js";
import { checkOptionNames } from "../client/option-names.js";
import { PendingRequest } from "./responses.js";
import { Token } from "./token.js";

/** How long a user's action is retried while Muster is unavailable. That is long enough for a node to restart. */
const RETRY_FOR_MS = 20_000;

/** The server URL and the token for an end user. */
export interface UserClientOptions {
  /** The URL of the Muster server. */
  url: string;
  /**
   * An end-user token, or a function that returns a token. The function is called again when the token expires or is
   * rejected. It is also called to check who is signed in, when a hook mounts or the page regains focus.
   */
  token: string | KeyFunction;
}

/** @internal */
export interface RequestOptions {
  method?: string;
  body?: object;
  accept?: string;
  signal?: AbortSignal | undefined;
}

let clientCount = 0;

/**
 * The connection to Muster for one end user. Pass this client to every hook.
 *
 * Create the client either outside your components or in `useMemo`, and create a new one when a different user signs
 * in. A hook resets its state when it receives a different client, or when the client notices a different user.
 */
export class UserClient {
  readonly url: string;
  /** Identifies the client and its current user. @internal */
  number = ++clientCount;
  readonly #token: Token;
  readonly #userListeners = new Set<() => void>();
  #hookCount = 0;

  constructor(options: UserClientOptions) {
    checkOptionNames("UserClient", options, ["url", "token"]);
    const { url, token } = options;
    this.url = findUrl(url);
    this.#token = new Token(token, () => {
      this.number = ++clientCount;
      for (const listener of this.#userListeners) listener();
    });
  }

  /** Calls `listener` whenever the user changes, and returns a function that ends this. @internal */
  readonly onUserChange = (listener: () => void): (() => void) => {
    this.#userListeners.add(listener);
    return () => void this.#userListeners.delete(listener);
  };

  /**
   * Checks the user for a hook that mounts, and returns a function to call when it unmounts. Only the first hook makes
   * requests wait, because a page without hooks may have been a sign-in page. @internal
   */
  addHook(): () => void {
    this.#token.checkUser({ holdsRequests: this.#hookCount === 0 });
    this.#hookCount += 1;
    return () => {
      this.#hookCount -= 1;
    };
  }

  /** Checks the user in the background. @internal */
  checkUser(): void {
    this.#token.checkUser();
  }

  /** Uploads a file, and returns a file part that you can attach to a `useChat` message. */
  async upload(file: Blob): Promise<{ type: "file"; url: string; mediaType: string; filename: string }> {
    const stored = await this.#withToken((key) => new Client({ url: this.url, key }).upload(file));
    return { type: "file", url: stored.url, mediaType: stored.media_type, filename: stored.name };
  }

  /** Sends a request without retries. Returns `undefined` if the response has no body. @internal */
  open(
    path: string,
    { method = "GET", body, accept, signal }: RequestOptions = {},
  ): Promise<PendingRequest | undefined> {
    return this.#withToken(async (token) => {
      const request = new PendingRequest(this.url + path, signal);
      const headers = { ...headersWith(token), accept: accept ?? "application/json" };
      const hasBody = await request.send({ method, headers, body: body ? JSON.stringify(body) : null });
      return hasBody ? request : undefined;
    });
  }

  /** Sends a request without retries, and returns its JSON response. @internal */
  async json<T>(path: string, options: RequestOptions = {}): Promise<T> {
    return (await (await this.open(path, options))?.json()) as T;
  }

  async #withToken<T>(send: (token: string) => Promise<T>): Promise<T> {
    const { number } = this;
    const sendAsSameUser = (token: string): Promise<T> => {
      if (this.number === number) return send(token);
      throw new Unauthorized("The request was not sent, because another user has signed in.", "forbidden");
    };

    const token = await this.#token.current();
    try {
      return await sendAsSameUser(token);
    } catch (error) {
      if (!(error instanceof Unauthorized) || error.code === "forbidden") throw error;
      const next = await this.#token.replace(token);
      if (next === token) throw error;
      return sendAsSameUser(next);
    }
  }
}

/** Retries an idempotent request while Muster is unavailable or overloaded. @internal */
export async function withRetries<T>(request: () => Promise<T>): Promise<T> {
  const deadline = performance.now() + RETRY_FOR_MS;
  for (let failures = 1; ; failures += 1) {
    try {
      return await request();
    } catch (error) {
      if (!(error instanceof Unavailable) || performance.now() + Number(error.details.retry_after_ms ?? 0) > deadline) {
        throw error;
      }
      await backOff(failures, error);
    }
  }
}
