// Finds the functions that a handler may call, directly or through other functions. It reads their source, and looks up
// the called names in the variables that they have captured.

import { types } from "node:util";
import { isObject } from "./members.js";
import { type CapturedScope, scopesOf } from "./scopes.js";

/** The most functions whose source is read for one handler. Nearer functions come first. */
const FUNCTIONS_MAX = 24;
/** Matches the name of a called function or method, and the variable before a method's name. */
const CALL = /(?<![\w$])(?:([A-Za-z_$][\w$]*)\??\.)?([A-Za-z_$][\w$]*)\(/g;

export interface Callees {
  /** The names of all called functions and methods, including those that could not be looked up. */
  names: Set<string>;
  /** The handler, and the functions that could be looked up. They all outlive an attempt. */
  functions: Set<unknown>;
}

const calleesByHandler = new WeakMap<object, Callees>();

export const sourceOf = (code: unknown): string =>
  typeof code === "function" ? Function.prototype.toString.call(code) : "";

export const scopeWith = (scopes: CapturedScope[], name: string): number =>
  scopes.findIndex(({ object }) => Object.hasOwn(object, name));

export function calleesOf(handler: object): Callees {
  const callees = calleesByHandler.get(handler) ?? findCallees(handler);
  calleesByHandler.set(handler, callees);
  return callees;
}

function findCallees(handler: object): Callees {
  const names = new Set<string>();
  const functions = new Set<unknown>([handler]);
  for (const caller of functions) {
    const scopes = scopesOf(caller);
    const valueOf = (name: string): unknown => scopes[scopeWith(scopes, name)]?.object[name];

    for (const [, owner, name = ""] of sourceOf(caller).matchAll(CALL)) {
      names.add(name);
      const callee = owner ? methodOf(valueOf(owner), name) : valueOf(name);
      if (typeof callee === "function" && functions.size < FUNCTIONS_MAX) functions.add(callee);
    }
  }
  return { names, functions };
}

/** Runs no getter and no proxy, because those may have effects. */
function methodOf(owner: unknown, name: string): unknown {
  for (let holder = owner; isObject(holder) || typeof holder === "function"; holder = Object.getPrototypeOf(holder)) {
    if (types.isProxy(holder)) return undefined;
    const descriptor = Object.getOwnPropertyDescriptor(holder, name);
    if (descriptor) return descriptor.value;
  }
  return undefined;
}
