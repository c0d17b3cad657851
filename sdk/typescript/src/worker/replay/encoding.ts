// Converts values to JSON in two ways. Values for other programs become plain JSON. Step results use a tagged encoding,
// from which a replay restores types such as `Date`, `Map` and `Uint8Array`.

import { toMicros } from "../../client/agents/amounts.js";
import { withNumericAmount } from "../../client/tasks/targets.js";
import { libraryFatal, throwFatalIfPermanent } from "../errors.js";
import type { RecordState } from "./records.js";

const TAG = "$muster";
/**
 * A step result that nests deeper than this is stored as JSON text. The server accepts only 64 levels of JSON, and the
 * request and the record around the result use some of them.
 */
const DEPTH_MAX = 40;
/** The maximum depth of values other than step results. A request wraps such a value in up to five more levels. */
const LEVELS_MAX = 59;

type Replacer = (this: Record<string, unknown>, name: string, item: unknown) => unknown;

function wouldBeEmptied(item: object): boolean {
  if ([Map, Set, Promise, Response, DataView].some((Class) => item instanceof Class)) return true;
  const prototype: unknown = Object.getPrototypeOf(item);
  const isPlain = prototype === null || Object.getPrototypeOf(prototype) === null;

  return (
    !isPlain &&
    !Array.isArray(item) &&
    !ArrayBuffer.isView(item) &&
    Object.keys(item).length === 0 &&
    item.valueOf() === item
  );
}

function rejectLossyValue(_: string, item: unknown): unknown {
  if (typeof item === "object" && item !== null && wouldBeEmptied(item)) {
    throw new TypeError(`a ${item.constructor.name} would become {} in JSON and lose its contents`);
  }
  return item;
}

function stringify(what: string, value: unknown, replacer: Replacer): string {
  try {
    const text = JSON.stringify(value, replacer) as string | undefined;
    if (text === undefined) throw new TypeError(`it is a ${typeof value}`);
    return text;
  } catch (error) {
    throw libraryFatal(`${what} must be JSON: ${(error as Error).message}`);
  }
}

/** Returns the value after a round trip through JSON. Throws `Fatal` if the value cannot be represented. */
export function checkedJson(what: string, value: unknown): unknown {
  return value === undefined ? undefined : JSON.parse(stringify(what, value, rejectLossyValue));
}

/**
 * Throws if a value nests too deeply for the server. Use it for values that are sent later or in a batch, because the
 * server's own error would then not reach the handler.
 */
export function checkedDepth<T>(what: string, value: T): T {
  if (isDeeperThan(value, LEVELS_MAX)) throw libraryFatal(`${what} must not nest deeper than ${LEVELS_MAX} levels`);
  return value;
}

/**
 * Throws if a name is not valid Unicode. Without this check, the server would reject the name later, and the whole task
 * would fail.
 */
export function checkedName(name: string): string {
  if (/\p{Surrogate}/u.test(name)) {
    throw libraryFatal(`the name ${JSON.stringify(name)} is not valid Unicode, because it has an unpaired surrogate`);
  }
  return name;
}

export function checkedString(what: string, value: unknown): string {
  if (typeof value !== "string") throw libraryFatal(`${what} must be a string, not ${typeof value}`);
  return value;
}

const base64 = (bytes: Uint8Array): string => Buffer.from(bytes).toString("base64");
const bytesOf = (text: string): Uint8Array<ArrayBuffer> => new Uint8Array(Buffer.from(text, "base64"));

const VIEWS: Record<string, new (buffer: ArrayBuffer) => unknown> = {
  DataView,
  Int8Array,
  Uint8ClampedArray,
  Int16Array,
  Uint16Array,
  Int32Array,
  Uint32Array,
  Float32Array,
  Float64Array,
  BigInt64Array,
  BigUint64Array,
};

/**
 * Returns a type tag and a JSON representation for a value that plain JSON would change. Pass the original value, not
 * the result of its `toJSON` method.
 */
