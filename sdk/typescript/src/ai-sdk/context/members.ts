// Decides which objects in a context are tracked, and reads and writes their members.
//
// Data means plain objects, arrays, maps, sets and dates. The properties of class instances are tracked too, except
// for resources, such as connections, which only make sense in one process.

import { EventEmitter } from "node:events";
import { types } from "node:util";
import { Api } from "../../client/http/api.js";
import { Client } from "../../client/index.js";
import { isBuffer, isOpaque, STATE, stateOf, writeState } from "./opaque.js";
import { privateFieldsOf } from "./scopes.js";

export type Members = Map<unknown, unknown>;

/** The value of a member that does not exist. */
export const MISSING = Symbol("missing");
/** The key of the only member of an array, set or date. That member is an array with all its items. */
export const CONTENT = Symbol("content");
/** The key of the member that leads to an instance's `PrivateFields`. */
export const PRIVATE_FIELDS = "<private fields>";

/** Stands for the `#private` fields of an instance. They can be read, and the objects in them changed, but not assigned. */
export class PrivateFields {
  #areIgnored: boolean | undefined;

  constructor(readonly instance: object) {}

  read(): Members {
    this.#areIgnored ??= holdsConnection(this.instance);
    return this.#areIgnored ? new Map() : privateFieldsOf(this.instance);
  }
}

const DATA_PROTOTYPES: unknown[] = [
  null,
  ...[Object, Array, Map, Set, Date].map(({ prototype }): unknown => prototype),
];
/** Muster's client and its handles send their requests through an `Api`. */
const RESOURCE_CLASSES = [Api, EventEmitter, EventTarget, Promise, ReadableStream, WritableStream];
/** How deeply a new object is searched for resources. */
const RESOURCE_LEVELS_MAX = 3;
const RESOURCE_SEARCH_VALUES_MAX = 10_000;
/** Reading this many bytes of a buffer takes about as long as reading one value. */
const BYTES_PER_VALUE = 256;
/** A request to the inspector takes about as long as reading this many values. */
const PRIVATE_FIELDS_COST = 500;

/** For each object, the only attempt's inspector that has seen it, or `null` if several have. */
const viewers = new WeakMap<object, symbol | null>();
const PRIVATE_FIELD_USE = /\.#[\w$]/;
/** For each prototype, whether its class or a parent class uses private fields. */
const privateFieldUsers = new WeakMap<object, boolean>();

export const isObject = (value: unknown): value is object => typeof value === "object" && value !== null;

export const isData = (value: unknown): boolean =>
  isObject(value) && !types.isProxy(value) && DATA_PROTOTYPES.includes(Object.getPrototypeOf(value));

function isResource(value: unknown): boolean {
  if (!isObject(value)) return typeof value === "function";
  if (types.isProxy(value)) return true;
  const isTimer = "hasRef" in value;
  return isTimer || RESOURCE_CLASSES.some((Class) => value instanceof Class);
}

/** Whether a value is a resource, or a client that holds one. */
export const isClient = (value: unknown): boolean =>
  value instanceof Client || (!isData(value) && holds([value], isResource));

function holds(origins: unknown[], isWanted: (inner: unknown) => boolean): boolean {
  const pending = origins.map((value) => ({ value, level: 0 }));
  for (const { value, level } of pending) {
    if (isWanted(value)) return true;
    if (!isObject(value) || isBuffer(value) || level === RESOURCE_LEVELS_MAX) continue;
    if (pending.length + sizeOf(value) > RESOURCE_SEARCH_VALUES_MAX) continue;

    for (const child of childrenIn(membersOf(value)).values()) pending.push({ value: child, level: level + 1 });
  }
  return false;
}

function usesPrivateFields(prototype: object | null): boolean {
  if (!prototype || DATA_PROTOTYPES.includes(prototype)) return false;
  let isUser = privateFieldUsers.get(prototype);
  if (isUser === undefined) {
    const Class: unknown = Object.getOwnPropertyDescriptor(prototype, "constructor")?.value;
    const source = typeof Class === "function" ? Function.prototype.toString.call(Class) : "";
    isUser = PRIVATE_FIELD_USE.test(source) || usesPrivateFields(Reflect.getPrototypeOf(prototype));
    privateFieldUsers.set(prototype, isUser);
  }
  return isUser;
}

/** The private fields of such an object are the internals of a library's client, as those of the task are. */
function holdsConnection(instance: object): boolean {
  const isConnection = (value: unknown): boolean => isObject(value) && isResource(value);
  const fields = [...membersOf(instance).values(), ...privateFieldsOf(instance).values()];
  return holds(fields, isConnection);
}

/** Reads the objects in the contexts of one attempt. */
export class Inspector {
  readonly #token = Symbol();
  readonly #privateFields = new WeakMap<object, PrivateFields>();

