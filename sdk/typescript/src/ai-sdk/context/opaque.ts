// Reads the built-in objects whose contents are not properties.
//
// A buffer is an `ArrayBuffer` or a view of one, such as a typed array. A replay can write its bytes back. Other opaque
// objects, such as a `URL`, are only compared by a checksum.

import { createHash } from "node:crypto";
import { types } from "node:util";

/** The key of the only member of an opaque object. That member is its bytes as text, or else a numeric checksum. */
export const STATE = "<opaque state>";

/** Each step that changes a buffer stores the whole buffer. */
const STORED_BYTES_MAX = 256 * 1024;
/** Keeps the bytes of a JSON text from looking like a JSON Web Token. */
const PREFIX = "base64:";
const WEB_CLASS_TAGS: unknown[] = ["URL", "URLSearchParams", "Headers"];

type BufferLike = ArrayBufferView | ArrayBufferLike;

export const isBuffer = (value: unknown): value is BufferLike =>
  ArrayBuffer.isView(value) || types.isAnyArrayBuffer(value);

export const isOpaque = (value: object): boolean =>
  isBuffer(value) || WEB_CLASS_TAGS.includes(Reflect.get(value, Symbol.toStringTag));

export const isWritableBuffer = (value: unknown): boolean => isBuffer(value) && value.byteLength <= STORED_BYTES_MAX;

export function stateOf(value: object): string | number {
  if (!isBuffer(value)) {
    const entries = Symbol.iterator in value ? [...(value as Iterable<unknown>)] : value;
    return checksumOf(JSON.stringify(entries));
  }

  const bytes = bytesOf(value);
  return isWritableBuffer(value) ? PREFIX + bytes.toString("base64") : checksumOf(bytes);
}

export const canWriteState = (before: unknown, after: unknown): boolean =>
  typeof before === "string" && typeof after === "string" && decode(before).length === decode(after).length;

export function writeState(buffer: BufferLike, state: string): void {
  bytesOf(buffer).set(decode(state));
}

const decode = (state: string): Buffer => Buffer.from(state.slice(PREFIX.length), "base64");

const checksumOf = (data: string | Buffer): number => createHash("sha256").update(data).digest().readUIntBE(0, 6);

/** The result shares its memory with the buffer. */
function bytesOf(buffer: BufferLike): Buffer {
  const memory = ArrayBuffer.isView(buffer) ? buffer.buffer : buffer;
  // Memory that was transferred to another thread cannot be viewed.
  if (memory.byteLength === 0) return Buffer.alloc(0);
  return ArrayBuffer.isView(buffer) ? Buffer.from(memory, buffer.byteOffset, buffer.byteLength) : Buffer.from(memory);
}
