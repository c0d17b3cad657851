// The HTTP client for Muster's REST API and event streams. It retries requests while the server is unavailable.

import { asksForVersion, routeTo, sendsCredentialInUrl, uploadRouteTo } from "#network";
import { Conflict, InvalidRequest, MusterError, NotFound, Unauthorized, Unavailable } from "../errors.js";
import type { HttpRoute, HttpRequest } from "./runtime-interfaces.js";
import { findUrl, Key, type KeyFunction } from "./settings.js";
import { VERSION_CODES, VERSION_HEADER, versionUnknown } from "./version.js";
import type { Fields, Turn } from "../values.js";
import { warnOnce } from "../warn-once.js";

/**
 * How long a request is retried if the server has never responded. The time is short, because the address is probably
 * wrong. After the first response, requests are retried for `OUTAGE_MS`.
 */
const FIRST_CONTACT_MS = 5_000;
const OUTAGE_MS = 300_000;
/** The server sends a comment on an idle event stream every 15 seconds, so a longer silence means a dead connection. */
const SILENCE_MAX_MS = 40_000;
/**
 * The slowest upload rate that is tolerated. `fetch` does not report upload progress, so an upload's timeout is
 * calculated from the file's size and this rate.
 */
const UPLOAD_BYTES_PER_MS_MIN = 16;
const AGENT_KEY_PREFIX = "ap_";
const CONCURRENT_REQUESTS = 32;
const PAGE_ITEMS_MAX = 100;
const DEFAULT_LIMIT = 100;
/** Every successful response of Muster has one of these fields. Only the endpoints at `/v1` do not use `data`. */
const RESULT_FIELDS = ["data", "token", "delivered", "peers", "peerId"];
const ERROR_CLASSES: Record<number, typeof MusterError> = {
  401: Unauthorized,
  403: Unauthorized,
  404: NotFound,
  409: Conflict,
};

/** The server URL and the credential for a connection. */
export interface ConnectionOptions {
  /** The URL of the Muster server. The default is `MUSTER_URL` from the environment or from `./.env`. */
  url?: string | undefined;
  /**
   * An agent key. A client can also use an end-user token. If you pass a function, it is called for each request,
   * stream and WebSocket connection. The function is called again if the server rejects the key.
   */
  key?: string | KeyFunction | undefined;
}

export const CONNECTION_OPTIONS = ["url", "key"];

interface Envelope {
  data?: unknown;
  meta?: { pagination?: { cursor: string | null } };
  errors?: { message: string; field?: string | null; details?: Fields }[];
  token?: string;
  error?: string;
  message?: string;
}

/** The state of one request or stream across its retries. */
interface RetryState {
  /**
   * The key for the next try. Retries keep the same key until the server rejects it. They avoid calling the
   * application's key function again, because that function may also fail during an outage.
   */
  key: string;
  hasRenewed?: boolean;
  // The time of each consecutive failure.
  failures: number[];
}

export const headersWith = (key: string): Record<string, string> => ({
  ...VERSION_HEADER,
  authorization: `Bearer ${key}`,
  "content-type": "application/json",
});

/**
 * Waits before a retry. The delay stays well below ten seconds, because a worker that is disconnected for that long
 * loses its tasks.
 */
export function backOff(failures: number, error?: MusterError): Promise<void> {
  const ms = Number(error?.details.retry_after_ms ?? 0) + 125 * 2 ** Math.min(failures, 4) * (1 - Math.random() / 2);
  return new Promise((resolve) => setTimeout(resolve, ms));
}

export function pathOf(collection: string, name: string): string {
  if (/^\.*$/.test(name)) {
    throw new InvalidRequest(
      `"${name}" is not a valid name or id for ${collection}: it must not be empty or consist only of dots`,
      "invalid_payload",
    );
  }
  return `/api/v1/${collection}/${encodeURIComponent(name)}`;
}

export class Api {
  readonly url: string;
  readonly key: Key;
  readonly #route: HttpRoute | undefined;
  readonly #queued: (() => void)[] = [];
  #uploadRoute: HttpRoute | undefined;
  #versionCheck: Promise<void> | undefined;
  #socketSession: { key: string; token: string } | undefined;
  #activeRequests = 0;
  #retryForMs = FIRST_CONTACT_MS;

  constructor({ url, key }: ConnectionOptions, keyName: string) {
    this.url = findUrl(url);
    this.key = new Key(key, keyName);
    this.#route = routeTo(this.url);
  }

  /** The request headers, with the most recently used key. */
  get headers(): Record<string, string> {
    return headersWith(this.key.latest);
  }

