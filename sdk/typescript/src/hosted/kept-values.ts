// The states that Muster keeps for an instance and its connections. The code sees at once what it would see after a sleep.

import { fromClone, isJson, MARK, unwrapResult } from "./call-values.js";
import { isOwnClass, isPlain, type Reducers, serialize } from "./clone.js";
import { checkSize, json, opaqueJson } from "./encoding.js";

/** The shared state goes to clients, so it is JSON. `problem` names a `Set` or `Map`, whose content JSON drops. */
export function keepShared(given: unknown, bytesMax: number): { text: string; value: unknown; problem: string } {
  const exact = opaqueJson("The state", given, bytesMax);
  // Half of a surrogate pair does not outlast the link's UTF-8.
  const text = exact.includes("\\ud") ? json(JSON.parse(exact) as object) : exact;
  let problem = "";
  if (text === exact && isJson(given)) return { text, value: given, problem };
  JSON.stringify(given, (key, item: unknown) => {
    if (item instanceof Set || item instanceof Map) {
      const what = `${item instanceof Set ? "Set" : "Map"}${key && ` at "${key}"`}`;
      problem ||= `The state is stored as JSON, so the ${what} would become {}: use an array or a plain object`;
    }
    return item;
  });
  return { text, value: JSON.parse(text), problem };
}

/** A clone keeps a `Date` and a `Buffer` better than their JSON does. */
const hasOwnJson = (value: unknown): value is { toJSON: () => unknown } =>
  typeof (value as { toJSON?: unknown } | null)?.toJSON === "function" &&
  !(value instanceof Date || Buffer.isBuffer(value));

const WITHOUT_CLASSES: Reducers = {
  Own: (value) => (hasOwnJson(value) ? [value.toJSON()] : isOwnClass(value) && [{ ...value }]),
};

/** Whether JSON would only drop undefined properties, and copy what is referred to twice. */
function fitsJson(value: unknown, enclosing: unknown[] = []): boolean {
  if (enclosing.includes(value)) return false;
  const fits = (item: unknown) => fitsJson(item, [...enclosing, value]);
  if (Array.isArray(value)) return Object.keys(value).length === value.length && value.every(fits);
  if (!isPlain(value)) return isJson(value);
  return !(MARK in value) && Object.values(value).every((item) => item === undefined || fits(item));
}

/** A connection's state is a structured clone only where JSON, or the link's UTF-8, would lose something: older hosts read none. */
export function keepPrivate(given: unknown, bytesMax: number): { stored: unknown; value: unknown } {
  const what = "The connection's state";
  if (isJson(given) && !opaqueJson(what, given, bytesMax).includes("\\ud")) return { stored: given, value: given };
  const clone = serialize(given, WITHOUT_CLASSES);
  const cloned = fromClone(clone);
  const text = fitsJson(cloned) ? JSON.stringify(cloned) : "";
  const stored: unknown = text && !text.includes("\\ud") ? JSON.parse(text) : { [MARK]: clone };
  checkSize(what, JSON.stringify(stored), bytesMax);
  return { stored, value: restorePrivate(stored) };
}

export const restorePrivate = unwrapResult;
