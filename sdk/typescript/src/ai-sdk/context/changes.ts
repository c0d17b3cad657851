// The recorded form of a change to a context, and the paths that lead to a changed value.

import { digest } from "../../worker/replay/digests.js";
import { decodeResult, type EncodedResult, encodeResult } from "../../worker/replay/encoding.js";
import {
  childrenIn,
  CONTENT,
  isData,
  isObject,
  type Members,
  MISSING,
  PRIVATE_FIELDS,
  PrivateFields,
} from "./members.js";
import { canWriteState, STATE } from "./opaque.js";
import type { Slot } from "./slots.js";
import { commonLength } from "./snapshot.js";

/**
 * One object may be reachable by several paths. A change to it is recorded once for each path, because in a replay each
 * path may lead to a separate copy. The limit keeps a cycle from causing an endless loop.
 */
const PATHS_MAX = 8;
/** Marks the values that the encoding of step results would not restore exactly. */
const TAG = "$context";

/** Begins the name of a root that is one of the handler's variables. */
export const VARIABLE = "variable ";

/** The objects that a call can change, by the name of their setting or variable. */
export type Roots = Record<string, unknown>;

export interface Change {
  /** The path to the changed member, as text for messages. */
  label: string;
  /** Whether the path leads only through the data in a context. */
  isData: boolean;
  /** Whether a correct program may do without the change, so that a replay which lacks it only warns. */
  isOptional: boolean;
  /** The calls that may run again, although the value may include their edits. */
  includes: string[];
  /** The encoded `Update`. It is absent if the new value could not be stored. */
  update?: EncodedResult;
  /** If there is no `update`, the reason for that, and the path to the changed object. */
  loss?: string;
  ownerPath?: (string | number)[];
  /** Whether `update` may include an edit by the handler, which a replay then makes a second time. */
  isContested?: boolean;
}

export interface Update {
  /** The path to the changed object. The first item names a root. */
  path: unknown[];
  /** For an array or a set, `value` has its items from this index on. Other objects have a `key` instead. */
  start?: number;
  key?: unknown;
  /** Absent if the member was deleted. */
  value?: unknown;
  /** The `outline` of the value that the update replaces. */
  before: string;
}

/** One way from a root to an object. */
export interface Route {
  path: unknown[];
  value: unknown;
  isData: boolean;
  /** Whether the path has a property of an instance whose name begins with `_` or `#`. */
  isPrivate: boolean;
}

export const isVariable = ({ path }: Route): boolean => String(path[0]).startsWith(VARIABLE);

export function extend(route: Route, key: unknown, value?: unknown): Route {
  const isPrivateKey = key === PRIVATE_FIELDS || (typeof key === "string" && key.startsWith("_"));
  const isPrivate = route.isPrivate || (isPrivateKey && !isData(route.value));
  return { path: [...route.path, key], value, isData: route.isData && isData(route.value), isPrivate };
}

export const storableKey = (key: unknown): string | number =>
  typeof key === "string" || typeof key === "number" ? key : "?";

export const labelOf = ({ path }: Route): string =>
  path
    .filter((key) => key !== CONTENT && key !== STATE && key !== PRIVATE_FIELDS)
    .map(storableKey)
    .join(".");

/** Yields the routes to all tracked objects. An object comes before the objects inside it. */
export function* routesFrom(roots: Roots, membersOf: (value: unknown) => Members | undefined): Generator<Route> {
  const visits = new Map<unknown, number>();
  const pending = Object.entries(roots).map(
    ([name, value]): Route => ({ path: [name], value, isData: !name.startsWith(VARIABLE), isPrivate: false }),
  );

  for (const route of pending) {
    const members = membersOf(route.value);
    const count = visits.get(route.value) ?? 0;
    if (!members || count >= PATHS_MAX) continue;
    visits.set(route.value, count + 1);
    yield route;

    for (const [key, child] of childrenIn(members)) {
      if (isObject(child)) pending.push(extend(route, key, child));
    }
  }
}

/** Returns `undefined` if a replay could not restore the slot's value. */
export function encodeUpdate({ owner, key, first, settled }: Slot, { path }: Route): EncodedResult | undefined {
  if (owner instanceof PrivateFields || (key === STATE && !canWriteState(first, settled))) return undefined;

  const update: Update = { path, before: outline(first, key) };
  if (key === CONTENT) {
    update.start = commonLength(first as unknown[], settled as unknown[]);
    update.value = (settled as unknown[]).slice(update.start);
  } else {
    update.key = key;
    if (settled !== MISSING) update.value = settled;
  }

  // A replay could not find an entry of a map whose key is an object.
  if ([...path, key].some(isObject)) return undefined;
  try {
    return encodeResult("a value", tagged(update));
  } catch {
    return undefined;
  }
}

export const decodeUpdate = (encoded: EncodedResult): Update => untagged(decodeResult(encoded)) as Update;

function tagged(value: unknown): unknown {
  if (value === undefined) return { [TAG]: null };
  if (value instanceof Date) return { [TAG]: value.getTime() };
  if (ArrayBuffer.isView(value) || value instanceof ArrayBuffer) return value;

  const isStorable = isObject(value)
    ? isData(value) && !(TAG in value)
    : !["function", "symbol"].includes(typeof value);
  if (!isStorable) throw new TypeError("a replay cannot restore this value");
  return mapChildren(value, tagged);
}

function untagged(value: unknown): unknown {
  if (isObject(value) && TAG in value) return value[TAG] === null ? undefined : new Date(value[TAG] as number);
  return mapChildren(value, untagged);
}

function mapChildren(value: unknown, convert: (child: unknown) => unknown): unknown {
  if (!isData(value)) return value;
  if (Array.isArray(value)) return Array.from(value, convert);
  if (value instanceof Set) return new Set(Array.from(value, convert));
  if (value instanceof Map)
    return new Map(Array.from(value as Members, ([key, item]) => [convert(key), convert(item)]));
  return Object.fromEntries(Object.entries(value as object).map(([name, item]) => [name, convert(item)]));
}

/** Returns a digest of a member that ignores what is inside its items, because those may have changed since. */
export function outline(value: unknown, key: unknown): string {
  const items = key === CONTENT ? (value as unknown[]) : [value];
  return digest(items.map((item) => (isObject(item) || typeof item === "function" ? "?" : String(item))));
}