  /**
   * Makes sure that the server accepts this library's version. Call it before each try of a request or a socket. Only
   * success is remembered, so a failure is retried together with that request.
   */
  async checkVersion(): Promise<void> {
    if (!asksForVersion) return;
    this.#versionCheck ??= this.#requestVersion();
    await this.#versionCheck;
  }

  async request<T>(method: string, path: string, body?: object): Promise<T> {
    const envelope = await this.#envelope(method, path, body);
    return (envelope.data ?? envelope) as T;
  }

  /**
   * Returns the credential with which to open a WebSocket. Proxies may log a URL, so an agent key that would appear in
   * one is exchanged for a session token, which expires.
   */
  async socketCredential(key: string): Promise<string> {
    if (!sendsCredentialInUrl || !key.startsWith(AGENT_KEY_PREFIX)) return key;

    // Reuse the session, because an agent's new session may replace its oldest one.
    const session = this.#socketSession;
    if (session?.key === key && (await this.#accepts(session.token))) return session.token;

    try {
      const { token } = await this.request<{ token: string }>("POST", "/api/v1/auth/authenticate");
      this.#socketSession = { key, token };
      return token;
    } catch (error) {
      // A key without the `write` scope cannot open a session.
      if (error instanceof Unauthorized && error.code === "forbidden") return key;
      throw error;
    }
  }

  #accepts(token: string): Promise<boolean> {
    return this.#sendOnce("/api/v1/agents/me", { method: "GET", headers: headersWith(token) }).then(
      () => true,
      () => false,
    );
  }

