// The answer to one event: any number of parts, then one `done`.

import { Deferred } from "../deferred.js";
import { errorText, opaqueJson } from "./encoding.js";
import type { Run } from "./run.js";

/** Bytes that a response may be ahead of its reader. */
const AHEAD_MAX = 2 * 1024 * 1024;

const valueField = (value: unknown, { sizes }: Run) =>
  value === undefined ? "" : `,"value":${opaqueJson("The result", value, sizes.messageBytesMax)}`;

export class Reply {
  readonly #instance: Run;
  readonly #n: number;
  /** Made on demand: most events never ask, and one costs more than the rest of a call. */
  #controller: AbortController | undefined;
  #cancelled = false;
  #done = false;
  #ahead = 0;
  #taken: Deferred | undefined;
  #flushes = 0;
  #confirmedFlushes = 0;

  /** @param client The connection whose event this is. */
  constructor(
    instance: Run,
    n: number,
    readonly client: number | undefined,
  ) {
    this.#instance = instance;
    this.#n = n;
  }

  /** Whether anything more would be heard. */
  get isOpen(): boolean {
    return !this.#done && !this.#cancelled;
  }

  /** Aborted when nobody waits for the answer any more. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.#cancelled) this.#controller.abort();
    return this.#controller.signal;
  }

  part(fields: object): void {
    if (this.isOpen) this.#instance.send("part", { n: this.#n, ...fields });
  }

  partValue(value: unknown): void {
    if (this.isOpen) this.#instance.sendFields("part", `"n":${this.#n}${valueField(value, this.#instance)}`);
  }

  done(fields: object = {}): void {
    if (!this.#done) this.#instance.send("done", { n: this.#n, ...fields });
    this.#done = true;
  }

  doneValue(value: unknown): void {
    if (!this.#done) this.#instance.sendFields("done", `"n":${this.#n}${valueField(value, this.#instance)}`);
    this.#done = true;
  }

  fail(error: unknown): void {
    this.done({ error: errorText(error) });
  }

  cancel(): void {
    this.#cancelled = true;
    this.#controller?.abort();
    this.taken(0);
  }

  taken(bytes: number): void {
    this.#ahead -= bytes;
    if (bytes === 0) this.#confirmedFlushes += 1;
    this.#taken?.resolve();
    this.#taken = undefined;
  }

  /** Resolves when Muster has stored the chunks of a task so far. */
  async flush(): Promise<void> {
    const number = (this.#flushes += 1);
    this.partValue("flush");
    while (this.#confirmedFlushes < number && this.isOpen) await (this.#taken ??= new Deferred()).promise;
  }

  /** Counts bytes as sent, and resolves when both the reader and the link can take more. */
  async pace(bytes: number): Promise<void> {
    this.#ahead += bytes;
    while (this.#ahead >= AHEAD_MAX && this.isOpen) await (this.#taken ??= new Deferred()).promise;
    await this.#instance.services.link.room();
  }
}
