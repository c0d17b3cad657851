// Encodes the values that RPC supports but structured clone does not. HTTP requests and responses are passed by value.
// Streams, functions and RPC targets are passed by reference.

import { deserialize, serialize } from "../../clone.js";
import { headOf } from "../../http.js";
import { dispose, isStub, RpcPromise, RpcTarget } from "./stub.js";

export interface Exporter {
  exportTarget: (target: object) => number;
  exportStream: (stream: ReadableStream) => number;
}

export interface Importer {
  importTarget: (id: number) => object;
  importStream: (id: number) => ReadableStream;
}

class Writer extends RpcTarget {
  readonly #writer: WritableStreamDefaultWriter;

  constructor(stream: WritableStream) {
    super();
    this.#writer = stream.getWriter();
  }

  write(chunk: unknown): Promise<void> {
    return this.#writer.write(chunk);
  }

  close(): Promise<void> {
    return this.#writer.close();
  }

  abort(reason: unknown): Promise<void> {
    return this.#writer.abort(reason);
  }

  [Symbol.dispose](): void {
    this.abort(new Error("The stream was disconnected before its end.")).catch(() => undefined);
  }
}

function writableOf(writer: Writer): WritableStream {
  return new WritableStream({
    write: (chunk) => writer.write(chunk),
    close: () => writer.close().finally(() => dispose(writer)),
    abort: (reason) => writer.abort(reason).finally(() => dispose(writer)),
  });
}

export function encode(root: unknown, { exportTarget, exportStream }: Exporter): string {
  return serialize(root, {
    Target: (value) =>
      ((typeof value === "function" && !(value instanceof RpcPromise)) ||
        value instanceof RpcTarget ||
        isStub(value)) &&
      exportTarget(value as object),
    Readable: (value) => value instanceof ReadableStream && exportStream(value),
    Writable: (value) => value instanceof WritableStream && exportTarget(new Writer(value)),
    Headers: (value) => value instanceof Headers && [...value],
    Request: (value) =>
      value instanceof Request && [
        value.url,
        { method: value.method, headers: value.headers, redirect: value.redirect, body: value.body },
      ],
    Response: (value) =>
      value instanceof Response &&
      value.status !== 101 && [value.body, { ...headOf(value), statusText: value.statusText, encodeBody: "manual" }],
  });
}

/** Decodes a value. It also returns the stubs in the value, which the caller must dispose of. */
export function decode(text: string, { importTarget, importStream }: Importer): { value: unknown; stubs: object[] } {
  const stubs: object[] = [];
  const value = deserialize(text, {
    Target(id: number) {
      stubs.push(importTarget(id));
      return stubs.at(-1);
    },
    Readable: importStream,
    Writable: (id: number) => writableOf(importTarget(id) as Writer),
    Headers: (list: [string, string][]) => new Headers(list),
    Request: (parts: [string, RequestInit]) => new Request(...parts),
    Response: (parts: [ReadableStream | null, ResponseInit]) => new Response(...parts),
  });

  return { value, stubs };
}
