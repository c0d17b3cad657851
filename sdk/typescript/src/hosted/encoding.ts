// Writes values as the link carries them. A frame that Muster cannot read ends every instance of the host, so whatever would make one
// throws here, in the code that caused it.

import type { Content } from "./frames.js";

/** A text or binary WebSocket message. */
export type WSMessage = string | ArrayBuffer | ArrayBufferView;

const ERROR_LENGTH_MAX = 8_192;

const tooLarge = (what: string, bytesMax: number) => new RangeError(`${what} is larger than ${bytesMax} bytes`);

export function checkSize(what: string, text: string, bytesMax: number): string {
  // A UTF-16 unit takes three bytes at most, so short texts need not be measured.
  if (text.length * 3 > bytesMax && Buffer.byteLength(text) > bytesMax) throw tooLarge(what, bytesMax);
  return text;
}

/** `JSON.stringify`, whose error at a bigint says where that is and what to do. SQL gives one for a large integer. */
export function stringify(what: string, value: unknown): string {
  try {
    return JSON.stringify(value);
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    return JSON.stringify(value, (key, item: unknown) => {
      if (typeof item !== "bigint") return item;
      const place = key === "" ? "is a BigInt" : `has a BigInt at "${key}"`;
      const advice = "convert it with String(value), or in SQL with CAST(column AS TEXT)";
      throw new TypeError(`${what} ${place}, which JSON cannot represent: ${advice}`);
    });
  }
}

/** A value of the agent's code. Muster takes any JSON here, lone surrogates too. */
export function opaqueJson(what: string, value: unknown, bytesMax: number): string {
  const text = stringify(what, value) as string | undefined;
  if (text === undefined) throw new TypeError(`${what} is not a JSON value`);
  return checkSize(what, text, bytesMax);
}

/** JSON that Muster reads. UTF-8 has no lone surrogates: they become U+FFFD, as on any WebSocket. */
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

/** The `text` or `b64` field of a `send` frame. */
export function messageField(message: WSMessage, bytesMax: number): string {
  if (typeof message === "string") return `"text":${json(checkSize("The message", message, bytesMax))}`;
  const bytes = toBuffer(message);
  if (bytes.length > bytesMax) throw tooLarge("The message", bytesMax);
  return `"b64":"${bytes.toString("base64")}"`;
}

export function decodeBytes({ text, b64 }: Content): ArrayBuffer {
  // Copied, as small buffers share their memory.
  return new Uint8Array(b64 === undefined ? Buffer.from(text ?? "") : Buffer.from(b64, "base64")).buffer;
}

/** What a caller is told of something thrown: never the stack. */
export function errorText(error: unknown): string {
  const text: unknown = error instanceof Error ? error.message : error;
  if (typeof text !== "string" || text === "") return "Unknown error";
  // The cause of a long error is often on its last line.
  const half = ERROR_LENGTH_MAX / 2 - 3;
  return text.length <= ERROR_LENGTH_MAX ? text : `${text.slice(0, half)} […] ${text.slice(-half)}`;
}
