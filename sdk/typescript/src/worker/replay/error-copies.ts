// Stores the error that an operation has thrown, and restores it in a replay, which may run in another process. The
// handler must take the same branch for the copy as for the original, so the copy has the original's class and its
// nested data, such as `error.response.status` and `error.cause.code`.
//
// A copy is only data. It omits functions, credentials, and whatever exceeds the size limits. The caller of
// `restoreError` is told when the handler reads such a gap. The same holds for a method, and for an `instanceof` test
// of a class that cannot be restored.

import { EventEmitter } from "node:events";
import { inspect, types } from "node:util";
import type { Fields } from "../../client/values.js";
import { restoreSummary } from "../../old-records/error-summaries.js";
import { printable } from "../errors.js";
import { asOwnRead, gapListener } from "../gaps.js";
import {
  allowPrinting,
  isAdoptable,
  isFixedName,
  prototypeChain,
  recordClass,
  restoreClass,
  watchedPrototype,
  watchMethods,
} from "./error-classes.js";
import { isSecretField, isSecretParameter, withoutSecrets } from "./secrets.js";

/** The field of `state.thrown` that holds the copy. */
const COPY_FIELD = "$muster";
/** The approximate limit on the size of the nested data, in characters. */
const NESTED_CHARS_MAX = 48 * 1024;
/** The limit on each of the error's own texts, such as its message. */
const OWN_TEXT_CHARS_MAX = 128 * 1024;
const OUTLINE_CHARS_MAX = 1_000;
/** The approximate size of a field without its name and text. */
const FIELD_CHARS = 24;

interface Limits {
  depth: number;
  items: number;
  textChars: number;
}

/** The first limits under which the copy fits apply, so that one large field cannot crowd out a small one. */
const LIMITS: Limits[] = [
  { depth: 10, items: 500, textChars: 16_384 },
  { depth: 6, items: 50, textChars: 2_048 },
  { depth: 4, items: 30, textChars: 256 },
  { depth: 2, items: 30, textChars: 256 },
  { depth: 1, items: 100, textChars: 0 },
];

/** The fields in which HTTP clients keep the request. Only its simple values are copied, such as the method. */
const REQUEST_FIELD = /^(req|request|config|options|requestOptions|requestBodyValues)$/;
const REQUEST_BODY_FIELD = /^(body|data|json|form)$/;
/** The fields of a stream that hold data, as opposed to sockets and buffers. Node's HTTP responses are streams. */
const STREAM_DATA_FIELD = /^(headers|body)$/;
const IMPLICIT_METHOD = /^(constructor|toString|toJSON|valueOf|then|inspect|_.*)$/;
const METHODS_MAX = 30;

interface CopiedField {
  name: string;
  /** True if the key is `Symbol.for(name)`. Packages such as the AI SDK recognize their errors by such keys. */
  isSymbol?: true;
  /** True if the field is inherited or not enumerable. */
  isHidden?: true;
  /** True if the value was shortened. If there is no `value`, it was omitted. */
  isPartial?: true;
  value?: Copy;
}

type Copy =
  | string
  | number
  | boolean
  | null
  | Copy[]
  | { type: "undefined" }
  | { type: "number" | "bigint" | "Date" | "URL" | "Buffer"; text: string }
  | { type: "Map" | "Set" | "Headers"; items: Copy[] }
  // An object has `methods` only if it is an instance of a class.
  | { type: "object"; fields: CopiedField[]; methods?: string[] }
  | {
      type: "error";
      fields: CopiedField[];
      classes: string[];
      text: string | undefined;
      methods?: string[];
      isAdoptable?: boolean;
    };

const isError = (value: unknown): value is Error => value instanceof Error || types.isNativeError(value);
const isObject = (value: unknown): value is object => typeof value === "object" && value !== null;

/** Returns the keys of an object's fields, including the getters and the constants that its class defines. */
function keysOf(object: object): (string | symbol)[] {
  const holders = prototypeChain(object).filter((holder) => holder !== DOMException.prototype);
  const standardKeys = isError(object) ? ["name", "message"] : [];
  const keys = new Set([...holders.flatMap((holder) => Reflect.ownKeys(holder)), ...standardKeys]);
  keys.delete(inspect.custom);
  return [...keys].filter((key) => typeof key === "string" || Symbol.keyFor(key) !== undefined);
}

