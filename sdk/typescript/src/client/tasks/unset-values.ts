// JSON silently changes some invalid values. It drops a tag or an amount that is `undefined`. It turns a NaN limit into
// `null`, which means no limit. These functions keep such values visible in a request, so that the server rejects the
// request and names the field.

import { type Fields, isFields } from "../values.js";

/** The options whose value is an object of tags or amounts. */
export const NAMED_VALUES = ["tags", "budget", "user_budget_max", "use"];

/**
 * Replaces `undefined` with `null` in tags or amounts. A string or an array is passed on for the server to parse or
 * reject.
 */
export function explicitEntries(namedValues: unknown): unknown {
  if (!isFields(namedValues) || typeof namedValues.toJSON === "function") return namedValues;
  const entries = namedValues instanceof Map ? [...(namedValues as Map<string, unknown>)] : Object.entries(namedValues);
  return Object.fromEntries(entries.map(([name, value]) => [name, value ?? null]));
}

/**
 * Rewrites the values that JSON would lose. An `undefined` tag or amount becomes `null`, and a NaN limit becomes the
 * string "NaN". If a whole option is `undefined`, it still counts as omitted.
 */
export function explicitOptions(options: Fields): Fields {
  const explicit = (name: string, value: unknown): unknown => {
    if (NAMED_VALUES.includes(name)) return explicitEntries(value);
    return Number.isNaN(value) && name !== "input" && name !== "metadata" ? "NaN" : value;
  };
  return Object.fromEntries(Object.entries(options).map(([name, value]) => [name, explicit(name, value)]));
}
