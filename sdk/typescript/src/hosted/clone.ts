// Serializes structured clones as text. V8's own format is not used, because stored values must stay readable in every
// JavaScript runtime and version.

import { DevalueError, parse, stringify } from "devalue";

/**
 * Maps the name of a type to a function. Given a value of that type, the function returns a serializable replacement.
 * Given any other value, it returns something falsy.
 */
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

/** Serializes an error. Properties that cannot be cloned are omitted, so that the error itself is always delivered. */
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
  // The bytes are copied, because a small Buffer shares its memory with other Buffers.
  Bytes: (value) => Buffer.isBuffer(value) && new Uint8Array(value),
  // An array that also has named properties, such as the result of a regular expression match. `Object.keys` lists the
  // numeric indexes first, so only the last key needs to be checked.
  NamedArray: (value) =>
    Array.isArray(value) &&
    /\D/.test(Object.keys(value).at(-1) ?? "") && { ...(value as object), length: value.length },
  // The devalue package rejects an object that has a `__proto__` key or a symbol key. Such an object is serialized as a
  // list of entries instead.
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

/**
 * Throws a `DataCloneError` for a value that cannot be cloned, such as a function or an instance of an application's
 * class.
 */
export function serialize(value: unknown, reducers?: Reducers): string {
  try {
    // Unpaired surrogates are escaped, because UTF-8 cannot represent them.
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

export function isClassInstance(value: unknown): value is { toJSON?: () => unknown } {
  return typeof value === "object" && !isPlain(value) && Object.prototype.toString.call(value) === "[object Object]";
}

const WITHOUT_CLASSES: Reducers = { Fields: (value) => isClassInstance(value) && { ...value } };

/**
 * Serializes a value for storage. An instance of an application's class is stored as a plain object with its fields.
 */
export const serializeData = (value: unknown): string => serialize(value, WITHOUT_CLASSES);

export const deserializeData = (text: string): unknown => deserialize(text, { Fields: (fields: object) => fields });
