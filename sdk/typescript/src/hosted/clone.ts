// Structured clone as text. Values are stored in this form, so unlike V8's own it must read the same in every runtime and version.

import { DevalueError, parse, stringify } from "devalue";

/** By the name of a type: what stands for a value of it, or anything falsy for a value of another type. */
export type Reducers = Record<string, (value: unknown) => unknown>;
export type Revivers = Record<string, (reduced: never) => unknown>;

type Entries = [string, unknown][];

const ERRORS = [EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError];

export function isPlain(value: unknown): value is Record<string, unknown> {
  return (
    typeof value === "object" &&
    value !== null &&
    [Object.prototype, null].includes(Object.getPrototypeOf(value) as object | null)
  );
}

function tryClone(value: unknown): string | undefined {
  try {
    return serialize(value);
  } catch {
    return undefined;
  }
}

const enclosingErrors = new Set<Error>();

/** An error must get through, so a property that cannot is left out. */
function reduceError(error: Error): unknown {
  const names = enclosingErrors.has(error)
    ? []
    : Object.getOwnPropertyNames(error).filter((name) => !["stack", "message", "name"].includes(name));
  enclosingErrors.add(error);
  const properties = names.map((name) => [name, tryClone(Reflect.get(error, name))]).filter(([, text]) => text);
  enclosingErrors.delete(error);
  return [String(error.name), String(error.message), properties, error instanceof DOMException];
}

function reviveError([name, message, properties, isDom]: [string, string, [string, string][], boolean]): Error {
  if (isDom) return new DOMException(message, name);
  const error = new (ERRORS.find((Class) => Class.name === name) ?? Error)(message);
  if (error.name !== name) error.name = name;
  return Object.assign(error, Object.fromEntries(properties.map(([key, text]) => [key, deserialize(text)])));
}

const REDUCERS: Reducers = {
  Error: (value) => value instanceof Error && reduceError(value),
  // A small Buffer shares its memory with others.
  Bytes: (value) => Buffer.isBuffer(value) && new Uint8Array(value),
  // Such as the result of a match. Names come after indexes.
  NamedArray: (value) =>
    Array.isArray(value) &&
    /\D/.test(Object.keys(value).at(-1) ?? "") && { ...(value as object), length: value.length },
  // devalue refuses these keys.
  Entries: (value) =>
    isPlain(value) &&
    (Object.hasOwn(value, "__proto__") || Object.getOwnPropertySymbols(value).length > 0) &&
    Object.entries(value),
};

const REVIVERS: Revivers = {
  Error: reviveError,
  Bytes: (bytes: Uint8Array) => bytes,
  NamedArray: (fields: object) => Object.assign([], fields),
  Entries: (entries: Entries) => Object.fromEntries(entries),
};

/** Throws a `DataCloneError` at what it cannot write, such as a function or an object of the program's own class. */
export function serialize(value: unknown, reducers?: Reducers): string {
  try {
    // UTF-8 has no lone surrogates.
    return stringify(value, { ...reducers, ...REDUCERS }).replaceAll(
      /\p{Surrogate}/gu,
      (unit) => `\\u${unit.charCodeAt(0).toString(16)}`,
    );
  } catch (error) {
    if (!(error instanceof DevalueError)) throw error;
    const type = (error.value as object | undefined)?.constructor?.name;
    throw new DOMException(`Could not serialize the value${error.path} of type "${type}".`, "DataCloneError");
  }
}

export const deserialize = (text: string, revivers?: Revivers): unknown =>
  parse(text, { ...revivers, ...REVIVERS } as Reducers);

export function isOwnClass(value: unknown): value is { toJSON?: () => unknown } {
  return typeof value === "object" && !isPlain(value) && Object.prototype.toString.call(value) === "[object Object]";
}

const WITHOUT_CLASSES: Reducers = { Fields: (value) => isOwnClass(value) && { ...value } };

/** As storage takes values: an object of the program's own class keeps its fields. */
export const serializeData = (value: unknown): string => serialize(value, WITHOUT_CLASSES);

export const deserializeData = (text: string): unknown => deserialize(text, { Fields: (fields: object) => fields });
