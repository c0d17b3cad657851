// Computes the hashes with which a replay matches an operation to its stored record.

import { createHash } from "node:crypto";
import { withoutSignatures } from "../../client/files/file-values.js";
import { isFields } from "../../client/values.js";
import { PARTIAL } from "./record-matching.js";

/**
 * Limits on how much of a step's arguments is hashed. An agent may pass its whole history to every step, so hashing all
 * of it would take quadratic time.
 */
const VALUES_MAX = 500;
const CHARS_MAX = 64 * 1024;
const UNHASHED_PIECES_MAX = 1_000;

const hashOf = (text: string): string => createHash("sha256").update(text).digest("hex").slice(0, 24);

export function sortedJson(value: unknown): string {
  const sortKeys = (_: string, item: unknown): unknown =>
    isFields(item)
      ? Object.fromEntries(
          Object.keys(item)
            .sort()
            .map((name) => [name, item[name]]),
        )
      : item;
  return JSON.stringify(value ?? null, sortKeys);
}

/** Hashes a JSON value. The order of keys and the signatures in file URLs do not affect the hash. */
export const digest = (value: unknown): string => hashOf(withoutSignatures(sortedJson(value)));

const quoted = (text: string): string => withoutSignatures(JSON.stringify(text));

/** Computes the digest of a growing text without reading all of it each time. */
export class TextDigest {
  readonly #hash = createHash("sha256").update('"');
  #unhashed = "";
  #length = 0;
  #pieceCount = 0;

  add(text: string): void {
    this.#unhashed += text;
    this.#length += text.length;
    this.#pieceCount += 1;
    if (this.#pieceCount % UNHASHED_PIECES_MAX === 0) this.current();
  }

  /** Returns the length of the text, and what `digest` returns for it. */
  current(): [number, string] {
    const text = this.#unhashed;
    // The end of the text may be the first half of a surrogate pair, or the beginning of a signed URL. Both are hashed
    // differently once they are complete, so do not hash that end yet. A URL starts with "http" and contains no space.
    // So to hold back an incomplete URL, it is enough to stop at the first "h" in the last word.
    const lastWordStart = text.lastIndexOf(" ") + 1;
    const end = lastWordStart + text.slice(lastWordStart).search(/h|[\ud800-\udbff]?$/);
    this.#hash.update(quoted(text.slice(0, end)).slice(1, -1));
    this.#unhashed = text.slice(end);
    return [this.#length, this.#hash.copy().update(quoted(this.#unhashed).slice(1)).digest("hex").slice(0, 24)];
  }
}

/**
 * Whether an object is plain data. Objects with methods, such as the task or a client, are not hashed, because their
 * contents may differ between attempts.
 */
function isPlainData(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return (
    (prototype === Object.prototype || prototype === null) &&
    !Object.values(value).some((item) => typeof item === "function")
  );
}

/**
 * Hashes a step's arguments, which may be any values. The hash starts with `PARTIAL` if some of the arguments could not
 * be hashed. With a `replacement`, the arguments are hashed as if they contained its second text in place of its first.
 */
export function digestOfArguments(args: unknown[], { replacement }: { replacement?: [string, string] } = {}): string {
  if (args.length === 0) return PARTIAL;

  let valueCount = 0;
  let charCount = 0;
  let isComplete = true;

  function markPartial(): string {
    isComplete = false;
    return PARTIAL;
  }

  function text(given: string): string {
    const fullText = withoutSignatures(replacement ? given.replaceAll(...replacement) : given);
    const included = fullText.slice(0, Math.max(0, CHARS_MAX - charCount));
    charCount += included.length;
    return `${fullText.length}:${included}${included.length < fullText.length ? markPartial() : ""}`;
  }

  function describeList(items: unknown[]): string {
    const included = [];
    for (const item of items) {
      if (valueCount >= VALUES_MAX) return `[${items.length}:${included.join()}${markPartial()}]`;
      included.push(describe(item));
    }
    return `[${included.join()}]`;
  }

  function describe(value: unknown): string {
    valueCount += 1;
    if (typeof value === "string") return text(value);
    if (typeof value === "function" || typeof value === "symbol") return markPartial();
    if (typeof value !== "object" || value === null) return String(value);
    if (Array.isArray(value)) return describeList(value);
    if (value instanceof Date || value instanceof URL) return text(String(value.toJSON()));
    if (value instanceof Uint8Array) return text(Buffer.from(value.subarray(0, CHARS_MAX + 1)).toString("latin1"));
    if (!isPlainData(value)) return markPartial();

    const entries = Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1));
    return `{${describeList(entries.flat())}}`;
  }

  const hash = hashOf(describeList(args));
  return isComplete ? hash : PARTIAL + hash;
}
