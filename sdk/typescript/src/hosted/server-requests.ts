// Sends requests from this process to the Muster server, and matches each response to its request. For example, an
// agent instance sends a request to set a timer or to call another instance.
//
// Each request is a JSON message of the type `ask`. Its field `q` is a number that the response repeats.

import { json } from "./encoding.js";
import type { Frame } from "./frames.js";
import type { Link } from "./link.js";

/**
 * A hosted agent's request to Muster or to another instance failed. The `retry` field is true if the same request may
 * succeed later.
 */
export class AskError extends Error {
  override name = "AskError";

  /** @param retry Whether a later retry may succeed. An interrupted call may already have run, so a retry can run it twice. */
  constructor(
    message: string,
    readonly retry: boolean,
  ) {
    super(message);
  }
}

export type ServerRequest = { what: string } & Record<string, unknown>;

export class ServerRequests {
  readonly #link: Link;
  readonly #pending = new Map<number, { answer: PromiseWithResolvers<unknown>; i: number | undefined }>();
  #lastNumber = 0;

  constructor(link: Link) {
    this.#link = link;
  }

  async ask(
    request: ServerRequest,
    runNumber?: number,
    send = (frame: string) => this.#link.send(frame),
  ): Promise<unknown> {
    if (this.#link.ended) throw new AskError("The host is closed", false);
    this.#lastNumber += 1;
    const requestNumber = this.#lastNumber;
    send(json({ t: "ask", q: requestNumber, i: runNumber, ...request }));
    const response = Promise.withResolvers<unknown>();
    this.#pending.set(requestNumber, { answer: response, i: runNumber });
    return response.promise;
  }

  onResponse({ q: requestNumber, value, error, retry = false }: Frame<"answer">): void {
    const pending = this.#pending.get(requestNumber);
    this.#pending.delete(requestNumber);
    if (error === undefined) pending?.answer.resolve(value);
    else pending?.answer.reject(new AskError(error, retry));
  }

  /**
   * Rejects the open requests of one running instance. If `runNumber` is `undefined`, it rejects the requests that were
   * made outside any instance.
   */
  abandon(runNumber: number | undefined, error: string): void {
    for (const [requestNumber, pending] of this.#pending) {
      if (pending.i === runNumber) this.onResponse({ t: "answer", q: requestNumber, error, retry: true });
    }
  }
}
