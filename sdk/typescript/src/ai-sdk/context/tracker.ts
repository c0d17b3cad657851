// Attributes the edits of contexts to the calls that made them, and restores the changes of recorded calls.
//
// A call is one run of a tool or a callback. The calls of an attempt share one tracker, because several agents may share
// a context. This module does no I/O.

import { isDeepStrictEqual } from "node:util";
import * as oldRecords from "../../old-records/contexts.js";
import { ReplayDiverged } from "../../worker/errors.js";
import {
  type Change,
  CODE,
  decodeUpdate,
  encodeUpdate,
  extend,
  labelOf,
  outline,
  type Roots,
  type Route,
  routesFrom,
  type Update,
} from "./changes.js";
import { CONTENT, Inspector, isClient, memberIn, type Members, MISSING, writeMember } from "./members.js";
import type { Reach } from "./reach.js";
import { Slot } from "./slots.js";
import { type Edit, type Group, Snapshot } from "./snapshot.js";

/** The most losses that one call lists. One is enough to stop a replay. */
const LOSSES_MAX = 20;
const NOT_DATA = "Muster stores only the plain data in the context";
const UNSTORABLE = "the new value is not plain data";

export interface RecordedChanges {
  /** A higher rank means a later state. A change includes the earlier changes of parallel calls to that value. */
  rank: Rank;
  changes: Change[];
}

type Rank = [lastOrder: number, sequence: number];

export interface Call {
  /** Identifies the call in every attempt. */
  key: string;
  name: string;
  /** The contexts, and the call's function under the name `CODE`. */
  roots: Roots;
  parent: Call | undefined;
  /** The values that the call has changed, directly or through the calls inside it. */
  slots: Set<Slot>;
}

/** What is known about a value that this attempt has changed or restored. */
interface KnownValue {
  rank: Rank;
  /** The calls whose edits the restored value may already include. */
  includedCalls: string[];
}

/** A map whose key is one member of one object. */
class MemberMap<Value> {
  readonly #byOwner = new Map<unknown, Map<unknown, Value>>();

  of(owner: unknown): ReadonlyMap<unknown, Value> {
    return this.#byOwner.get(owner) ?? new Map<unknown, Value>();
  }

  set(owner: unknown, key: unknown, value: Value): void {
    const members = this.#byOwner.get(owner) ?? new Map<unknown, Value>();
    this.#byOwner.set(owner, members.set(key, value));
  }
}

const lineageOf = (call: Call): Call[] => (call.parent ? [call, ...lineageOf(call.parent)] : [call]);
const lineageKeysOf = (call: Call): string[] => lineageOf(call).map(({ key }) => key);

export class Tracker {
  readonly #inspector: Inspector;
  readonly #running = new Set<Call>();
  readonly #known = new MemberMap<KnownValue>();
  #sequence = 0;
  // These two start afresh whenever no call is running.
  #snapshot: Snapshot;
  #slots = new MemberMap<Slot>();

  constructor(readonly reach: Reach) {
    this.#inspector = new Inspector(reach);
    this.#snapshot = new Snapshot(this.#inspector);
  }

