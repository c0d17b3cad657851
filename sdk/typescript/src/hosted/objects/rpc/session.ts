// One side of an RPC session between Durable Objects. It tracks the open calls, and the object references and streams
// that it has exported to the other side or imported from it.
//
// A packet is a line of JSON, `[kind, id, …]`, and then a value. Each side numbers its own calls and references.
//
// When one side passes a function or an `RpcTarget`, the other side gets a stub, which is a proxy that calls back
// through the session. The receiver sends a `release` packet when it no longer needs the stub. The reader of a stream
// sends `taken` packets, which report how many bytes it has read.

import { setImmediate as nextImmediate } from "node:timers/promises";
import { deserialize, isPlain, serialize } from "../../clone.js";
import { errorText } from "../../encoding.js";
import { currentScope, deliver, type ObjectContext, throughInputGate } from "../scope.js";
import { type Gate, StreamReceiver, StreamSender } from "./streams.js";
import { access, dispose, type Invoke, referenceStub, retain } from "./stub.js";
import { decode, encode } from "./values.js";

/** The reserved id of the session's target object. Calls can address this object without it being exported first. */
const ROOT = 0;
const ERROR_LENGTH_MAX = 256 * 1024;

type PacketHeader =
  | ["call", id: number, target: number, path: string[]]
  | ["return" | "throw" | "release" | "chunk" | "end" | "taken", id: number];
/**
 * A function that handles an incoming call and passes the result to `finish`. It must call `finish` inside the async
 * context of the called object, so that any references in the result are registered as belonging to that object.
 */
type Serve = (path: string[], args: unknown[] | undefined, finish: (result: unknown) => Promise<void>) => Promise<void>;

export function disconnected(code: number, reason: string): Error {
  return Object.assign(new Error(`Network connection lost: ${reason || code}`), {
    retryable: code !== 1009,
    overloaded: code === 1013,
  });
}

/** Serializes any thrown value as an error that fits into one message. */
export function writeError(thrown: unknown): string {
  const error =
    thrown instanceof Error ? thrown : Object.assign(new Error(errorText(thrown)), isPlain(thrown) && thrown);
  const text = serialize(error);
  return text.length <= ERROR_LENGTH_MAX ? text : serialize(new Error(errorText(error)));
}

/**
 * Delivers each chunk of a stream argument in its own tick of the event loop. Other input waits at the Durable Object's
 * input gate, which admits events one at a time. These chunks skip the gate.
 *
 * Waiting at the gate could deadlock. Node starts to read a request's body as soon as the request is copied. If the
 * object then calls `blockConcurrencyWhile`, the gate holds back that read until the callback ends. A callback that
 * reads the body would therefore wait forever.
 */
const inOwnTick: Gate = (arrival) => arrival.then(nextImmediate);

export class Session {
  onIdle: (() => void) | undefined;
  readonly #write: (packet: string) => unknown;
  readonly #serveRoot: Serve | undefined;
  readonly #calls = new Map<number, PromiseWithResolvers<unknown>>();
  readonly #servingCallIds = new Set<number>();
  readonly #exports = new Map<number, { target: object; scope: ObjectContext } | StreamSender>();
  readonly #imports = new Map<number, StreamReceiver | undefined>();
  #lastId = ROOT;
  #failure: Error | undefined;

  constructor(write: (packet: string) => unknown, serveRoot?: Serve) {
    this.#write = write;
    this.#serveRoot = serveRoot;
  }

  get isIdle(): boolean {
    return this.#calls.size + this.#servingCallIds.size + this.#exports.size + this.#imports.size === 0;
  }

  readonly invoke: Invoke = (path, args) => this.#call(ROOT, path, args);

  receive(packet: string): void {
    const split = packet.indexOf("\n");
    this.#handle(JSON.parse(packet.slice(0, split)) as PacketHeader, packet.slice(split + 1));
    this.#checkIdle();
  }

