// Decides which objects are compared, and reads and writes their members.
//
// Resources, such as connections, are not compared, because they only make sense in one process.

import { EventEmitter } from "node:events";
import { types } from "node:util";
import { crc32 } from "node:zlib";
import { Api } from "../../client/http/api.js";
import { Client } from "../../client/index.js";
import type { Reach } from "./reach.js";
import { privateFieldsOf } from "./scopes.js";

export type Members = Map<unknown, unknown>;

/** The value of a member that does not exist. */
export const MISSING = Symbol("missing");
/** The key of the only member of an array, set or date. That member is an array with all its items. */
export const CONTENT = Symbol("content");
/** The key of the only member of a buffer, or of an object such as a `URL` whose contents are not properties. */
export const CHECKSUM = Symbol("checksum");
/** The key of the member that leads to an instance's `PrivateFields`. */
export const PRIVATE_FIELDS = "<private fields>";

/** Stands for the `#private` fields of an instance. */
class PrivateFields {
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
const INSPECTION_COST = 500;
const CHECKSUM_BYTES_MAX = 16 * 1024 * 1024;
const WEB_CLASS_TAGS: unknown[] = ["URL", "URLSearchParams", "Headers"];

/** For each prototype, whether its instances have private fields. */
const privateFieldUsers = new WeakMap<object, boolean>();

export const isObject = (value: unknown): value is object => typeof value === "object" && value !== null;

export const isData = (value: unknown): boolean =>
  isObject(value) && !types.isProxy(value) && DATA_PROTOTYPES.includes(Object.getPrototypeOf(value));

const isBuffer = (value: unknown): value is ArrayBufferView | ArrayBufferLike =>
  ArrayBuffer.isView(value) || types.isAnyArrayBuffer(value);

const hasChecksum = (value: object): boolean =>
  isBuffer(value) || WEB_CLASS_TAGS.includes(Reflect.get(value, Symbol.toStringTag));

/** Whether an object can be read often. */
export const isCheap = (value: object): boolean =>
  isObject(value) && !(value instanceof PrivateFields) && !hasChecksum(value);

export function isResource(value: unknown): boolean {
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

function hasPrivateFields(instance: object): boolean {
  const prototype = Reflect.getPrototypeOf(instance);
  if (!prototype || DATA_PROTOTYPES.includes(prototype)) return false;
  if (!privateFieldUsers.has(prototype)) privateFieldUsers.set(prototype, privateFieldsOf(instance).size > 0);
  return privateFieldUsers.get(prototype) === true;
}

function checksumOf(value: object): number {
  if (!isBuffer(value)) {
    return crc32(JSON.stringify(Symbol.iterator in value ? [...(value as Iterable<unknown>)] : value));
  }
  // Memory that was transferred to another thread is empty, and cannot be viewed.
  if (value.byteLength === 0 || value.byteLength > CHECKSUM_BYTES_MAX) return 0;
  return crc32(
    ArrayBuffer.isView(value)
      ? new Uint8Array(value.buffer, value.byteOffset, value.byteLength)
      : new Uint8Array(value),
  );
}

/** The private fields of such an object are the internals of a library's client, as those of the task are. */
function holdsConnection(instance: object): boolean {
  const isConnection = (value: unknown): boolean => isObject(value) && isResource(value);
  const fields = [...membersOf(instance).values(), ...privateFieldsOf(instance).values()];
  return holds(fields, isConnection);
}

/** Reads objects for one attempt. */
export class Inspector {
  readonly #privateFields = new WeakMap<object, PrivateFields>();

  constructor(readonly reach: Reach) {}

  tracks(value: unknown): value is object {
    const isReadable = typeof value === "function" || (isObject(value) && !isResource(value));
    return isReadable && !this.reach.isShared(value);
  }

  /** Returns a copy of a value's members, or `undefined` if the value is not tracked. */
  members(value: unknown): Members | undefined {
    if (!this.tracks(value)) return undefined;
    if (typeof value === "function") return this.reach.variablesOf(value);
    if (value instanceof PrivateFields) return value.read();
    if (hasChecksum(value)) return new Map([[CHECKSUM, checksumOf(value)]]);

    const members = membersOf(value);
    if (!hasPrivateFields(value)) return members;
    if (!this.#privateFields.has(value)) this.#privateFields.set(value, new PrivateFields(value));
    return members.set(PRIVATE_FIELDS, this.#privateFields.get(value));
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
}

/** Estimates the work of reading an object's members, as a number of values. */
export function costOf(value: object): number {
  return typeof value === "function" || value instanceof PrivateFields ? INSPECTION_COST : 1 + sizeOf(value);
}

export function sizeOf(value: object): number {
  if (isBuffer(value)) return Math.ceil(value.byteLength / BYTES_PER_VALUE);
  if (Array.isArray(value)) return value.length;
  return types.isMap(value) || types.isSet(value) ? value.size : Object.keys(value).length;
}

export function membersOf(value: object): Members {
  // The built-in methods are called directly, because a subclass may have replaced them.
  if (Array.isArray(value)) return new Map([[CONTENT, [...Array.prototype.values.call(value)]]]);
  if (types.isSet(value)) return new Map([[CONTENT, [...Set.prototype.values.call(value)]]]);
  if (types.isDate(value)) return new Map([[CONTENT, [Date.prototype.getTime.call(value)]]]);
  if (types.isMap(value)) return new Map(Map.prototype.entries.call(value));
  if (isBuffer(value) || types.isModuleNamespaceObject(value)) return new Map();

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
