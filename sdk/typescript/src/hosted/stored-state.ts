// Encodes the states that Muster stores for a hosted agent instance and for its connections. Each function also returns
// the decoded value, so that the agent's code immediately sees what it would see after a restart.

import { warnOnce } from "../client/warn-once.js";
import { fromClone, isJson, CLONE_KEY, unwrapResult } from "./call-values.js";
import { isClassInstance, isPlain, type Reducers, serialize } from "./clone.js";
import { checkSize, json, opaqueJson } from "./encoding.js";

/** Describes a `Set` or `Map`, as in `Set at "users"`. Returns `undefined` for any other item. */
function describeCollection(key: string, item: unknown): string | undefined {
  if (!(item instanceof Set || item instanceof Map)) return undefined;
  const type = item instanceof Set ? "Set" : "Map";
  return key === "" ? type : `${type} at "${key}"`;
}

/** Describes the first `Set` or `Map` in a value. JSON would drop its entries. */
export function findLostCollection(value: unknown): string | undefined {
  let found: string | undefined;
  JSON.stringify(value, (key, item: unknown) => {
    found ??= describeCollection(key, item);
    return item;
  });
  return found;
}

/**
 * Encodes the instance's state, which must be JSON because clients receive it. If the state contains a `Set` or `Map`,
 * JSON would drop its entries. The returned `problem` then describes that loss.
 */
export function encodeSharedState(state: unknown, bytesMax: number): { text: string; value: unknown; problem: string } {
  const exact = opaqueJson("The state", state, bytesMax);
  // An unpaired surrogate would not survive the UTF-8 encoding of the connection.
  const text = exact.includes("\\ud") ? json(JSON.parse(exact) as object) : exact;
  if (text === exact && isJson(state)) return { text, value: state, problem: "" };

  let lost: string | undefined;
  JSON.stringify(state, (key, item: unknown) => {
    lost ??= describeCollection(key, item);
    if (item instanceof Error && !Object.prototype.propertyIsEnumerable.call(item, "message")) {
      warnOnce("the state is stored as JSON, so an Error in it loses its message. Store `error.message` instead.");
    }
    return item;
  });

  const problem = lost
    ? `The state is stored as JSON, so the ${lost} would become {}: use an array or a plain object`
    : "";
  return { text, value: JSON.parse(text), problem };
}

/**
 * Whether to store the result of the value's `toJSON` method instead of the value itself. This is true for any value
 * with such a method, except a `Date` or a `Buffer`. A structured clone can store those two with their original types.
 */
const hasOwnJson = (value: unknown): value is { toJSON: () => unknown } =>
  typeof (value as { toJSON?: unknown } | null)?.toJSON === "function" &&
  !(value instanceof Date || Buffer.isBuffer(value));

const WITHOUT_CLASSES: Reducers = {
  Own: (value) => (hasOwnJson(value) ? [value.toJSON()] : isClassInstance(value) && [{ ...value }]),
};

/**
 * Whether a value can be stored as JSON. Two harmless changes are tolerated: JSON drops undefined properties, and it
 * copies an object that is referenced twice.
 */
function fitsJson(value: unknown, enclosing: unknown[] = []): boolean {
  if (enclosing.includes(value)) return false;
  const fits = (item: unknown) => fitsJson(item, [...enclosing, value]);
  if (Array.isArray(value)) return Object.keys(value).length === value.length && value.every(fits);
  if (!isPlain(value)) return isJson(value);
  return !(CLONE_KEY in value) && Object.values(value).every((item) => item === undefined || fits(item));
}

/**
 * Encodes a connection's state. JSON is preferred, because older hosts cannot read structured clones. A clone is used
 * only if JSON or UTF-8 would lose part of the state.
 */
export function encodeConnectionState(state: unknown, bytesMax: number): { stored: unknown; value: unknown } {
  const what = "The connection's state";
  if (isJson(state) && !opaqueJson(what, state, bytesMax).includes("\\ud")) return { stored: state, value: state };

  const clone = serialize(state, WITHOUT_CLASSES);
  const cloned = fromClone(clone);
  const text = fitsJson(cloned) ? JSON.stringify(cloned) : "";
  const stored: unknown = text && !text.includes("\\ud") ? JSON.parse(text) : { [CLONE_KEY]: clone };
  checkSize(what, JSON.stringify(stored), bytesMax);
  return { stored, value: decodeConnectionState(stored) };
}

/** Returns whether a value no longer has this JSON text. */
export function hasChangedFrom(text: string, value: unknown): boolean {
  try {
    return JSON.stringify(value) !== text;
  } catch {
    return true;
  }
}

export const decodeConnectionState = unwrapResult;
