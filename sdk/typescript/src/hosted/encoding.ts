// Encodes values for the connection between a host (a process that runs agent instances) and Muster. If Muster received
// an invalid value, it would drop the connection, and every instance on the host would stop. These functions therefore
// throw before such a value is sent, so that the error goes to the code that produced the value.

import type { FrameContent } from "./frames.js";

/** A text or binary WebSocket message. */
export type WSMessage = string | ArrayBuffer | ArrayBufferView;

const ERROR_LENGTH_MAX = 8_192;

const tooLarge = (what: string, bytesMax: number) => new RangeError(`${what} is larger than ${bytesMax} bytes`);

export function checkSize(what: string, text: string, bytesMax: number): string {
  // A UTF-16 code unit takes at most three bytes, so short texts need not be measured.
  if (text.length * 3 > bytesMax && Buffer.byteLength(text) > bytesMax) throw tooLarge(what, bytesMax);
  return text;
}

/**
 * Like `JSON.stringify`, but throws a more helpful error if the value contains a bigint. That can happen because SQL
 * queries return large integers as bigints.
 */
export function stringify(what: string, value: unknown): string {
  try {
    return JSON.stringify(value);
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    return JSON.stringify(value, (key, item: unknown) => {
      if (typeof item !== "bigint") return item;
      const location = key === "" ? "is a BigInt" : `has a BigInt at "${key}"`;
      const advice = "convert it with String(value), or in SQL with CAST(column AS TEXT)";
      throw new TypeError(`${what} ${location}, which JSON cannot represent: ${advice}`);
    });
  }
}

/** Encodes a value that Muster passes on without parsing it. Any JSON is allowed, including unpaired surrogates. */
export function opaqueJson(what: string, value: unknown, bytesMax: number): string {
  const text = stringify(what, value) as string | undefined;
  if (text === undefined) throw new TypeError(`${what} is not a JSON value`);
  return checkSize(what, text, bytesMax);
}

/**
 * Encodes JSON that Muster parses. Unpaired surrogates become U+FFFD, as on any WebSocket, because UTF-8 cannot
 * represent them.
 */
export function json(value: string | object): string {
  const text = stringify("The value", value);
  return text.includes("\\ud")
    ? text.replaceAll(/(\\\\)|\\ud[89a-f]../g, (_, backslash?: string) => backslash ?? "\ufffd")
    : text;
}

/** @internal */
export function toBuffer(data: ArrayBuffer | ArrayBufferView): Buffer {
  return ArrayBuffer.isView(data) ? Buffer.from(data.buffer, data.byteOffset, data.byteLength) : Buffer.from(data);
}

/** Encodes a WebSocket message as one JSON field: `text` for a string, or `b64` for bytes. */
export function messageField(message: WSMessage, bytesMax: number): string {
  if (typeof message === "string") return `"text":${json(checkSize("The message", message, bytesMax))}`;
  const bytes = toBuffer(message);
  if (bytes.length > bytesMax) throw tooLarge("The message", bytesMax);
  return `"b64":"${bytes.toString("base64")}"`;
}

export function decodeBytes({ text, b64 }: FrameContent): ArrayBuffer {
  // The bytes are copied, because small Buffers share their memory.
  return new Uint8Array(b64 === undefined ? Buffer.from(text ?? "") : Buffer.from(b64, "base64")).buffer;
}

/** Returns the error message that a caller may see. It never includes the stack. */
export function errorText(error: unknown): string {
  const text: unknown = error instanceof Error ? error.message : error;
  if (typeof text !== "string" || text === "") return "Unknown error";
  // The middle is cut, because the cause of a long error is often on its last line.
  const half = ERROR_LENGTH_MAX / 2 - 3;
  return text.length <= ERROR_LENGTH_MAX ? text : `${text.slice(0, half)} […] ${text.slice(-half)}`;
}