function tagOf(original: unknown): [string, unknown] | undefined {
  if (typeof original === "bigint") return ["bigint", String(original)];
  if (typeof original === "number") return Number.isFinite(original) ? undefined : ["number", String(original)];
  if (typeof original !== "object" || original === null) return undefined;
  if (original instanceof Date) return ["Date", Date.prototype.toJSON.call(original)];
  if (Buffer.isBuffer(original)) return ["Buffer", base64(original)];
  if (original instanceof Uint8Array) return ["Uint8Array", base64(original)];
  if (original instanceof ArrayBuffer) return ["ArrayBuffer", base64(new Uint8Array(original))];
  if (ArrayBuffer.isView(original) && Object.hasOwn(VIEWS, original.constructor.name)) {
    return [
      "view",
      [original.constructor.name, base64(new Uint8Array(original.buffer, original.byteOffset, original.byteLength))],
    ];
  }
  if (original instanceof Map) return ["Map", [...original]];
  if (original instanceof Set) return ["Set", [...original]];
  return TAG in original ? ["object", Object.entries(original)] : undefined;
}

const REVIVERS: Record<string, (encoded: never) => unknown> = {
  bigint: BigInt,
  number: Number,
  Date: (text: string | null) => new Date(text ?? NaN),
  Buffer: (text: string) => Buffer.from(text, "base64"),
  Uint8Array: bytesOf,
  ArrayBuffer: (text: string) => bytesOf(text).buffer,
  view: ([name, text]: [string, string]) => new (VIEWS[name] ?? Uint8Array)(bytesOf(text).buffer),
  Map: (entries: [unknown, unknown][]) => new Map(entries),
  Set: (items: unknown[]) => new Set(items),
  object: Object.fromEntries,
};

function isDeeperThan(value: unknown, levels: number): boolean {
  if (typeof value !== "object" || value === null) return false;
  return levels === 0 || Object.values(value).some((item) => isDeeperThan(item, levels - 1));
}

export interface EncodedResult {
  result?: unknown;
  state?: RecordState;
}

/** Returns the record fields that store a value. */
export function encodeResult(what: string, value: unknown): EncodedResult {
  if (value === undefined) return {};
  if (typeof value === "string" && !/\p{Surrogate}/u.test(value)) return { result: value };

  const state: RecordState = {};
  const text = stringify(what, value, function (name, item) {
    const tag = tagOf(this[name]);
    if (!tag) return rejectLossyValue(name, item);
    state.tagged = true;
    return { [TAG]: tag[0], value: tag[1] };
  });

  const result: unknown = JSON.parse(text);
  // The server would reject deeply nested JSON and replace unpaired surrogates, so such results are stored as text.
  const needsText = isDeeperThan(result, DEPTH_MAX) || /\\ud[89a-f]/.test(text);
  return needsText ? { result: text, state: { ...state, as_text: true } } : { result, state };
}

/** Returns a fresh copy of a stored result, because the handler may modify it. */
export function decodeResult({ result, state = {} }: EncodedResult): unknown {
  if (!state.as_text && (typeof result !== "object" || result === null)) return result;
  const revive = (_: string, item: { [TAG]?: string; value: never } | null): unknown => {
    const reviver = state.tagged ? REVIVERS[item?.[TAG] ?? ""] : undefined;
    return reviver && item ? reviver(item.value) : withNumericAmount(item);
  };

  const text = state.as_text ? (result as string) : JSON.stringify(result);
  // Parsing with a reviver is slow, so it is left out for a result that can contain neither a tag nor a deal.
  const needsReviver = state.tagged || text.includes('"agreementId"');
  return JSON.parse(text, needsReviver ? revive : undefined);
}

/** Returns the amount in millionths. */
export function checkedAmount(name: string, amount: unknown): bigint {
  try {
    return toMicros(amount, name);
  } catch (error) {
    return throwFatalIfPermanent(error);
  }
}