  /** Returns the whole response, including the fields beside `data`. */
  async getEnvelope<T>(path: string): Promise<T> {
    return (await this.#envelope("GET", path, undefined)) as T;
  }

  /** Like `request`, but does not retry if the server is unavailable. */
  async requestOnce<T>(method: string, path: string, body?: object): Promise<T> {
    const headers = headersWith(await this.key.current());
    const envelope = await this.#sendOnce(path, { method, body: body ? JSON.stringify(body) : null, headers });
    return (envelope.data ?? envelope) as T;
  }

  /** Uploads a file. Retrying is safe, because the server stores a repeated upload only once. */
  async upload<T>(path: string, body: Blob, mediaType: string): Promise<T> {
    const retryState: RetryState = { key: await this.key.current(), failures: [] };
    for (;;) {
      try {
        const headers = { ...headersWith(retryState.key), "content-type": mediaType };
        return (await this.#sendOnce(path, { method: "POST", body, headers })).data as T;
      } catch (error) {
        // If the local file was changed or deleted, the upload fails with what looks like a network error. To find out,
        // read one byte of the file. If the file is the cause, the read throws the real error.
        await body.slice(-1).arrayBuffer();
        await this.#prepareRetry(error, retryState);
      }
    }
  }

  /** Downloads exactly `size` bytes. After an interruption, it requests only the rest. */
  async *bytes(path: string, size: number): AsyncGenerator<Uint8Array, void> {
    const retryState: RetryState = { key: await this.key.current(), failures: [] };
    let yieldedBytes = 0;
    while (yieldedBytes < size) {
      const connection = new AbortController();
      try {
        await this.checkVersion();
        const headers = {
          ...headersWith(retryState.key),
          ...(yieldedBytes > 0 && { range: `bytes=${yieldedBytes}-` }),
        };
        const response = await this.#withTimeout(this.#fetch(path, { headers, signal: connection.signal }), connection);
        if (!response.body || (response.status !== 200 && response.status !== 206)) {
          throw this.#responseError(response.status, parse(await this.#withTimeout(response.text(), connection)));
        }

        const reader = (response.body as ReadableStream<Uint8Array>).getReader();
        // A proxy may ignore the range and send the file from its start.
        let offset = response.status === 206 ? yieldedBytes : 0;
        for (;;) {
          const { value } = await this.#withTimeout(reader.read(), connection);
          if (!value) break;
          offset += value.length;
          if (offset > size) {
            throw new MusterError(
              `the download from ${this.url} returned more bytes than the size of the file`,
              "invalid_response",
            );
          }

          if (offset <= yieldedBytes) continue;
          const piece = value.subarray(yieldedBytes - offset);
          yieldedBytes = offset;
          retryState.failures.length = 0;
          retryState.hasRenewed = false;
          yield piece;
        }

        if (yieldedBytes < size) throw this.unreachable("the download was interrupted");
      } catch (error) {
        if (yieldedBytes < size || !(error instanceof Unavailable)) await this.#prepareRetry(error, retryState);
      } finally {
        connection.abort();
      }
    }
  }

  /** Returns all turns of a history, oldest first. */
  async turns(path: string): Promise<Turn[]> {
    return (await this.#pages<Turn>(path)).reverse().flat();
  }

  /** Returns the items of a paginated list, up to `limit`. */
  async list<T>(path: string, limit = Infinity): Promise<T[]> {
    const [route, filter] = path.split("?");
    const query = `${filter ? `${filter}&` : ""}limit=${Math.min(limit, PAGE_ITEMS_MAX)}`;
    return (await this.#pages<T>(`${route}?${query}`, limit)).flat().slice(0, limit);
  }

  /** Like `list`, with a default limit. Logs a warning if that default cuts the list short. */
  async listNewest<T>(path: string, limit: number | undefined, methodName: string): Promise<T[]> {
    if (limit !== undefined) return this.list(path, limit);

    const items = await this.list<T>(path, DEFAULT_LIMIT + 1);
    if (items.length > DEFAULT_LIMIT) {
      warnOnce(
        `\`${methodName}()\` returned only the first ${DEFAULT_LIMIT} items, but there are more. Pass \`limit\` to ` +
          "choose how many you get.",
      );
    }
    return items.slice(0, DEFAULT_LIMIT);
  }

  /** Fetches pages until the list ends or they contain at least `minItems` items. */
  async #pages<T>(path: string, minItems = Infinity): Promise<T[][]> {
    const pages: T[][] = [];
    let pagePath = path;
    let count = 0;

    for (;;) {
      const { data, meta } = await this.#envelope("GET", pagePath);
      pages.push(data as T[]);
      count += (data as T[]).length;
      if (!meta?.pagination?.cursor || count >= minItems) return pages;
      pagePath = `${path}${path.includes("?") ? "&" : "?"}cursor=${encodeURIComponent(meta.pagination.cursor)}`;
    }
  }

  async turn(task: string): Promise<Turn> {
    return (await this.request<[Turn]>("GET", `${pathOf("tasks", task)}/history?limit=1`))[0];
  }

  /**
   * Yields server-sent events. This method reconnects after every interruption, so the caller has to decide when the
   * stream has ended.
   */
  async *events<T>(path: string, after: string, signal?: AbortSignal): AsyncGenerator<T, never> {
    const retryState: RetryState = { key: await this.key.current(), failures: [] };
    for (;;) {
      const connection = new AbortController();
      const disconnect = (): void => connection.abort();
      signal?.throwIfAborted();
      signal?.addEventListener("abort", disconnect);

      try {
        await this.checkVersion();
        const headers = { ...headersWith(retryState.key), accept: "text/event-stream", "last-event-id": after };
        const response = await this.#withTimeout(this.#fetch(path, { headers, signal: connection.signal }), connection);
        if (!response.body || !response.headers.get("content-type")?.includes("text/event-stream")) {
          throw this.#responseError(response.status, parse(await this.#withTimeout(response.text(), connection)));
        }

        this.#retryForMs = OUTAGE_MS;
        const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
        for await (const { id, event, data } of readEvents(
          async () => (await this.#withTimeout(reader.read(), connection)).value,
        )) {
          if (event === "stream.interrupted") break;
          retryState.failures.length = 0;
          after = id ?? after;
          yield { event, ...JSON.parse(data ?? "{}") } as T;
        }

        throw this.unreachable("the stream was interrupted");
      } catch (error) {
        signal?.throwIfAborted();
        await this.#prepareRetry(error, retryState);
      } finally {
        signal?.removeEventListener("abort", disconnect);
        disconnect();
      }
    }
  }

  unreachable(reason: string): Unavailable {
    const proxy = this.#route?.proxy;
    const route = proxy ? ` through the proxy ${proxy}` : "";
    const advice = proxy ? "add Muster's host name to NO_PROXY" : "start it with `muster dev`";
    return new Unavailable(
      `Cannot reach Muster at ${this.url}${route} (${reason}): ${advice}, or correct MUSTER_URL.`,
      "unreachable",
      { cause: reason },
    );
  }

  async #envelope(method: string, path: string, body?: object): Promise<Envelope> {
    const init = { method, body: body ? JSON.stringify(body) : null };
    const retryState: RetryState = { key: await this.key.current(), failures: [] };
    for (;;) {
      try {
        return await this.#sendOnce(path, { ...init, headers: headersWith(retryState.key) });
      } catch (error) {
        await this.#prepareRetry(error, retryState);
      }
    }
  }

  async #requestVersion(): Promise<void> {
    try {
      await this.#exchange("/api/v1/version", { method: "GET", headers: VERSION_HEADER });
    } catch (error) {
      this.#versionCheck = undefined;
      // A 404 that is not Muster's may come from an ingress that has no node behind it yet.
      throw error instanceof NotFound && error.code === "route_not_found" ? versionUnknown(this.url) : error;
    }
  }

  async #sendOnce(path: string, init: Omit<HttpRequest, "signal">): Promise<Envelope> {
    await this.checkVersion();
    return this.#exchange(path, init);
  }

  async #exchange(path: string, init: Omit<HttpRequest, "signal">): Promise<Envelope> {
    this.#activeRequests += 1;
    if (this.#activeRequests > CONCURRENT_REQUESTS) await new Promise<void>((resolve) => this.#queued.push(resolve));

    try {
      const connection = new AbortController();
      const sendingMs = init.body instanceof Blob ? init.body.size / UPLOAD_BYTES_PER_MS_MIN : 0;
      const request = this.#fetch(path, { ...init, signal: connection.signal });
      const response = await this.#withTimeout(request, connection, sendingMs);

      const envelope = parse(await this.#withTimeout(response.text(), connection));
      const isFromMuster = RESULT_FIELDS.some((field) => field in envelope);
      if (isFromMuster) this.#retryForMs = OUTAGE_MS;
      if (!response.ok || !isFromMuster) throw this.#responseError(response.status, envelope);
      return envelope;
    } finally {
      this.#activeRequests -= 1;
      this.#queued.shift()?.();
    }
  }

  #fetch(path: string, request: HttpRequest): Promise<Response> {
    const isUpload = request.body instanceof Blob;
    if (isUpload) this.#uploadRoute ??= uploadRouteTo(this.url);

    const route = isUpload ? this.#uploadRoute : this.#route;
    return route ? route.fetch(this.url + path, request) : fetch(this.url + path, request);
  }

  async #withTimeout<T>(receiving: Promise<T>, connection: AbortController, extraMs = 0): Promise<T> {
    const timer = setTimeout(() => connection.abort(), SILENCE_MAX_MS + extraMs);
    try {
      return await receiving;
    } catch (error) {
      const { cause, code, message } = error as Error & { code?: string; cause?: { code?: string } };
      throw this.unreachable(cause?.code ?? (message || String(code)));
    } finally {
      clearTimeout(timer);
    }
  }

