// Attributes the edits of contexts to the calls that made them, and restores the changes of recorded calls.
//
// A call is one run of a tool or a callback. All calls of an attempt share one tracker, because several agents may
// share a context. This module does no I/O.

import { isDeepStrictEqual } from "node:util";
import { contextNotRestored, type Warning } from "../warnings.js";
import { ReplayDiverged } from "../../worker/errors.js";
import {
  type Change,
  decodeUpdate,
  encodeUpdate,
  extend,
  isVariable,
  labelOf,
  outline,
  type Roots,
  type Route,
  routesFrom,
  storableKey,
  type Update,
  VARIABLE,
} from "./changes.js";
import { hasCredential } from "./credentials.js";
import {
  CONTENT,
  Inspector,
  isClient,
  memberIn,
  type Members,
  MISSING,
  PRIVATE_FIELDS,
  PrivateFields,
  writeMember,
} from "./members.js";
import { isBuffer, STATE } from "./opaque.js";
import { Slot } from "./slots.js";
import { commonLength, type Edit, Snapshot } from "./snapshot.js";

/** The most that one call stores for a large variable. Sorting such a variable, for example, changes all its values. */
const LARGE_CHANGES_BYTES_MAX = 256 * 1024;
const SHARED = Symbol("shared");
const UNSTORABLE = "the new value cannot be stored";
const TOO_LARGE = "the change is too large to store";
const PRIVATE_ASSIGNMENT = "a #private field cannot be assigned from outside its class";
const PRIVATE_STATE_LOST = "it may depend on another change to a #private field that is missing";
const UNCERTAIN_AUTHOR = "code that is not a step may have changed it at the same time";
const CREDENTIAL = "the change may involve a credential, which Muster does not store";

export interface RecordedChanges {
  /** A higher rank means a later state. A change includes the earlier changes of parallel calls to that value. */
  rank: [number, number];
  changes: Change[];
  /** The names of the roots that were too large to track completely, so that `changes` may be incomplete. */
  untrackedRoots?: string[];
}

export interface Call {
  /** Identifies the call in every attempt. */
  key: string;
  name: string;
  roots: Roots;
  /** The names of the roots whose stored changes are limited in size. */
  largeRoots: string[];
  /** The objects that must not be recorded through a variable, because they outlive the attempt. */
  shared: ReadonlySet<unknown>;
  /** What the task must be told when the call has ended. */
  warnings: Warning[];
  parent: Call | undefined;
  /** The values that the call has changed, directly or through the calls inside it. */
  slots: Set<Slot>;
}

/** What is known of a value that this attempt has changed or restored. */
interface KnownState {
  rank: RecordedChanges["rank"];
  /** The calls whose edits the restored value may already include. */
  includedCalls: string[];
}

/** A map whose keys are an object and the key of one of its members. */
class MemberMap<Value> {
  readonly #byOwner = new Map<unknown, Map<unknown, Value>>();

  of(owner: unknown): ReadonlyMap<unknown, Value> {
    return this.#byOwner.get(owner) ?? new Map<unknown, Value>();
  }

  set(owner: unknown, key: unknown, value: Value): void {
    const values = this.#byOwner.get(owner) ?? new Map<unknown, Value>();
    this.#byOwner.set(owner, values.set(key, value));
  }
}

const lineageOf = (call: Call | undefined): Call[] => (call ? [call, ...lineageOf(call.parent)] : []);
const lineageKeysOf = (call: Call): string[] => lineageOf(call).map(({ key }) => key);

export class Tracker {
  readonly #inspector = new Inspector();
  readonly #running = new Set<Call>();
  readonly #known = new MemberMap<KnownState>();
  #sequence = 0;
  /**
   * The `PrivateFields` of the instances that lack a change. Private fields keep invariants, such as an array and its
   * count, so restoring only some could corrupt an instance.
   */
  readonly #incompleteInstances = new Set<unknown>();
  // These two start afresh whenever no call is running.
  #snapshot = new Snapshot(this.#inspector);
  #slots = new MemberMap<Slot>();