/** Returns the names of the methods that an object inherits. Printing or awaiting a value looks for some by itself. */
function methodsOf(object: object): string[] {
  const fields = prototypeChain(object)
    .slice(1)
    .flatMap((holder) => Object.entries(Object.getOwnPropertyDescriptors(holder)));
  const names = fields.filter(([, { value }]) => typeof value === "function").map(([name]) => name);
  return names.filter((name) => !IMPLICIT_METHOD.test(name)).slice(0, METHODS_MAX);
}

/** Makes one copy under fixed limits. */
class Copier {
  /** False if a handler could tell the copy from the original, by a missing field, method or class. */
  isExact = true;
  readonly #limits: Limits;
  /** The objects that enclose the value which is being copied. */
  readonly #path: object[] = [];
  #chars = 0;
  /** Whether the value of the current field has been shortened. */
  #isPartial = false;

  constructor(limits: Limits) {
    this.#limits = limits;
  }

  get isTooLarge(): boolean {
    return this.#chars > NESTED_CHARS_MAX;
  }

  /** Returns `undefined` if the value must be omitted. `name` is the name of the field that holds the value. */
  copy(value: unknown, name: string): Copy | undefined {
    this.#chars += FIELD_CHARS + name.length;
    if (typeof value === "string") return this.#copyText(value, name);
    if (typeof value === "boolean" || value === null) return value;
    if (typeof value === "number") return Number.isFinite(value) ? value : { type: "number", text: String(value) };
    if (typeof value === "bigint") return { type: "bigint", text: String(value) };
    if (value === undefined) return { type: "undefined" };
    if (!isObject(value) || this.#path.includes(value)) return undefined;
    if (this.#path.length >= this.#limits.depth || this.isTooLarge) return undefined;

    this.#path.push(value);
    try {
      return this.#copyObject(value, name);
    } catch {
      // The object is a revoked proxy, or only pretends to be an instance of a built-in class.
      return undefined;
    } finally {
      this.#path.pop();
    }
  }

  #copyText(text: string, name: string): string {
    const isOwnText = this.#path.length <= 1;
    const shortened = text.slice(0, isOwnText ? OWN_TEXT_CHARS_MAX : this.#limits.textChars);
    // The record's `error` field has the message and the stack anyway. A handler may pass them to a child, and a replay
    // must then build the same input.
    const isStoredAnyway = isOwnText && ["", "message", "stack"].includes(name);
    const copy = isStoredAnyway ? shortened : withoutSecrets(shortened);

    if (!isOwnText) this.#chars += copy.length;
    this.#isPartial ||= copy !== text;
    return copy;
  }

  #copyObject(object: object, name: string): Copy | undefined {
    if (Array.isArray(object)) return /headers$/i.test(name) ? undefined : this.#copyItems(object);
    if (object instanceof Date) return { type: "Date", text: String(object.getTime()) };
    if (object instanceof URL) return { type: "URL", text: withoutSecrets(object.href) };
    if (object instanceof Set) return { type: "Set", items: this.#copyItems(object) };
    if (object instanceof Map) return { type: "Map", items: this.#copyEntries(object, isSecretField) };
    if (object instanceof Headers) return { type: "Headers", items: this.#copyEntries(object, isSecretParameter) };
    if (Buffer.isBuffer(object) && object.length <= this.#limits.textChars) {
      this.#chars += object.length;
      return { type: "Buffer", text: withoutSecrets(object.toString("latin1")) };
    }
    if (ArrayBuffer.isView(object)) return undefined;

    const fields = this.#copyFields(object, name);
    const methods = methodsOf(object);
    this.#chars += methods.join('","').length;
    if (!isError(object)) {
      const isPlain = prototypeChain(object).length === 1;
      this.isExact &&= isPlain;
      return { type: "object", fields, ...(!isPlain && { methods }) };
    }

    const classes = recordClass(object);
    this.isExact &&= classes.every(isFixedName);
    return {
      type: "error",
      fields,
      classes,
      text: this.#copyCustomText(object),
      methods,
      isAdoptable: isAdoptable(object),
    };
  }

  /** Returns `String(error)` if the error has its own `toString` method, as Node's errors do. */
  #copyCustomText(error: Error): string | undefined {
    try {
      const text = String(error);
      return text === Error.prototype.toString.call(error) ? undefined : this.#copyText(text, "message");
    } catch {
      return undefined;
    }
  }

  #copyItems(items: Iterable<unknown>): Copy[] {
    const copies: Copy[] = [];
    for (const item of items) {
      if (copies.length >= this.#limits.items) {
        this.#isPartial = true;
        break;
      }

      const copy = this.copy(item, "item");
      this.#isPartial ||= copy === undefined;
      copies.push(copy === undefined ? { type: "undefined" } : copy);
    }
    return copies;
  }

  #copyEntries(entries: Iterable<[unknown, unknown]>, isSecret: (name: string) => boolean): Copy[] {
    const allEntries = [...entries];
    const publicEntries = allEntries.filter(([key]) => typeof key !== "string" || !isSecret(key));
    this.isExact &&= publicEntries.length === allEntries.length;
    return this.#copyItems(publicEntries).filter((entry) => Array.isArray(entry) && entry.length === 2);
  }

  #copyFields(object: object, objectName: string): CopiedField[] {
    const wasPartial = this.#isPartial;
    const keys = keysOf(object);
    // An instance has a fixed number of fields, but a plain object may be a large table.
    const isPlain = prototypeChain(object).length === 1 && !isError(object);
    const keptKeys = isPlain ? keys.slice(0, this.#limits.items) : keys;

    const fields = keptKeys.flatMap((key) => this.#copyField(object, objectName, key) ?? []);
    this.#isPartial = wasPartial || keptKeys.length < keys.length;
    return fields;
  }

  #copyField(object: object, objectName: string, key: string | symbol): CopiedField | undefined {
    const name = typeof key === "string" ? key : String(key.description);
    const isStream = object instanceof EventEmitter;
    if (isStream && name.startsWith("_")) return undefined;

    // The object may itself be a copy, whose gaps must stay gaps.
    let isGap = false;
    let value: unknown;
    try {
      value = asOwnRead(
        () => (object as Record<string | symbol, unknown>)[key],
        () => (isGap = true),
      );
    } catch {
      return undefined;
    }
    if (typeof value === "function") {
      if (!Object.hasOwn(object, key) || key === "constructor") return undefined;
      this.isExact = false;
      return typeof key === "string" && !IMPLICIT_METHOD.test(key) ? { name, isPartial: true } : undefined;
    }

    const field: CopiedField = { name };
    if (typeof key === "symbol") field.isSymbol = true;
    if (!Object.prototype.propertyIsEnumerable.call(object, key)) field.isHidden = true;

    // A flag such as `hasPassword` reveals nothing, and a handler may branch on it.
    const mayBeSecret = typeof value !== "boolean" && value !== null && value !== undefined;
    const isSecret = mayBeSecret && (/(headers|params)$/i.test(objectName) ? isSecretParameter : isSecretField)(name);
    const isRequestContent = REQUEST_FIELD.test(objectName) && (isObject(value) || REQUEST_BODY_FIELD.test(name));
    const isStreamInternal = isStream && isObject(value) && !STREAM_DATA_FIELD.test(name);

    this.#isPartial = isGap;
    const copy = isSecret || isRequestContent || isStreamInternal ? undefined : this.copy(value, name);
    if (copy !== undefined) field.value = copy;
    if (copy === undefined || this.#isPartial) field.isPartial = true;
    this.isExact &&= !field.isPartial;
    return field;
  }
}

interface StoredCopy {
  value: Copy;
  isExact: boolean;
}

/** Returns an error with only a class, a name and a message, which stands for a value that cannot be copied. */
function outlineOf(thrown: unknown): Copy {
  const error = isError(thrown) ? thrown : new Error(isObject(thrown) ? "" : printable(thrown));
  const fields: CopiedField[] = [
    { name: "name", isHidden: true, value: printable(error.name).slice(0, OUTLINE_CHARS_MAX) },
    { name: "message", isHidden: true, value: printable(error.message).slice(0, OUTLINE_CHARS_MAX) },
  ];
  return { type: "error", fields, classes: recordClass(error), text: undefined };
}

function copyOf(thrown: unknown): StoredCopy {
  for (const limits of LIMITS) {
    const copier = new Copier(limits);
    const value = copier.copy(thrown, "");
    if (value !== undefined && !copier.isTooLarge) return { value, isExact: copier.isExact };
  }
  return { value: outlineOf(thrown), isExact: false };
}

/** Returns the text that a record stores in `state.thrown`. Any value can be thrown, not only an `Error`. */
export const serializeError = (thrown: unknown): string =>
  JSON.stringify({ [COPY_FIELD]: asOwnRead(() => copyOf(thrown)) });

/** Called when the handler reads a field that the copy lacks, or has only in part. */
type OnPartialRead = () => void;

function restoreFields<T extends object>(object: T, fields: CopiedField[], onPartialRead: OnPartialRead): T {
  for (const { name, isSymbol, isHidden, isPartial, value: copy } of fields) {
    const key = isSymbol ? Symbol.for(name) : name;
    const value = copy === undefined ? undefined : restore(copy, onPartialRead);
    const attributes = { enumerable: !isHidden && copy !== undefined, configurable: true };
    const set = (newValue: unknown): void => {
      // Defining a field, unlike assigning it, runs no setter, not even for the name `__proto__`.
      Object.defineProperty(object, key, { ...attributes, value: newValue, writable: true });
    };
    const get = (): unknown => {
      onPartialRead();
      return value;
    };

    if (isPartial) Object.defineProperty(object, key, { ...attributes, get, set });
    else set(value);
  }
  return object;
}

function restoreErrorObject(copy: Extract<Copy, { type: "error" }>, onPartialRead: OnPartialRead): Error {
  const { fields, classes, text, methods = [], isAdoptable = true } = copy;
  // The getters of a `DOMException`, such as `code`, work only on an object that its constructor has created.
  const name = fields.find((field) => field.name === "name")?.value;
  const error = classes.includes("$DOMException") ? new DOMException("", printable(name)) : new Error();

  restoreClass(restoreFields(error, fields, onPartialRead), classes, { methods, isAdoptable, onUse: onPartialRead });
  if (text !== undefined) Object.defineProperty(error, "toString", { value: () => text, writable: true });
  return allowPrinting(error);
}

function instanceStandIn(methods: string[], onPartialRead: OnPartialRead): object {
  const prototype = Object.create(watchedPrototype(Object.prototype, onPartialRead)) as object;
  watchMethods(prototype, methods, onPartialRead);
  return Object.create(prototype) as object;
}

function restore(copy: Copy, onPartialRead: OnPartialRead): unknown {
  if (!isObject(copy)) return copy;
  const restoreItems = (items: Copy[]): unknown[] => items.map((item) => restore(item, onPartialRead));
  if (Array.isArray(copy)) return restoreItems(copy);

  switch (copy.type) {
    case "number":
      return Number(copy.text);
    case "bigint":
      return BigInt(copy.text);
    case "Date":
      return new Date(Number(copy.text));
    case "URL":
      return new URL(copy.text);
    case "Buffer":
      return Buffer.from(copy.text, "latin1");
    case "Set":
      return new Set(restoreItems(copy.items));
    case "Map":
      return new Map(restoreItems(copy.items) as [unknown, unknown][]);
    case "Headers":
      return new Headers(restoreItems(copy.items) as [string, string][]);
    case "object":
      return restoreFields(
        copy.methods ? instanceStandIn(copy.methods, onPartialRead) : {},
        copy.fields,
        onPartialRead,
      );
    case "error":
      return restoreErrorObject(copy, onPartialRead);
    default:
      return undefined;
  }
}

/** The restored errors that may differ from their originals. */
const inexactCopies = new WeakSet<object>();

/** Whether a value that `restoreError` has returned has everything that the original had. */
export const isExactCopy = (copy: unknown): boolean => !isObject(copy) || !inexactCopies.has(copy);

/** Returns a copy of the value that `serializeError` has stored. */
export function restoreError(text: string | undefined, onPartialRead: OnPartialRead): unknown {
  const { [COPY_FIELD]: stored, ...summary } = JSON.parse(text ?? "{}") as Fields;
  const { value, isExact = false } = (stored ?? {}) as Partial<StoredCopy>;
  const copy = value === undefined ? restoreSummary(summary) : restore(value, gapListener(onPartialRead));
  if (!isExact && isObject(copy)) inexactCopies.add(copy);
  return copy;
}