  /**
   * Prepares a failed request for another try, by renewing the key or by waiting. Rethrows the error if the request
   * should not be retried.
   */
  async #prepareRetry(error: unknown, retryState: RetryState): Promise<void> {
    retryState.hasRenewed = error instanceof Unauthorized && this.key.isRenewable && !retryState.hasRenewed;
    if (retryState.hasRenewed) {
      retryState.key = await this.key.current();
      return;
    }

    const { failures } = retryState;
    const [firstFailureAt = performance.now()] = failures;
    if (!(error instanceof Unavailable) || performance.now() - firstFailureAt > this.#retryForMs) throw error;

    failures.push(performance.now());
    await backOff(failures.length, error);
  }

  #responseError(status: number, envelope: Envelope): MusterError {
    const [first] = envelope.errors ?? [];
    const { message, details = {} } = first ?? { message: envelope.message, details: { reason: envelope.error } };
    const code = message && typeof details.reason === "string" ? details.reason : "unreachable";
    if (VERSION_CODES.includes(code)) return new MusterError(String(message), code, details);

    const advice: Record<string, string> = {
      unreachable: this.unreachable(`HTTP ${status}`).message,
      unauthenticated: `${this.url} rejected this key (${message})${this.key.advice}.`,
      method_not_allowed: `${this.url} does not have this API route: correct MUSTER_URL.`,
      route_not_found: `${this.url} does not have this API route: correct MUSTER_URL.`,
    };

    const isTemporary =
      (status === 408 || status === 429 || status >= 500 || code === "idempotency_pending") &&
      code !== "agent_unavailable";
    const effectiveStatus = code === "task_ended" ? 409 : status;
    const Class = isTemporary ? Unavailable : (ERROR_CLASSES[effectiveStatus] ?? InvalidRequest);

    return new Class(
      advice[code] ?? message ?? code,
      code,
      first?.field ? { ...details, field: first.field } : details,
    );
  }
}

function parse(body: string): Envelope {
  try {
    return { ...(JSON.parse(body) as Envelope) };
  } catch {
    return {};
  }
}

async function* readEvents(read: () => Promise<string | undefined>): AsyncGenerator<Record<string, string>> {
  let unfinished = "";
  let fields: Record<string, string> = {};
  for (let text = await read(); text !== undefined; text = await read()) {
    const lines = text.split("\n");
    lines[0] = unfinished + lines[0];
    unfinished = lines.pop() ?? "";

    for (const line of lines) {
      const colon = line.indexOf(":");
      if (colon >= 0) {
        fields[line.slice(0, colon)] = line.slice(colon + 1).trim();
      } else if (fields.event) {
        yield fields;
        fields = {};
      }
    }
  }
}