  tracks(roots: Roots): boolean {
    return Object.values(roots).some((root) => this.#inspector.tracks(root));
  }

  begin(call: Call, active: Call | undefined): void {
    this.#look(active);
    const smallRoots = Object.keys(call.roots).filter((name) => !call.largeRoots.includes(name));
    // A large root may contain a small one, which then keeps limits of its own.
    for (const name of [...smallRoots, ...call.largeRoots]) {
      this.#snapshot.addRoot(call.roots[name], name.startsWith(VARIABLE) ? call.shared : new Set());
    }
    this.#running.add(call);
  }

  /** Looks for edits if they could otherwise be attributed to the wrong call, and if that is affordable. */
  lookIfParallel(active: Call | undefined): void {
    if (this.#looksAroundCalls()) this.#look(active, true, !active);
  }

  /** Call this before and after each piece of the handler's code. It costs nothing while the handler only waits. */
  lookAroundHandler(hasRun: boolean): void {
    if (this.#running.size === 0) return;
    if (hasRun) this.#snapshot.markHandlerMissed();
    if (!this.#looksAroundCalls()) this.#look(undefined, true, hasRun);
  }

  #looksAroundCalls(): boolean {
    // The handler's other code runs in parallel too, and may edit its variables.
    const rootNames = [...this.#running].flatMap(({ roots }) => Object.keys(roots));
    return this.#innermostCalls().length > 1 || rootNames.some((name) => name.startsWith(VARIABLE));
  }

  /** Returns the call's changes. `lastOrder` is the `order` of the task's latest record. */
  end(call: Call, active: Call | undefined, lastOrder: number, hasFailed: boolean): RecordedChanges {
    this.#look(active);
    this.#running.delete(call);
    this.#sequence += 1;
    try {
      const rank: RecordedChanges["rank"] = [lastOrder, this.#sequence];
      const changes = this.#settle(call, rank, hasFailed);
      const untrackedRoots = this.#untrackedRootsOf(call);
      return { rank, changes, ...(untrackedRoots.length > 0 && { untrackedRoots }) };
    } finally {
      if (this.#running.size === 0) {
        this.#snapshot = new Snapshot(this.#inspector);
        this.#slots = new MemberMap();
      }
    }
  }

  /** Repeats the changes of a call that a replay has skipped. Throws `ReplayDiverged` if that is impossible. */
  restore(call: Call, { rank, changes, untrackedRoots }: RecordedChanges): Warning[] {
    this.#look(call.parent);
    const warnings: Warning[] = [];
    for (const change of changes) {
      if (this.#reasonForLoss(call, change)) this.#markInstanceIncomplete(call, change);
    }

    for (const change of changes) {
      const reason = change.update
        ? this.#restoreUpdate(call, change, decodeUpdate(change.update), rank)
        : this.#reasonForLoss(call, change);
      if (!reason && change.isContested) warnings.push(contextChangeContested(call.name, change.label));
      if (!reason) continue;
      this.#markInstanceIncomplete(call, change);

      const warning = contextNotRestored(call.name, change.label, reason);
      const isNeeded = change.update ? change.isData : !change.isOptional;
      if (isNeeded) throw new ReplayDiverged(`${warning.message} ${warning.remedy}`);
      warnings.push(warning);
    }
    if (untrackedRoots) warnings.push(tooLargeToTrack(untrackedRoots));

    for (const edit of this.#snapshot.takeEdits()) {
      const slot = this.#slotFor(edit, call.parent ? [call.parent] : []);
      slot.add(edit, [call.key]);
      slot.settle(lineageKeysOf(call));
      slot.includedCalls.delete(call.key);
    }
    return warnings;
  }

  /** Attributes the edits since the last look. `active` is the call whose code has run since then, if that is known. */
  #look(active: Call | undefined, isQuick = false, isOutside = false): void {
    const edits = this.#snapshot.takeEdits(isQuick);
    if (edits.length === 0) return;

    const isKnown = active && this.#running.has(active);
    const innermost = this.#innermostCalls();
    for (const edit of edits) {
      const authors = isKnown && !edit.isLate ? [active] : innermost;
      const keys = authors.map(({ key }) => key);
      const slot = this.#slotFor(edit, authors);
      slot.add(edit, keys);
      slot.hasUnknownAuthor ||= !active || edit.isLate;
      slot.hasOutsideEdit ||= (isOutside && !edit.isLate) || edit.followsHandler;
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

  #settle(call: Call, rank: RecordedChanges["rank"], hasFailed: boolean): Change[] {
    const repeated = new Set<Slot>();
    for (const slot of call.slots) {
      const includedCalls = this.#known.of(slot.owner).get(slot.key)?.includedCalls ?? [];
      const isAuthor = slot.authors().includes(call.key) || slot.includedCalls.has(call.key);
      if (isAuthor && includedCalls.includes(call.key)) repeated.add(slot);
      slot.settle(lineageKeysOf(call));
      // A failed call may run again in the task's next try.
      if (!hasFailed) slot.includedCalls.delete(call.key);
      this.#known.set(slot.owner, slot.key, { rank, includedCalls });
    }
    if (call.slots.size === 0) return [];

    const changesByRoot = new Map(Object.keys(call.roots).map((name): [string, Change[]] => [name, []]));
    for (const route of this.#routesOf(call)) {
      const slots = [...this.#slots.of(route.value).values()].filter((slot) => call.slots.has(slot));
      for (const slot of slots) {
        // Adding an item to a set again has no effect.
        if (!repeated.has(slot) || slot.owner instanceof Set) continue;
        const target = extend(route, slot.key);
        if (!isOptional(route, target)) throw repeatedChange(call, labelOf(target));
        call.warnings.push(contextChangeUncertain(call.name, labelOf(target)));
      }
      for (const change of changesAt(route, slots)) changesByRoot.get(route.path[0] as string)?.push(change);
    }

    return [...changesByRoot].flatMap(([name, rootChanges]) =>
      call.largeRoots.includes(name) ? withinSizeLimit(name, rootChanges) : rootChanges,
    );
  }

  #untrackedRootsOf(call: Call): string[] {
    if (this.#snapshot.isComplete) return [];
    const omittedRoutes = this.#routesOf(call).filter(({ value }) => this.#snapshot.omits(value));
    return [...new Set(omittedRoutes.map(({ path }) => path[0] as string))];
  }

  #routesOf({ roots, shared }: Call): Route[] {
    const entries = Object.entries(roots);
    const contexts = Object.fromEntries(entries.filter(([name]) => !name.startsWith(VARIABLE)));
    const variables = Object.fromEntries(entries.filter(([name]) => name.startsWith(VARIABLE)));
    const routes = [...routesFrom(contexts, (owner) => this.#settledMembers(owner))];

    // The handler usually has its context in a variable too.
    const inContexts = new Set(routes.map(({ value }) => value));
    const membersOf = (owner: unknown): Members | undefined =>
      inContexts.has(owner) || shared.has(owner) ? undefined : this.#settledMembers(owner);
    return [...routes, ...routesFrom(variables, membersOf)];
  }

  /** Returns an object's members as a replay would have them, without the edits of running calls. */
  #settledMembers(owner: unknown): Members | undefined {
    const members = this.#snapshot.membersOf(owner);
    const settled = Array.from(this.#slots.of(owner), ([key, slot]) => [key, slot.settled] as const);
    return members && new Map([...members, ...settled]);
  }

  #reasonForLoss({ roots }: Call, { ownerPath, loss }: Change): string | undefined {
    return this.#ownerAt(roots, ownerPath ?? []) === SHARED ? undefined : loss;
  }

  #markInstanceIncomplete({ roots }: Call, { update, ownerPath = [] }: Change): void {
    const privateFields = this.#privateFieldsOn(roots, update ? decodeUpdate(update).path : ownerPath);
    if (privateFields) this.#incompleteInstances.add(privateFields);
  }

  /** Returns the outermost private fields that the path leads through, because their invariants cover the inner ones. */
  #privateFieldsOn(roots: Roots, path: unknown[]): unknown {
    const index = path.indexOf(PRIVATE_FIELDS);
    return index < 0 ? undefined : this.#ownerAt(roots, path.slice(0, index + 1));
  }

  /** Returns `SHARED` for an object that outlives the attempt. It still has its changes, and maybe those of others. */
  #ownerAt(roots: Roots, [name, ...keys]: unknown[]): unknown {
    let owner = roots[name as string];
    for (const key of keys) {
      if (this.#inspector.isShared(owner)) return SHARED;
      owner = this.#inspector.childOf(owner, key);
    }
    return this.#inspector.isShared(owner) ? SHARED : owner;
  }

  /** Returns the reason if the update cannot be restored. */
  #restoreUpdate(call: Call, change: Change, update: Update, rank: RecordedChanges["rank"]): string | undefined {
    const owner = this.#ownerAt(call.roots, update.path);
    if (owner === SHARED) return undefined;
    if (this.#incompleteInstances.has(this.#privateFieldsOn(call.roots, update.path))) return PRIVATE_STATE_LOST;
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
    if (!known && !slot && outline(present, key) !== update.before) {
      return hasAlready(present, value) ? undefined : "the replay began with a different value";
    }

    writeMember(owner as object, key, value);
    const includedCalls = change.includes.filter((included) => !outerKeys.includes(included));
    this.#known.set(owner, key, { rank, includedCalls });
    return undefined;
  }
}

function changesAt(route: Route, slots: Slot[]): Change[] {
  // An object that has opened a connection will open another one in a replay, unless a restored flag tells it that it
  // is connected already.
  const hasNewClient = slots.some(({ settled }) => isClient(settled));
  // A token is often accompanied by its expiry time. Restoring only that would keep a replay from getting a token.
  const isBesideCredential = slots.some((slot) => isCredential(extend(route, slot.key), slot));

  const changes: Change[] = [];
  for (const slot of slots) {
    const target = extend(route, slot.key);
    const isFlag = hasNewClient && !target.isData && typeof slot.settled === "boolean";
    if (isFlag || isClient(slot.settled)) continue;

    const isUncertain = slot.hasUnknownAuthor && isVariable(route);
    const encoded = isBesideCredential ? undefined : encodeUpdate(slot, route);
    const update = isUncertain ? undefined : encoded;
    let loss = slot.owner instanceof PrivateFields ? PRIVATE_ASSIGNMENT : UNSTORABLE;
    if (encoded && isUncertain) loss = UNCERTAIN_AUTHOR;
    if (isBesideCredential) loss = CREDENTIAL;
    changes.push({
      label: labelOf(target),
      isData: target.isData,
      isOptional: !update && (isBesideCredential || isOptional(route, target)),
      includes: [...slot.includedCalls],
      ...(update && slot.hasOutsideEdit && { isContested: true }),
      ...(update ? { update } : { loss, ownerPath: route.path.map(storableKey) }),
    });
  }
  return changes;
}

/** The data in a context is always stored, because the application has put it there for its tools. */
const isCredential = (target: Route, slot: Slot): boolean =>
  !target.isData && hasCredential(target.path, newValueOf(slot), target.isPrivate);

function newValueOf({ key, first, settled }: Slot): unknown {
  const items = settled as unknown[];
  return key === CONTENT ? items.slice(commonLength(first as unknown[], items)) : settled;
}

function withinSizeLimit(rootName: string, changes: Change[]): Change[] {
  if (JSON.stringify(changes).length <= LARGE_CHANGES_BYTES_MAX) return changes;
  return [{ label: rootName, isData: false, isOptional: true, includes: [], loss: TOO_LARGE, ownerPath: [rootName] }];
}

/** Whether the value may be a cache or a statistic, which a correct program does not depend on. */
function isOptional(owner: Route, target: Route): boolean {
  // A tool may set the query of one URL anew for each request.
  const isRequestPart = target.path.at(-1) === STATE && !isBuffer(owner.value);
  return !target.isData && (target.isPrivate || isVariable(target) || isRequestPart || isClient(owner.value));
}

/** Whether a value shows the change, as it does if the handler loads it from where the call saved it. */
function hasAlready(present: unknown, value: unknown): boolean {
  const isList = Array.isArray(present) && Array.isArray(value) && value.length > 0;
  return isDeepStrictEqual(isList ? present.slice(0, value.length) : present, value);
}

const contextChangeUncertain = (step: string, label: string): Warning => ({
  code: "run_state_changed",
  message:
    `The step '${step}' ran again and changed \`${label}\`, which may also contain a change from its first run, ` +
    "because a parallel call recorded that value.",
  remedy: "Let parallel calls change different values, or run them one at a time.",
  stops: true,
});

/** This warning does not stop a strict worker, because the change may well be the step's own. */
const contextChangeContested = (step: string, label: string): Warning => ({
  code: "run_state_changed",
  message:
    `The replay repeats a change to \`${label}\` that other code may have made during the step '${step}'. If that ` +
    "code runs again, the replay may make the change twice.",
  remedy:
    "Make the change in the tool itself, or after run() has returned. If you already do, make the context smaller.",
});

/** This warning does not stop a strict worker, because most tools only read data of this size. */
const tooLargeToTrack = (rootNames: string[]): Warning => ({
  code: "run_state_changed",
  message:
    `There is too much data to track in \`${rootNames.join("`, `")}\`, so the replay may lack changes that tools ` +
    "made there.",
  remedy: "Load data that tools only read outside the handler. Keep what they change in a small, separate object.",
});

const repeatedChange = ({ name }: Call, label: string): ReplayDiverged =>
  new ReplayDiverged(
    `the step '${name}' ran again and changed \`${label}\`, which may already include the same change from its first ` +
      "run, because a parallel call recorded that value. Retry the task from the start. To prevent this, let " +
      "parallel calls change different values, or run them one at a time",
  );
