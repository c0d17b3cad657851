// Finds the variables of the handler that a tool uses. A replay creates them again, so the objects in them need the same
// treatment as a context.
//
// A variable counts if it was declared inside the handler, in a function through which the handler has called the
// adapter, or in a function that the handler calls by name, such as one that creates its tools. Objects that a module or
// an enclosing function refers to do not count, because they outlive the attempt.

import { type Roots, VARIABLE } from "./changes.js";
import { isObject, reachFrom } from "./members.js";
import { type CapturedScope, lacksInspector, scopesOf } from "./scopes.js";

/** A variable with more values than this is large, which limits the size of the changes that a call stores. */
const VALUES_MAX = 10_000;
const SHARED_VALUES_MAX = 20_000;
/** The most functions that are inspected for one tool, including the helpers that it calls. */
const FUNCTIONS_MAX = 16;
const STACK_FRAMES_MAX = 50;
const IDENTIFIER = /(?<![\w$]|[^.]\.)[A-Za-z_$][\w$]*/g;
const CALLED_NAME = /(?<![\w$]|[^.]\.)[A-Za-z_$][\w$]*(?=\()/g;
const ASSIGNED_NAME =
  /(?<![\w$.])([A-Za-z_$][\w$]*)\s*(?:\+\+|--|(?:[-+*/%|&^]|\*\*|\|\||&&|\?\?)?=(?![=>]))|(?:\+\+|--)([A-Za-z_$][\w$]*)/g;

/** For each function, the only attempt that has used it, or `null` if several have. */
const users = new WeakMap<object, WeakRef<object> | null>();

export interface UsedVariables {
  roots: Roots;
  /** The names of the roots that have more than `VALUES_MAX` values. */
  largeRoots: string[];
  /** The objects that must not be recorded, even if a root leads to them. */
  shared: ReadonlySet<unknown>;
  /** Reads the variables that the code assigns to. Nothing can assign to them from outside, not even the inspector. */
  readAssigned: () => Map<string, unknown>;
  /** Whether the code may use variables that cannot be found, because the runtime has no inspector. */
  areUnseen: boolean;
}

interface OwnVariable {
  name: string;
  value: unknown;
  /** The function that assigns to the variable, if any. */
  assigner: unknown;
}

const sourceOf = (code: unknown): string => (typeof code === "function" ? Function.prototype.toString.call(code) : "");
const scopeWith = (scopes: CapturedScope[], name: string): number =>
  scopes.findIndex(({ object }) => Object.hasOwn(object, name));

/** Create this while the application's code is on the stack. */
export class HandlerVariables {
  readonly #callerNames = callerNames();
  readonly #byCode = new Map<unknown, UsedVariables>();
  #handlerScopes: CapturedScope[] | undefined;

  constructor(readonly attempt: { handler: unknown }) {}

  usedBy(code: unknown): UsedVariables {
    const used = this.#byCode.get(code) ?? this.#find(code);
    this.#byCode.set(code, used);
    return used;
  }

  #find(code: unknown): UsedVariables {
    const outerScopes: CapturedScope[] = [];
    const variables: OwnVariable[] = [];
    const functions = new Set([code]);
    for (const current of functions) {
      if (typeof current !== "function" || this.#isShared(current)) continue;
      const scopes = scopesOf(current);
      const source = sourceOf(current);
      const ownCount = this.#ownScopeCount(source, scopes);
      outerScopes.push(...scopes.slice(ownCount));

      // All functions in a scope share its variables, so only the source tells which ones this function uses.
      const assigned = new Set(Array.from(source.matchAll(ASSIGNED_NAME), (match) => match[1] ?? match[2]));
      for (const name of new Set(source.match(IDENTIFIER))) {
        const index = scopeWith(scopes, name);
        const value = scopes[index]?.object[name];
        if (typeof value === "function" && functions.size < FUNCTIONS_MAX) functions.add(value);
        if (index >= 0 && index < ownCount) {
          variables.push({ name, value, assigner: assigned.has(name) ? current : undefined });
        }
      }
    }

    const candidates = variables.filter(({ value }) => isObject(value));
    const shared = candidates.length > 0 ? valuesIn([...outerScopes, ...this.#outerScopesOfHandler()]) : new Set();
    const roots = rootsFor(candidates, shared);
    return {
      roots,
      largeRoots: Object.keys(roots).filter((name) => !reachFrom([roots[name]], VALUES_MAX, shared).isComplete),
      shared,
      readAssigned: () => readAssigned(variables),
      areUnseen: lacksInspector() && typeof code === "function" && !this.#isShared(code),
    };
  }

  /** A function that another attempt has used was not created by this one. */
  #isShared(code: object): boolean {
    if (!users.has(code)) users.set(code, new WeakRef(this.attempt));
    else if (users.get(code)?.deref() !== this.attempt) users.set(code, null);
    return users.get(code) === null;
  }

  #outerScopesOfHandler(): CapturedScope[] {
    this.#handlerScopes ??= this.attempt.handler ? scopesOf(this.attempt.handler) : [];
    return this.#handlerScopes;
  }

  /** Returns how many of a function's innermost scopes this attempt has created. */
  #ownScopeCount(source: string, scopes: CapturedScope[]): number {
    const handlerSource = sourceOf(this.attempt.handler);
    if (handlerSource.includes(source)) return Math.max(0, scopes.length - this.#outerScopesOfHandler().length);

    const ownNames = [...this.#callerNames, ...(handlerSource.match(CALLED_NAME) ?? [])];
    const ownDescriptions = new Set(ownNames.map((name) => `Closure (${name})`));
    return scopes.map(({ description }) => ownDescriptions.has(description)).lastIndexOf(true) + 1;
  }
}

/** Returns the names of the functions that are running, or awaiting this code, inside the attempt. */
function callerNames(): string[] {
  const { stackTraceLimit } = Error;
  const holder = { stack: "" };
  // The limit is read-only if Node's built-in objects are frozen.
  Reflect.set(Error, "stackTraceLimit", STACK_FRAMES_MAX);
  Error.captureStackTrace(holder);
  Reflect.set(Error, "stackTraceLimit", stackTraceLimit);

  const names: string[] = [];
  for (const [, name = ""] of String(holder.stack).matchAll(/^\s*at (?:async )?(?:\S+\.)?([\w$]+) /gm)) {
    if (name === "callHandler" || name === "supervise") break;
    names.push(name);
  }
  return names;
}

function valuesIn(scopes: CapturedScope[]): Set<unknown> {
  const values = scopes.flatMap(({ object }) => Object.values(object));
  return reachFrom(values, SHARED_VALUES_MAX).values;
}

function rootsFor(variables: OwnVariable[], shared: ReadonlySet<unknown>): Roots {
  const roots: Roots = {};
  for (const { name, value } of variables) {
    if (shared.has(value) || Object.values(roots).includes(value)) continue;

    // Two functions may each have a variable with this name.
    let rootName = VARIABLE + name;
    while (rootName in roots) rootName += "'";
    roots[rootName] = value;
  }
  return roots;
}

function readAssigned(variables: OwnVariable[]): Map<string, unknown> {
  const values = new Map<string, unknown>();
  for (const { name, assigner } of variables) {
    if (!assigner) continue;
    const scopes = scopesOf(assigner);
    values.set(name, scopes[scopeWith(scopes, name)]?.object[name]);
  }
  return values;
}
