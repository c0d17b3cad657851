// Sends this process's reply to one event from the Muster server, such as a method call or an HTTP request.
//
// A reply consists of JSON messages, called frames: any number of `part` frames, followed by one `done` frame. Each
// frame names the event by its number, in the field `n`.

import { errorText, opaqueJson } from "./encoding.js";
import type { InstanceRun } from "./run.js";

/** Sending pauses when this many bytes of a response have been sent but not yet read. */
const UNREAD_BYTES_MAX = 2 * 1024 * 1024;

const valueField = (value: unknown, { sizes }: InstanceRun) =>
  value === undefined ? "" : `,"value":${opaqueJson("The result", value, sizes.messageBytesMax)}`;

export class Reply {
  readonly #instance: InstanceRun;
  readonly #eventNumber: number;
  /**
   * Created on demand. Most events never use the signal, and creating a controller costs more than the rest of a call.
   */
  #controller: AbortController | undefined;
  #cancelled = false;
  #done = false;
  #unreadBytes = 0;
  #acknowledgement: PromiseWithResolvers<void> | undefined;
  #flushes = 0;
  #confirmedFlushes = 0;

  /** @param client The number of the client connection that caused the event. */
  constructor(
    instance: InstanceRun,
    eventNumber: number,
    readonly client: number | undefined,
  ) {
    this.#instance = instance;
    this.#eventNumber = eventNumber;
  }

  /** Whether the reply has neither ended nor been cancelled. */
  get isOpen(): boolean {
    return !this.#done && !this.#cancelled;
  }

  /** Aborted when Muster cancels the event, which happens once nobody is waiting for the reply. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.#cancelled) this.#controller.abort();
    return this.#controller.signal;
  }

  part(fields: object): void {
    if (this.isOpen) this.#instance.send("part", { n: this.#eventNumber, ...fields });
  }

  partValue(value: unknown): void {
    if (this.isOpen) this.#instance.sendFields("part", `"n":${this.#eventNumber}${valueField(value, this.#instance)}`);
  }

  done(fields: object = {}): void {
    if (!this.#done) this.#instance.send("done", { n: this.#eventNumber, ...fields });
    this.#done = true;
  }

  doneValue(value: unknown): void {
    if (!this.#done) this.#instance.sendFields("done", `"n":${this.#eventNumber}${valueField(value, this.#instance)}`);
    this.#done = true;
  }

  fail(error: unknown): void {
    this.done({ error: errorText(error) });
  }

  cancel(): void {
    this.#cancelled = true;
    this.#controller?.abort();
    this.acknowledge(0);
  }

  // Handles Muster's report of how many bytes the reader has consumed. Zero has a special meaning: it is Muster's
  // confirmation of a `flush` request.
  acknowledge(bytes: number): void {
    this.#unreadBytes -= bytes;
    if (bytes === 0) this.#confirmedFlushes += 1;
    this.#acknowledgement?.resolve();
    this.#acknowledgement = undefined;
  }

  /** Resolves once Muster has stored all task output that this reply has sent so far. */
  async flush(): Promise<void> {
    this.#flushes += 1;
    const flushNumber = this.#flushes;
    this.partValue("flush");
    while (this.#confirmedFlushes < flushNumber && this.isOpen) await this.#nextAcknowledgement();
  }

  #nextAcknowledgement(): Promise<void> {
    this.#acknowledgement ??= Promise.withResolvers<void>();
    return this.#acknowledgement.promise;
  }

  /** Counts bytes as sent, and resolves when both the reader and the connection to Muster can accept more. */
  async pace(bytes: number): Promise<void> {
    this.#unreadBytes += bytes;
    while (this.#unreadBytes >= UNREAD_BYTES_MAX && this.isOpen) await this.#nextAcknowledgement();
    await this.#instance.services.link.waitForCapacity();
  }
}
