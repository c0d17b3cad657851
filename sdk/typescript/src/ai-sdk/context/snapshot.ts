// Finds the members of some objects that have changed since the last look.

import {
  childrenIn,
  CONTENT,
  costOf,
  type Inspector,
  isObject,
  memberIn,
  type Members,
  PrivateFields,
} from "./members.js";
import { isOpaque, isWritableBuffer } from "./opaque.js";

/** The most values that are tracked for one root. */
const TRACKED_VALUES_MAX = 200_000;
/** How many values of one group the quick looks may compare in total. */
const COMPARISONS_MAX = 1_000_000;
/** Objects with more values are added last, so that a huge list does not crowd out the small objects beside it. */
const SMALL_OBJECT_VALUES_MAX = 1_000;

export interface Edit {
  owner: object;
  key: unknown;
  before: unknown;
  after: unknown;
  /** Whether quick looks skip the owner, so that the edit may be older than the last look. */
  isLate: boolean;
  /** Whether the handler's own code has run since the owner was last compared, so that it may have made the edit. */
  followsHandler: boolean;
}

/** Objects that a quick look compares, until they have used up their comparisons. */
class Group {
  readonly objects: object[] = [];
  comparisons = 0;
  hasMissedLook = false;
  /** Whether the handler's own code has run since the objects were last compared. */
  hasMissedHandler = false;
}

/** The objects that were first found through one root. Each region has its own limits, so it cannot use up another's. */
class Region {
  readonly smallGroup = new Group();
  /** The large objects and everything inside them, so that these do not use up the comparisons of the small ones. */
  readonly largeGroup = new Group();
  /** The objects that are slow to read. The author of their edits hardly matters, because no replay restores those. */
  readonly slowObjects: object[] = [];
  trackedValues = 0;

  /** `skipped` has the objects whose changes are never recorded through the root. */
  constructor(readonly skipped: ReadonlySet<unknown>) {}
}

/** Remembers the members of the objects that its roots lead to. */
export class Snapshot {
  readonly #objects = new Map<unknown, Members>();
  readonly #regions: Region[] = [];
  /** The objects that did not fit into their region. */
  readonly #omitted = new Set<unknown>();

  constructor(readonly inspector: Inspector) {}

  get isComplete(): boolean {
    return this.#omitted.size === 0;
  }

  addRoot(root: unknown, skipped: ReadonlySet<unknown>): void {
    // An earlier root may have led to the same objects, but skipped some inside them that count for this one.
    const reached = new Set([root]);
    for (const value of reached) {
      if (skipped.has(value)) continue;
      for (const child of childrenIn(this.#objects.get(value)).values()) {
        if (isObject(child) && !this.omits(child)) reached.add(child);
      }
    }

    const region = new Region(skipped);
    this.#add(reached, region, region.smallGroup);
    if (region.trackedValues > 0) this.#regions.push(region);
  }

  omits(value: unknown): boolean {
    return this.#omitted.has(value);
  }

  /** An omitted object appears to be empty. */
  membersOf(value: unknown): Members | undefined {
    return this.omits(value) ? new Map() : this.#objects.get(value);
  }

  /** A quick look is one of the many between the pieces of a call's code. It skips what it cannot afford. */
  takeEdits(isQuick = false): Edit[] {
    const edits: Edit[] = [];
    for (const region of this.#regions) {
      for (const group of [region.smallGroup, region.largeGroup]) {
        if (isQuick && group.comparisons > COMPARISONS_MAX) {
          group.hasMissedLook = true;
          continue;
        }

        for (const owner of [...group.objects]) {
          if (isQuick) group.comparisons += costOf(owner);
          for (const edit of this.#editsOf(owner, region, group, group.hasMissedLook)) edits.push(edit);
        }
        group.hasMissedHandler = false;
      }

      for (const owner of isQuick ? [] : [...region.slowObjects]) {
        for (const edit of this.#editsOf(owner, region, region.smallGroup, true)) edits.push(edit);
      }
    }
    return edits;
  }

  /** Records that the handler's own code has run, for the objects that quick looks no longer compare. */
  markHandlerMissed(): void {
    for (const region of this.#regions) {
      for (const group of [region.smallGroup, region.largeGroup]) {
        if (group.comparisons > COMPARISONS_MAX) group.hasMissedHandler = true;
      }
    }
  }

  #editsOf(owner: object, region: Region, group: Group, isLate: boolean): Edit[] {
    const before = this.#objects.get(owner) as Members;
    const now = this.inspector.members(owner);
    const keys = now ? changedKeys(before, now) : [];
    if (!now || keys.length === 0) return [];

    this.#objects.set(owner, now);
    this.#add(childrenIn(now).values(), region, group);
    return keys.map((key) => ({
      owner,
      key,
      before: memberIn(before, key),
      after: memberIn(now, key),
      isLate,
      followsHandler: group.hasMissedHandler,
    }));
  }

  #add(values: Iterable<unknown>, region: Region, group: Group): void {
    const largeObjects = this.#addSmallObjects(values, region, group);
    for (const largeObject of largeObjects) {
      const children = this.#addObject(largeObject, region, region.largeGroup);
      for (const inner of this.#addSmallObjects(children, region, region.largeGroup)) largeObjects.add(inner);
    }
  }

  /** Returns the large objects at which the search has stopped. */
  #addSmallObjects(values: Iterable<unknown>, region: Region, group: Group): Set<object> {
    const largeObjects = new Set<object>();
    const pending = [...values];
    for (const value of pending) {
      if (this.#objects.has(value) || region.skipped.has(value) || !this.inspector.tracks(value)) continue;
      if (costOf(value) > SMALL_OBJECT_VALUES_MAX) largeObjects.add(value);
      else pending.push(...this.#addObject(value, region, group));
    }
    return largeObjects;
  }

  /** Returns the object's children, or none if the object does not fit. */
  #addObject(value: object, region: Region, group: Group): Iterable<unknown> {
    const cost = costOf(value);
    const members = region.trackedValues + cost <= TRACKED_VALUES_MAX && this.inspector.members(value);
    if (!members) {
      this.#omitted.add(value);
      return [];
    }

    this.#omitted.delete(value);
    this.#objects.set(value, members);
    region.trackedValues += cost;
    const isSlow = value instanceof PrivateFields || (isOpaque(value) && !isWritableBuffer(value));
    (isSlow ? region.slowObjects : group.objects).push(value);
    return childrenIn(members).values();
  }
}

/** Returns the number of leading items that two arrays have in common. */
export function commonLength(first: unknown[], second: unknown[]): number {
  let length = 0;
  while (length < first.length && length < second.length && Object.is(first[length], second[length])) length += 1;
  return length;
}

function changedKeys(before: Members, now: Members): unknown[] {
  if (now.has(CONTENT)) {
    const oldItems = before.get(CONTENT) as unknown[];
    const newItems = now.get(CONTENT) as unknown[];
    return commonLength(oldItems, newItems) === Math.max(oldItems.length, newItems.length) ? [] : [CONTENT];
  }

  const removed = [...before.keys()].filter((key) => !now.has(key));
  return [...removed, ...[...now.keys()].filter((key) => !Object.is(memberIn(before, key), now.get(key)))];
}
