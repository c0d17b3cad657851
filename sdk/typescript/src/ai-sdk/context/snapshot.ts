// Finds the members of some objects that have changed since the last look.

import { childrenIn, CONTENT, costOf, type Inspector, isCheap, isObject, memberIn, type Members } from "./members.js";

/** How many values each kind of frequent look may compare in total. */
const COMPARISONS_MAX = 1_000_000;
/** How many values of one captured variable are compared. A context has no limit, because a replay must restore it. */
const VARIABLE_VALUES_MAX = 210_000;

export interface Edit {
  owner: object;
  key: unknown;
  before: unknown;
  after: unknown;
  /** Whether a look at the contexts may have skipped the owner, so that the edit may be older than the last look. */
  isLate: boolean;
}

/** The objects that a frequent look compares. */
export type Group = "contexts" | "variables";

export function commonLength(first: unknown[], second: unknown[]): number {
  const index = first.findIndex((item, index) => index >= second.length || !Object.is(item, second[index]));
  return index < 0 ? first.length : index;
}

/** Remembers the members of every object that its roots lead to. */
export class Snapshot {
  readonly #objects = new Map<object, { members: Members; group: Group }>();
  readonly #groups = { contexts: new Set<object>(), variables: new Set<object>() };
  readonly #comparisons = { contexts: 0, variables: 0 };

  constructor(readonly inspector: Inspector) {}

  add(roots: Iterable<unknown>, group: Group): void {
    let valuesLeft = group === "contexts" ? Infinity : VARIABLE_VALUES_MAX;
    // An object's rank grows with the sizes along its path, so a short array beside a table comes before its rows.
    const pendingByRank = [[...roots]];
    for (const [rank, pending = []] of pendingByRank.entries()) {
      for (const value of pending) {
        if (!this.inspector.tracks(value) || this.#objects.has(value) || costOf(value) > valuesLeft) continue;
        const members = this.inspector.members(value);
        if (!members) continue;
        this.#objects.set(value, { members, group });
        if (group === "variables" || isCheap(value)) this.#groups[group].add(value);

        const children = childrenIn(members);
        if (typeof value === "function") {
          for (const variable of children.values()) this.add([variable], "variables");
          continue;
        }
        valuesLeft -= costOf(value);
        const siblings = (pendingByRank[rank + Math.floor(Math.log10(children.size || 1))] ??= []);
        for (const child of children.values()) {
          if (isObject(child) || typeof child === "function") siblings.push(child);
        }
      }
    }
  }

  membersOf(value: unknown): Members | undefined {
    return this.#objects.get(value as object)?.members;
  }

  /** Whether the looks at a group have become too costly, and so have ended. */
  isExhausted(group: Group): boolean {
    return this.#comparisons[group] > COMPARISONS_MAX;
  }

  /** Compares the objects of one group, or else all objects. */
  takeEdits(only?: Group): Edit[] {
    if (only && this.isExhausted(only)) return [];
    const areContextsLate = this.isExhausted("contexts");

    const edits: Edit[] = [];
    for (const owner of [...(only ? this.#groups[only] : this.#objects.keys())]) {
      const entry = this.#objects.get(owner);
      const now = this.inspector.members(owner);
      if (only) this.#comparisons[only] += costOf(owner);
      if (!entry || !now) continue;

      const before = entry.members;
      const keys = changedKeys(before, now);
      if (keys.length === 0) continue;
      entry.members = now;
      this.add(childrenIn(now).values(), entry.group);

      const isLate = areContextsLate || !this.#groups.contexts.has(owner);
      for (const key of keys) {
        edits.push({ owner, key, before: memberIn(before, key), after: memberIn(now, key), isLate });
      }
    }
    return edits;
  }
}

function changedKeys(before: Members, now: Members): unknown[] {
  const keys = new Set([...before.keys(), ...now.keys()]);
  return [...keys].filter((key) => {
    if (key !== CONTENT) return !Object.is(memberIn(before, key), memberIn(now, key));
    const [first, second] = [before.get(key), now.get(key)] as [unknown[], unknown[]];
    return first.length !== second.length || commonLength(first, second) < first.length;
  });
}
