// Sends one HTTP request, and reads its response as JSON, as server-sent events or as an error.

import { Conflict, InvalidRequest, type MusterError, NotFound, Unauthorized, Unavailable } from "../client/errors.js";
import type { Fields } from "../client/values.js";

/**
 * If the server is silent for longer than this, the connection is considered dead. A working server is never silent for
 * so long: it sends a comment on an idle event stream every 15 seconds, and answers a long poll after 25 seconds.
 */
const SILENCE_MAX_MS = 40_000;
const CONNECTION_LIMIT_ADVICE =
  "Without HTTPS, a browser also allows only six connections to a server. Close other tabs, or serve Muster over HTTPS.";
const ERROR_CLASSES: Record<number, typeof MusterError> = {
  401: Unauthorized,
  403: Unauthorized,
  404: NotFound,
  409: Conflict,
};

export interface ServerEvent {
  name: string;
  data: string;
}

export const answerIgnored = (): Conflict =>
  new Conflict(
    "Your answer had no effect, because the question had ended or already had another answer.",
    "answer_ignored",
  );

export const interrupted = (): Unavailable => new Unavailable("The stream was interrupted.", "stream_interrupted");

/** One request and its response. It is aborted by the caller's signal, or if the server is silent for too long. */
export class PendingRequest {
  readonly #url: string;
  readonly #signal: AbortSignal | undefined;
  readonly #connection = new AbortController();
  #response: Response | undefined;

  constructor(url: string, signal: AbortSignal | undefined) {
    signal?.throwIfAborted();
    signal?.addEventListener("abort", this.close);
    this.#url = url;
    this.#signal = signal;
  }

  /** Sends the request, and returns whether the response has a body. Throws for an error response. */
  async send(init: RequestInit): Promise<boolean> {
    // Bypass the browser's cache. Otherwise one tab's request would wait for another tab's request to the same URL.
    const uncached = { ...init, cache: "no-store", signal: this.#connection.signal } as RequestInit;
    const response = await this.#withTimeout(fetch(this.#url, uncached));
    this.#response = response;
    if (!response.ok) throw responseError(response.status, await this.json().catch(() => ({})));
    if (response.status === 204) this.close();
    return response.status !== 204;
  }

  async json<T>(): Promise<T> {
    const body = (await this.#withTimeout((this.#response as Response).json())) as T;
    this.close();
    return body;
  }

  /** Yields the events in the batches in which they arrive. */
  async *events(): AsyncGenerator<ServerEvent[], void> {
    const { body, headers } = this.#response as Response;
    try {
      if (!body || !headers.get("content-type")?.includes("text/event-stream")) throw interrupted();
      const reader = body.pipeThrough(new TextDecoderStream()).getReader();
      let unfinished = "";

      for (;;) {
        const { value } = await this.#withTimeout(reader.read());
        if (value === undefined) return;
        const blocks = (unfinished + value).split("\n\n");
        unfinished = blocks.pop() ?? "";
        yield blocks.map(eventOf).filter(({ data }) => data !== "");
      }
    } finally {
      this.close();
    }
  }

  readonly close = (): void => {
    this.#signal?.removeEventListener("abort", this.close);
    this.#connection.abort();
  };

  /** Whether a browser may be holding the request back. Browsers use HTTP/2 only with HTTPS. */
  get #mayBeQueued(): boolean {
    return !this.#response && this.#url.startsWith("http://") && "document" in globalThis;
  }

  async #withTimeout<T>(receiving: Promise<T>): Promise<T> {
    let advice = "Check the URL and the network connection.";
    const timer = setTimeout(() => {
      if (this.#mayBeQueued) advice += ` ${CONNECTION_LIMIT_ADVICE}`;
      this.close();
    }, SILENCE_MAX_MS);

    try {
      return await receiving;
    } catch (error) {
      this.close();
      this.#signal?.throwIfAborted();
      throw new Unavailable(
        `Cannot reach Muster at ${new URL(this.#url).origin} (${String(error)}). ${advice}`,
        "unreachable",
      );
    } finally {
      clearTimeout(timer);
    }
  }
}

/** Parses one server-sent event. Muster always writes the data on one line, so only one `data:` line is read. */
function eventOf(block: string): ServerEvent {
  const lines = block.split("\n");
  const field = (start: string): string => (lines.find((line) => line.startsWith(start)) ?? "").slice(start.length);
  return { name: field("event:").trim(), data: field("data:").trim() };
}

function responseError(status: number, body: unknown): MusterError {
  const { errors } = { ...(body as { errors?: { message: string; details?: Fields }[] }) };
  const { message = `The request to Muster failed with HTTP ${status}.`, details = {} } = errors?.[0] ?? {};
  const code = typeof details.reason === "string" ? details.reason : "unreachable";
  const isTemporary = status === 408 || status === 429 || status >= 500;
  const ErrorClass = isTemporary ? Unavailable : (ERROR_CLASSES[status] ?? InvalidRequest);
  return new ErrorClass(message, code, details);
}