  tracks(roots: Roots): boolean {
    this.reach.inspect(roots[CODE]);
    return Object.values(roots).some((value) => this.#inspector.members(value));
  }

  begin(call: Call, active: Call | undefined): void {
    this.#look(active);
    const { [CODE]: code, ...contexts } = call.roots;
    this.#snapshot.add(Object.values(contexts), "contexts");
    this.#snapshot.add([code], "variables");
    this.#running.add(call);
  }

  /** Looks for edits if they could otherwise be attributed to the wrong call. */
  lookIfParallel(active: Call | undefined): void {
    if (this.#innermostCalls().length > 1) this.#look(active, "contexts");
  }

  /** The handler's own code may change its variables while a call is running. A replay makes those edits again. */
  lookAroundHandler(hasHandlerRun: boolean): void {
    if (hasHandlerRun) this.#snapshot.takeEdits("variables");
    else this.#look(undefined, "variables");
  }

  /** Returns the call's changes. `lastOrder` is the `order` of the task's latest record. */
  end(call: Call, active: Call | undefined, lastOrder: number, hasFailed: boolean): RecordedChanges {
    this.#look(active);
    this.#running.delete(call);
    try {
      this.#sequence += 1;
      const rank: Rank = [lastOrder, this.#sequence];
      return { rank, changes: this.#settle(call, rank, hasFailed) };
    } finally {
      if (this.#running.size === 0) {
        this.#snapshot = new Snapshot(this.#inspector);
        this.#slots = new MemberMap();
      }
    }
  }

  /** Repeats the changes of a call that a replay has skipped. Throws `ReplayDiverged` if that is impossible. */
  restore(call: Call, { rank, changes }: RecordedChanges): void {
    this.reach.inspect(call.roots[CODE]);
    this.#look(call.parent);
    for (const change of changes) {
      const reason = this.#restoreChange(call, change, rank);
      if (reason) throw notRestored(call, change.label, reason);
    }

    for (const edit of this.#snapshot.takeEdits()) {
      const slot = this.#slotFor(edit, call.parent ? [call.parent] : []);
      slot.add(edit, [call.key]);
      slot.settle(lineageKeysOf(call));
      slot.includedCalls.delete(call.key);
    }
  }

  /** Attributes the edits since the last look. `active` is the call whose code has run since then, if that is known. */
  #look(active: Call | undefined, only?: Group): void {
    for (const edit of this.#snapshot.takeEdits(only)) {
      const authors = active && this.#running.has(active) && !edit.isLate ? [active] : this.#innermostCalls();
      const keys = authors.map(({ key }) => key);
      this.#slotFor(edit, authors).add(edit, keys);
    }
  }

  #innermostCalls(): Call[] {
    const parents = new Set(Array.from(this.#running, ({ parent }) => parent));
    return [...this.#running].filter((call) => !parents.has(call));
  }

  #slotFor(edit: Edit, authors: Call[]): Slot {
    const slot = this.#slots.of(edit.owner).get(edit.key) ?? new Slot(edit);
    this.#slots.set(edit.owner, edit.key, slot);
    for (const call of authors.flatMap(lineageOf)) call.slots.add(slot);
    return slot;
  }

  #settle(call: Call, rank: Rank, hasFailed: boolean): Change[] {
    const repeated = new Set<Slot>();
    for (const slot of call.slots) {
      const includedCalls = this.#known.of(slot.owner).get(slot.key)?.includedCalls ?? [];
      const isAuthor = slot.authors().includes(call.key) || slot.includedCalls.has(call.key);
      // Adding an item to a set again has no effect.
      if (isAuthor && includedCalls.includes(call.key) && !(slot.owner instanceof Set)) repeated.add(slot);
      slot.settle(lineageKeysOf(call));
      // A failed call may run again in the task's next try.
      if (!hasFailed) slot.includedCalls.delete(call.key);
      this.#known.set(slot.owner, slot.key, { rank, includedCalls });
    }
    if (call.slots.size === 0) return [];

    const changes: Change[] = [];
    const stored = new Set<Slot>();
    const lost: [Route, Slot][] = [];
    for (const route of routesFrom(call.roots, (owner) => this.#settledMembers(owner))) {
      const slots = [...this.#slots.of(route.values.at(-1)).values()].filter((slot) => call.slots.has(slot));
      for (const slot of slots) {
        const target = extend(route, slot.key);
        if (repeated.has(slot)) throw repeatedChange(call, labelOf(target));
        if (isConnecting(slot, slots, target)) continue;

        const update = target.isData ? encodeUpdate(slot, route) : undefined;
        if (update) {
          changes.push({ label: labelOf(target), includes: [...slot.includedCalls], update });
          stored.add(slot);
        } else {
          lost.push([route, slot]);
        }
      }
    }

    // The handler usually has its context in a variable too.
    return [...changes, ...this.#recordedLosses(lost.filter(([, slot]) => !stored.has(slot)))];
  }

  #recordedLosses(unstored: [Route, Slot][]): Change[] {
    const lost = unstored.filter(([{ values }]) => !this.reach.isInsideLibrary(values));
    // A replay does not lack a change to an object that outlives the attempt.
    const outliving = new Set(
      lost.filter(([{ path, values }]) => this.#outlives(path, values)).map(([, { owner }]) => owner),
    );
    const losses = new Map<string, Change>();
    for (const [route, slot] of lost) {
      if (losses.size >= LOSSES_MAX || outliving.has(slot.owner)) continue;
      const target = extend(route, slot.key);
      const label = labelOf(target);
      const ownerPath = route.path.slice(0, route.publicLength) as (string | number)[];
      losses.set(label, { label, loss: target.isData ? UNSTORABLE : NOT_DATA, ownerPath });
    }
    return [...losses.values()];
  }

  #outlives(path: unknown[], values: unknown[]): boolean {
    return this.reach.outlivesAttempt(values, path[0] === CODE);
  }

  /** Returns an object's members as a replay would have them, without the edits of running calls. */
  #settledMembers(owner: unknown): Members | undefined {
    const members = this.#snapshot.membersOf(owner);
    const settled = Array.from(this.#slots.of(owner), ([key, slot]) => [key, slot.settled] as const);
    return members && new Map([...members, ...settled]);
  }

  /** Returns the reason if the change cannot be restored. */
  #restoreChange(call: Call, change: Change, rank: Rank): string | undefined {
    if (oldRecords.isOptionalLoss(change)) return undefined;
    const update = change.update && decodeUpdate(change.update);
    const path = update?.path ?? change.ownerPath ?? [];

    const [name, ...keys] = path;
    const variablesOf = (code: unknown): Members | undefined => this.reach.variablesOf(code);
    const owners = [call.roots[name as string] ?? oldRecords.variableNamed(name, call.roots[CODE], variablesOf)];
    for (const key of keys) owners.push(this.#inspector.childOf(owners.at(-1), key));

    const reason = update ? this.#write(call, owners.at(-1), update, change.includes ?? [], rank) : change.loss;
    // An object that outlives the attempt still has the change, and maybe those of other tasks.
    return reason && !this.#outlives(path, owners) ? reason : undefined;
  }

  #write(call: Call, owner: unknown, update: Update, includes: string[], rank: Rank): string | undefined {
    const members = this.#inspector.currentMembers(owner);
    const key = update.start === undefined ? update.key : CONTENT;
    if (!members || members.has(CONTENT) !== (key === CONTENT)) return "the replay has no such object";

    const outerKeys = lineageKeysOf(call);
    const slot = this.#slots.of(owner).get(key);
    const known = this.#known.of(owner).get(key);
    if (slot?.authors().some((author) => !outerKeys.includes(author))) return "a parallel call has changed it first";
    if (known && (known.rank[0] - rank[0] || known.rank[1] - rank[1]) > 0) return undefined;

    const present = memberIn(members, key);
    let value = "value" in update ? update.value : MISSING;
    if (key === CONTENT) value = [...(present as unknown[]).slice(0, update.start), ...(value as unknown[])];

    if (key === oldRecords.BUFFER_KEY) {
      oldRecords.writeBuffer(owner, value);
    } else if (known || slot || outline(present, key) === update.before) {
      writeMember(owner as object, key, value);
    } else {
      return hasAlready(present, value) ? undefined : "the replay began with a different value";
    }
    const includedCalls = includes.filter((included) => !outerKeys.includes(included));
    this.#known.set(owner, key, { rank, includedCalls });
    return undefined;
  }
}

/** Whether the slot has got a connection, or is a flag beside one. A replay opens another connection. */
function isConnecting(slot: Slot, slots: Slot[], target: Route): boolean {
  const isFlag = !target.isData && typeof slot.settled === "boolean";
  return (isFlag ? slots : [slot]).some(({ settled }) => isClient(settled));
}

/** Whether a value shows the change, as it does if the handler loads it from where the call saved it. */
function hasAlready(present: unknown, value: unknown): boolean {
  const isList = Array.isArray(present) && Array.isArray(value) && value.length > 0;
  return isDeepStrictEqual(isList ? present.slice(0, value.length) : present, value);
}

const notRestored = ({ name }: Call, label: string, reason: string): ReplayDiverged =>
  new ReplayDiverged(
    `the step '${name}' changed \`${label}\`, and a replay cannot repeat that change, because ${reason}. Keep what ` +
      "tools change as plain data in `toolsContext`, and give it the same first values in every attempt. Create a " +
      "cache or a client outside the handler. Then retry the task from the start",
  );

const repeatedChange = ({ name }: Call, label: string): ReplayDiverged =>
  new ReplayDiverged(
    `the step '${name}' ran again and changed \`${label}\`, which may already include the same change from its first ` +
      "run, because a parallel call recorded that value. Retry the task from the start. To prevent this, let " +
      "parallel calls change different values, or run them one at a time",
  );
