// Encodes the states that Muster stores for a hosted agent instance and for its connections. Each function also returns
// the decoded value, so that the agent's code immediately sees what it would see after a restart.

import { warnOnce } from "../client/warn-once.js";
import { isJson, CLONE_KEY, unwrapResult } from "./call-values.js";
import { isClassInstance, type Reducers, serialize } from "./clone.js";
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

/** Encodes a connection's state. A structured clone is used if JSON or UTF-8 would change the state. */
export function encodeConnectionState(state: unknown, bytesMax: number): { stored: unknown; value: unknown } {
  const what = "The connection's state";
  if (isJson(state) && !opaqueJson(what, state, bytesMax).includes("\\ud")) return { stored: state, value: state };

  const stored = { [CLONE_KEY]: serialize(state, WITHOUT_CLASSES) };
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
