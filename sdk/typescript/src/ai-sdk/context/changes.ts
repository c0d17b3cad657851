// The recorded form of a change to a context, and the paths that lead to a changed value.

import { digest } from "../../worker/replay/digests.js";
import { decodeResult, type EncodedResult, encodeResult } from "../../worker/replay/encoding.js";
import { childrenIn, CONTENT, isData, isObject, type Members, MISSING, PRIVATE_FIELDS } from "./members.js";
import type { Slot } from "./slots.js";
import { commonLength } from "./snapshot.js";

/**
 * One object may be reachable by several paths. A change to it is recorded once for each path, because in a replay each
 * path may lead to a separate copy. The limit keeps a cycle from causing an endless loop.
 */
const PATHS_MAX = 8;
/** Marks the values that the encoding of step results would not restore exactly. */
const TAG = "$context";

/** The name of the root that is the call's function. Nothing in its variables is stored. */
export const CODE = "code";

/** The objects that a call can change, by the name of their setting. */
export type Roots = Record<string, unknown>;

export interface Change {
  /** The path to the changed member, as text for messages. */
  label: string;
  /** The calls that may run again, although the value may include their edits. */
  includes?: string[];
  /** The encoded `Update`. It is absent if the new value could not be stored. */
  update?: EncodedResult;
  /** If there is no `update`, the reason for that, and the path to the changed object. */
  loss?: string;
  ownerPath?: (string | number)[];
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
  /** The objects along the way. The last one is that object. */
  values: unknown[];
  /** Whether the way leads only through a context's data. */
  isData: boolean;
  /** How much of the path may be stored. The keys in data that is not stored may be secret too. */
  publicLength: number;
}

export function extend({ path, values, publicLength, ...route }: Route, key: unknown, value?: unknown): Route {
  const owner = values.at(-1);
  const isCollection = isData(owner) || owner instanceof Map;
  const staysData = route.isData && isData(owner);
  const isStorableKey = typeof key === "string" || typeof key === "number";
  const isPublic = publicLength === path.length && isStorableKey && (staysData || !isCollection);
  return {
    path: [...path, key],
    values: [...values, value],
    isData: staysData,
    publicLength: publicLength + Number(isPublic),
  };
}

export const labelOf = ({ path, publicLength }: Route): string =>
  path
    .slice(path[0] === CODE ? 1 : 0, publicLength)
    .filter((key) => key !== PRIVATE_FIELDS)
    .join(".");

/** Yields the routes to all compared objects. An object comes before the objects inside it. */
export function* routesFrom(roots: Roots, membersOf: (value: unknown) => Members | undefined): Generator<Route> {
  const visits = new Map<unknown, number>();
  const pending = Object.entries(roots).map(
    ([name, value]): Route => ({ path: [name], values: [value], isData: name !== CODE, publicLength: 1 }),
  );

  for (const route of pending) {
    const value = route.values.at(-1);
    const members = membersOf(value);
    const count = visits.get(value) ?? 0;
    if (!members || count >= PATHS_MAX) continue;
    visits.set(value, count + 1);
    yield route;

    for (const [key, child] of childrenIn(members)) {
      if (isObject(child) || typeof child === "function") pending.push(extend(route, key, child));
    }
  }
}

/** Returns `undefined` if a replay could not restore the slot's value. */
export function encodeUpdate({ key, first, settled }: Slot, { path }: Route): EncodedResult | undefined {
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
