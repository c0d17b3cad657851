// Finds the members of some objects that have changed since the last look.

import { childrenIn, CONTENT, type Inspector, memberIn, type Members, PrivateFields } from "./members.js";
import { STATE } from "./opaque.js";

export interface Edit {
  owner: object;
  key: unknown;
  before: unknown;
  after: unknown;
  /** Whether the owner is costly, so that the edit may be older than the last look. */
  isLate: boolean;
}

/**
 * Remembers the members of every object that its roots lead to.
 *
 * An object is costly if it is opaque, needs the inspector, or is part of a large variable. A quick look skips those.
 */
export class Snapshot {
  /** The number of values that a quick look compares. */
  size = 0;
  readonly #objects = new Map<unknown, Members>();
  readonly #cheapObjects: unknown[] = [];
  readonly #costlyObjects = new Set<unknown>();

  constructor(readonly inspector: Inspector) {}

  add(roots: Iterable<unknown>, isCostly = false): void {
    const pending = [...roots];
    for (const value of pending) {
      const members = this.#objects.has(value) ? undefined : this.inspector.members(value);
      if (!members) continue;
      this.#objects.set(value, members);
      const children = childrenIn(members);
      if (isCostly || members.has(STATE) || value instanceof PrivateFields) {
        this.#costlyObjects.add(value);
      } else {
        this.#cheapObjects.push(value);
        this.size += children.size + 1;
      }
      for (const child of children.values()) pending.push(child);
    }
  }

  membersOf(value: unknown): Members | undefined {
    return this.#objects.get(value);
  }

  takeEdits(isQuick = false): Edit[] {
    const edits: Edit[] = [];
    for (const owner of [...this.#cheapObjects, ...(isQuick ? [] : this.#costlyObjects)]) {
      const before = this.#objects.get(owner) as Members;
      const now = this.inspector.members(owner);
      const keys = now ? changedKeys(before, now) : [];
      if (!now || keys.length === 0) continue;

      this.#objects.set(owner, now);
      const isLate = this.#costlyObjects.has(owner);
      this.add(childrenIn(now).values(), isLate);
      for (const key of keys) {
        edits.push({ owner: owner as object, key, before: memberIn(before, key), after: memberIn(now, key), isLate });
      }
    }
    return edits;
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
