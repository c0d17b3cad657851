// Sends a host's requests (`ask` frames) to Muster, and matches the responses to them.

import { Deferred } from "../deferred.js";
import { json } from "./encoding.js";
import type { Frame } from "./frames.js";
import type { Link } from "./link.js";

/**
 * A hosted agent's request to Muster or to another instance failed. The `retry` field is true if the same request may
 * succeed later.
 */
export class AskError extends Error {
  override name = "AskError";

  /** @param retry Whether asking again may work later. An interrupted call may have run all the same. */
  constructor(
    message: string,
    readonly retry: boolean,
  ) {
    super(message);
  }
}

export type Question = { what: string } & Record<string, unknown>;

export class Questions {
  readonly #link: Link;
  readonly #open = new Map<number, { answer: Deferred<unknown>; i: number | undefined }>();
  #count = 0;

  constructor(link: Link) {
    this.#link = link;
  }

  async ask(question: Question, i?: number, send = (frame: string) => this.#link.send(frame)): Promise<unknown> {
    if (this.#link.ended) throw new AskError("The host is closed", false);
    this.#count += 1;
    const q = this.#count;
    send(json({ t: "ask", q, i, ...question }));
    const answer = new Deferred<unknown>();
    this.#open.set(q, { answer, i });
    return answer.promise;
  }

  answer({ q, value, error, retry = false }: Frame<"answer">): void {
    const open = this.#open.get(q);
    this.#open.delete(q);
    if (error === undefined) open?.answer.resolve(value);
    else open?.answer.reject(new AskError(error, retry));
  }

  /**
   * Rejects the open requests of one running instance. With `undefined`, it rejects those made outside any instance.
   */
  abandon(i: number | undefined, error: string): void {
    for (const [q, open] of this.#open) {
      if (open.i === i) this.answer({ t: "answer", q, error, retry: true });
    }
  }
}
