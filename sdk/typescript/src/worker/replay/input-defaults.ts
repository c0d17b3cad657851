// Gives a replay the same typed input as the first attempt, although a default may be the time or a random value. It
// does no I/O.
//
// A schema may transform its fields, so the defaults are taken from the parsed input, and put back into the parsed
// input. Only data that a step could return is stored.

import { isDeepStrictEqual } from "node:util";
import { type Fields, isFields } from "../../client/values.js";
import { decodeResult, type EncodedResult, encodeResult } from "./encoding.js";
import type { InputDefault } from "./records.js";

/** The defaults must fit into a record. A larger value is practically always a renamed part of the input. */
const CHARS_MAX = 64 * 1024;

const isContainer = (value: unknown): value is Fields =>
  Array.isArray(value) ||
  (typeof value === "object" && value !== null && Object.getPrototypeOf(value) === Object.prototype);

function storable(value: unknown): EncodedResult | undefined {
  try {
    const encoded = encodeResult("a default", value);
    return isDeepStrictEqual(decodeResult(encoded), value) ? encoded : undefined;
  } catch {
    return undefined;
  }
}

/** Yields the names of a JSON Schema's fields, at any depth. */
function* fieldNames(schema: unknown): Generator<string> {
  if (typeof schema !== "object" || schema === null) return;
  if (isFields(schema) && isFields(schema.properties)) yield* Object.keys(schema.properties);
  for (const inner of Object.values(schema)) yield* fieldNames(inner);
}

/**
 * Returns the fields of the JSON Schema that the client has not sent, with the values that they have got. Any other
 * field has been added by a transform, and may hold a secret.
 */
export function filledDefaults(schema: Fields, sentInput: unknown, parsedInput: unknown): InputDefault[] {
  const declaredNames = new Set(fieldNames(schema));
  const defaults: InputDefault[] = [];
  let charsLeft = CHARS_MAX;

  function visit(sent: unknown, parsed: unknown, path: string[]): void {
    if (sent === parsed || parsed === undefined) return;
    if (isContainer(sent) && isContainer(parsed)) {
      for (const [name, value] of Object.entries(parsed)) visit(sent[name], value, [...path, name]);
      return;
    }

    const isDefault = (sent === undefined || sent === null) && declaredNames.has(path.at(-1) ?? "");
    const encoded = isDefault ? storable(parsed) : undefined;
    const chars = encoded ? JSON.stringify([path, encoded]).length : Infinity;
    if (!encoded || chars > charsLeft) return;
    charsLeft -= chars;
    defaults.push([path, encoded]);
  }

  visit(sentInput, parsedInput, []);
  return defaults;
}

/** A schema may freeze its result, so this copies the objects that it changes. */
function withField(container: unknown, [name, ...rest]: string[], value: unknown): unknown {
  if (name === undefined) return value;
  if (!isContainer(container)) return container;
  const field = { [name]: withField(container[name], rest, value) };
  return Array.isArray(container) ? Object.assign([...container], field) : { ...container, ...field };
}

/** Returns the parsed input with the defaults of the first attempt. */
export function withDefaults(parsed: unknown, defaults: InputDefault[]): unknown {
  let input = parsed;
  for (const [path, encoded] of defaults) input = withField(input, path, decodeResult(encoded));
  return input;
}
