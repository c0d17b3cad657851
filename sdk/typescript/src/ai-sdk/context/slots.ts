// Separates the edits that parallel calls make to one value.
//
// Suppose that a slow tool pushes "a" onto an array, and a fast tool then pushes "b" and finishes. If the fast tool's
// record contained both items, the slow tool would add a second "a" when it runs again after a crash. So the fast tool
// records ["b"], and the slow tool later records ["a", "b"].

import { MISSING } from "./members.js";
import { commonLength, type Edit } from "./snapshot.js";

const INSEPARABLE = Symbol("inseparable");

interface PendingEdit extends Edit {
  /** The keys of the calls that may have made the edit. */
  authors: string[];
}

/** One member of one object, or all items of an array or set. */
export class Slot {
  readonly owner: object;
  readonly key: unknown;
  /** The value before the first edit. */
  readonly first: unknown;
  /** The value after only the edits of ended calls. */
  settled: unknown;
  /** The calls that may run again, although `settled` may include their edits. */
  readonly includedCalls = new Set<string>();
  #latest: unknown;
  #pending: PendingEdit[] = [];

  constructor({ owner, key, before }: Edit) {
    this.owner = owner;
    this.key = key;
    this.first = before;
    this.settled = before;
  }

  add(edit: Edit, authors: string[]): void {
    this.#latest = edit.after;
    this.#pending.push({ ...edit, authors });
  }

  authors(): string[] {
    return this.#pending.flatMap(({ authors }) => authors);
  }

  /** Moves the edits of these calls into `settled`, without the edits of other calls if that is possible. */
  settle(calls: string[]): void {
    const isOwn = ({ authors }: PendingEdit): boolean => authors.some((author) => calls.includes(author));
    const ownEdits = this.#pending.filter(isOwn);
    const otherEdits = this.#pending.filter((edit) => !isOwn(edit));
    if (ownEdits.length === 0) return;

    let value = otherEdits.length > 0 ? this.settled : INSEPARABLE;
    for (const edit of ownEdits) {
      if (value !== INSEPARABLE) value = repeat(edit, value);
    }

    const isSeparated = value !== INSEPARABLE;
    for (const { authors } of isSeparated ? ownEdits : this.#pending) {
      for (const author of authors) this.includedCalls.add(author);
    }
    this.settled = isSeparated ? value : this.#latest;
    this.#pending = isSeparated ? otherEdits : [];
  }
}

/** Returns what the edit would have made of another value, or `INSEPARABLE` if that is unknown. */
function repeat({ owner, before, after }: Edit, value: unknown): unknown {
  if (Object.is(before, value) || owner instanceof Date) return after;
  if (Array.isArray(before) && Array.isArray(after) && Array.isArray(value)) {
    const isAppended = commonLength(before, after) === before.length;
    return isAppended ? [...(value as unknown[]), ...(after as unknown[]).slice(before.length)] : INSEPARABLE;
  }
  if (typeof before === "number" && typeof after === "number") {
    // A missing counter, as in `(counts[name] ?? 0) + 1`, starts at zero.
    const base = value === MISSING ? 0 : value;
    return typeof base === "number" ? base + (after - before) : INSEPARABLE;
  }
  if (typeof before === "string" && typeof after === "string" && after.includes(before)) {
    return after.startsWith(before) && typeof value === "string" ? value + after.slice(before.length) : INSEPARABLE;
  }

  const isOverwritten = after === null || ["undefined", "boolean", "string"].includes(typeof after);
  return isOverwritten ? after : INSEPARABLE;
}