  /** Whether another attempt has seen the object, which therefore outlives a replay. */
  isShared(value: unknown): boolean {
    if (!isObject(value)) return false;
    const isOwn = !viewers.has(value) || viewers.get(value) === this.#token;
    viewers.set(value, isOwn ? this.#token : null);
    return !isOwn;
  }

  tracks(value: unknown): value is object {
    return isObject(value) && !isResource(value) && !this.isShared(value);
  }

  /** Returns a copy of a value's members, or `undefined` if the value is not tracked. */
  members(value: unknown): Members | undefined {
    if (!this.tracks(value)) return undefined;
    if (value instanceof PrivateFields) return value.read();
    if (isOpaque(value)) return new Map([[STATE, stateOf(value)]]);

    const members = membersOf(value);
    const privateFields = this.#privateFieldsOf(value);
    return privateFields ? members.set(PRIVATE_FIELDS, privateFields) : members;
  }

  /** Like `members`, but does not copy a plain map. A replay may read a large one for each of many changes. */
  currentMembers(value: unknown): Members | undefined {
    // A subclass may have private fields, or a `get` that inserts the missing key.
    const isPlainMap = isData(value) && value instanceof Map;
    return isPlainMap && this.tracks(value) ? (value as Members) : this.members(value);
  }

  childOf(owner: unknown, key: unknown): unknown {
    if (this.tracks(owner) && Array.isArray(owner) && typeof key === "number") return owner[key];
    return childrenIn(this.currentMembers(owner)).get(key);
  }

  #privateFieldsOf(value: object): PrivateFields | undefined {
    if (!usesPrivateFields(Reflect.getPrototypeOf(value))) return undefined;
    if (!this.#privateFields.has(value)) this.#privateFields.set(value, new PrivateFields(value));
    return this.#privateFields.get(value);
  }
}

/** Returns the nearest values that the origins lead to. It follows at most `limit` references, and none out of `ends`. */
export function reachFrom(
  origins: unknown[],
  limit: number,
  ends?: ReadonlySet<unknown>,
): { values: Set<unknown>; isComplete: boolean } {
  const values = new Set(origins);
  let remaining = limit;
  let isComplete = true;
  for (const value of values) {
    if (!isObject(value) || isResource(value) || ArrayBuffer.isView(value)) continue;
    if (types.isModuleNamespaceObject(value) || ends?.has(value)) continue;
    const size = sizeOf(value);
    if (size > remaining) {
      isComplete = false;
      continue;
    }

    remaining -= size;
    for (const child of childrenIn(membersOf(value)).values()) values.add(child);
  }
  return { values, isComplete };
}

/** Estimates the work of reading an object's members, as a number of values. */
export function costOf(value: object): number {
  if (value instanceof PrivateFields) return PRIVATE_FIELDS_COST;
  return 1 + (isBuffer(value) ? Math.ceil(value.byteLength / BYTES_PER_VALUE) : sizeOf(value));
}

function sizeOf(value: object): number {
  if (Array.isArray(value)) return value.length;
  return value instanceof Map || value instanceof Set ? value.size : Object.keys(value).length;
}

export function membersOf(value: object): Members {
  if (Array.isArray(value) || value instanceof Set) return new Map([[CONTENT, [...(value as Iterable<unknown>)]]]);
  if (value instanceof Date) return new Map([[CONTENT, [value.getTime()]]]);
  if (value instanceof Map) return new Map(value as Members);

  // Getters are not called, because they may have effects.
  const members: Members = new Map();
  for (const name of Object.keys(value)) {
    const descriptor = Object.getOwnPropertyDescriptor(value, name);
    if (descriptor && "value" in descriptor) members.set(name, descriptor.value);
  }
  return members;
}

/** Returns the values that a path can lead to. For an array or a set, the keys are the indexes. */
export function childrenIn(members: Members | undefined): Members {
  const content = members?.get(CONTENT) as unknown[] | undefined;
  return content ? new Map(content.entries()) : (members ?? new Map<unknown, unknown>());
}

export const memberIn = (members: Members, key: unknown): unknown => (members.has(key) ? members.get(key) : MISSING);

export function writeMember(owner: object, key: unknown, value: unknown): void {
  if (key === CONTENT) {
    writeContent(owner, value as unknown[]);
  } else if (isBuffer(owner)) {
    writeState(owner, value as string);
  } else if (owner instanceof Map) {
    if (value === MISSING) owner.delete(key);
    else owner.set(key, value);
  } else if (value === MISSING) {
    Reflect.deleteProperty(owner, key as string);
  } else {
    // An assignment could run a setter, such as that of `__proto__`.
    const attributes = Object.hasOwn(owner, key as string)
      ? {}
      : { writable: true, enumerable: true, configurable: true };
    Object.defineProperty(owner, key as string, { value, ...attributes });
  }
}

function writeContent(owner: object, items: unknown[]): void {
  if (owner instanceof Date) {
    owner.setTime(items[0] as number);
  } else if (owner instanceof Set) {
    owner.clear();
    for (const item of items) owner.add(item);
  } else if (Array.isArray(owner)) {
    owner.length = 0;
    for (const item of items) owner.push(item);
  }
}