  end(failure: Error): void {
    this.#failure = failure;
    for (const call of this.#calls.values()) call.reject(failure);
    for (const stream of this.#imports.values()) stream?.end(failure);
    for (const id of this.#exports.keys()) this.#releaseExport(id);
    for (const open of [this.#calls, this.#imports, this.#servingCallIds]) open.clear();
    this.#checkIdle();
  }

  #handle(header: PacketHeader, text: string): void {
    const [, id] = header;
    switch (header[0]) {
      case "call":
        return void this.#serveCall(id, header[2], header[3], text);
      case "return":
        this.#calls.get(id)?.resolve(Promise.try(() => this.#decodeResult(text)));
        return void this.#calls.delete(id);
      case "throw":
        this.#calls.get(id)?.reject(Object.assign(deserialize(text) as Error, { remote: true }));
        return void this.#calls.delete(id);
      case "release":
        return this.#releaseExport(id);
      case "chunk":
        return this.#imports.get(id)?.push(text);
      case "end":
        this.#imports.get(id)?.end(text ? deserialize(text) : undefined);
        return void this.#imports.delete(id);
      case "taken":
        return (this.#exports.get(id) as StreamSender | undefined)?.acknowledge(Number(text));
    }
  }

  #checkIdle(): void {
    if (this.isIdle) this.onIdle?.();
  }

  #send(header: PacketHeader, text = ""): void {
    if (!this.#failure) this.#write(`${JSON.stringify(header)}\n${text}`);
  }

  #sendValue(header: PacketHeader, value: unknown): void {
    const lastIdBefore = this.#lastId;
    try {
      this.#send(header, encode(value, { exportTarget: this.#exportTarget, exportStream: this.#exportStream }));
      if (this.#failure) throw this.#failure;
    } catch (error) {
      for (let id = lastIdBefore + 1; id <= this.#lastId; id += 1) this.#releaseExport(id);
      throw error;
    }
  }

  async #call(target: number, path: string[], args: unknown[] | undefined): Promise<unknown> {
    this.#lastId += 1;
    const id = this.#lastId;
    const result = Promise.withResolvers<unknown>();
    this.#sendValue(["call", id, target, path], args);
    this.#calls.set(id, result);
    return throughInputGate(result.promise);
  }

  async #serveCall(id: number, target: number, path: string[], text: string): Promise<void> {
    let stubs: object[] = [];
    this.#servingCallIds.add(id);
    try {
      const args = this.#decode(text, inOwnTick);
      stubs = args.stubs;
      await this.#serverOf(target)(path, args.value as unknown[] | undefined, async (result) => {
        const value = await result;
        currentScope().actor?.signal.throwIfAborted();
        this.#sendValue(["return", id], value);
      });
    } catch (error) {
      this.#send(["throw", id], writeError(error));
    }

    this.#servingCallIds.delete(id);
    stubs.forEach(dispose);
    this.#checkIdle();
  }

  #serverOf(id: number): Serve {
    if (id === ROOT && this.#serveRoot) return this.#serveRoot;
    const exported = this.#exports.get(id);
    if (!exported || exported instanceof StreamSender) throw new Error("RPC stub used after being disposed.");
    return (path, args, finish) => deliver(exported.scope, () => finish(access(exported.target, path, args)));
  }

  #decode(text: string, gate: Gate): ReturnType<typeof decode> {
    return decode(text, { importTarget: this.#importTarget, importStream: (id) => this.#importStream(id, gate) });
  }

  /** Decodes a result, and makes it disposable, so that any returned object can be declared with `using`. */
  #decodeResult(text: string): unknown {
    const { value, stubs } = this.#decode(text, throughInputGate);
    if (typeof value !== "object" || value === null) return value;
    return Object.defineProperty(value, Symbol.dispose, {
      value: () => stubs.forEach(dispose),
      configurable: true,
      writable: true,
    });
  }

  readonly #exportTarget = (target: object): number => {
    this.#lastId += 1;
    this.#exports.set(this.#lastId, { target: retain(target), scope: currentScope() });
    return this.#lastId;
  };

  readonly #exportStream = (stream: ReadableStream): number => {
    this.#lastId += 1;
    const id = this.#lastId;
    const sender = new StreamSender(stream);

    const end = (failure?: string) => {
      if (this.#exports.has(id)) this.#send(["end", id], failure);
      this.#releaseExport(id);
      this.#checkIdle();
    };

    this.#exports.set(id, sender);
    const pumping = sender.pump((chunk) => this.#exports.has(id) && this.#send(["chunk", id], chunk));
    const tracked = currentScope().actor?.unlessAborted(pumping) ?? pumping;
    tracked.then(
      () => end(),
      (error: unknown) => end(writeError(error)),
    );
    return id;
  };

  #releaseExport(id: number): void {
    const exported = this.#exports.get(id);
    this.#exports.delete(id);
    if (exported instanceof StreamSender) exported.cancel();
    else if (exported) deliver(exported.scope, () => dispose(exported.target)).catch(() => undefined);
  }

  readonly #importTarget = (id: number): object => {
    this.#imports.set(id, undefined);
    return referenceStub(
      (path, args) => this.#call(id, path, args),
      () => this.#releaseImport(id),
    );
  };

  #importStream(id: number, gate: Gate): ReadableStream {
    const receiver = new StreamReceiver();
    this.#imports.set(id, receiver);
    return receiver.stream(
      gate,
      (bytes) => this.#send(["taken", id], String(bytes)),
      () => this.#releaseImport(id),
    );
  }

  #releaseImport(id: number): void {
    if (!this.#imports.delete(id)) return;
    this.#send(["release", id]);
    this.#checkIdle();
  }
}
