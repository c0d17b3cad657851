// Gives the copy of a recorded error its class again, so that `instanceof` has the same result in a replay.
//
// A record lists the names of the error's class and of its base classes. The library never imports a module or calls a
// constructor because a record names it. JavaScript also cannot look up a class by its name, so a process knows only
// the built-in classes, the library's classes, and the classes that its own steps have thrown.
//
// Any other class is first replaced by an empty stand-in of the same name. The real class becomes known when the
// handler evaluates `error instanceof CardDeclined`, because that expression calls `CardDeclined[Symbol.hasInstance]`.
// Error classes inherit that method from `Error`, so this module defines the method there. If the names match, the copy
// gets the real class, with its methods. For every value other than a copy, `instanceof` has its usual result.
//
// Other classes cannot become known that way, such as that of a nested response. Their stand-ins report an `instanceof`
// test instead, because the test may be false for the copy although it was true for the original.

import { inspect, type InspectOptions } from "node:util";
import * as clientErrors from "../../client/errors.js";
import { TypeMismatch } from "../../client/typed/task-type.js";
import { ChildFailed, Fatal, NoDeal, Retry, RetryLater, TimedOut } from "../errors.js";
import { asOwnRead } from "../gaps.js";

type AnyClass = { prototype: object };
/** Returns the index of a class among a copy's class names, or -1. */
export type ClassFinder = (names: string[], Class: AnyClass) => number;

const BUILT_IN_CLASSES = [AggregateError, EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError];
const LIBRARY_CLASSES = {
  ...clientErrors,
  ChildFailed,
  Fatal,
  NoDeal,
  Retry,
  RetryLater,
  TimedOut,
  TypeMismatch,
};

/**
 * The recorded names of the classes that every process knows. The `$` sets them apart from an application's classes.
 */
const FIXED_NAMES = new Map<object, string>([
  ...[...BUILT_IN_CLASSES, DOMException].map(({ name, prototype }) => [prototype, `$${name}`] as const),
  ...Object.entries(LIBRARY_CLASSES).map(([name, { prototype }]) => [prototype, `$${name}`] as const),
]);

export const isFixedName = (name: string): boolean => name.startsWith("$");

/** The prototypes that this process knows. The key is the list of class names, joined by spaces. */
const knownPrototypes = new Map<string, object>();
/** The class names of each copy. */
const copies = new WeakMap<object, { names: string[]; findClass: ClassFinder }>();
/** The class names of each error that a step has thrown in this process. */
const originals = new WeakMap<object, string[]>();
/** The classes that have the same names as the class of a thrown error, but are known to be different classes. */
const namesakes = new WeakSet<AnyClass>();
let isInstanceofExtended = false;
/** Node searches a value's prototypes after it has looked up the value's method for printing, and before calling it. */
let isAboutToPrint = false;

function print(this: object, depth: number, options: InspectOptions): string {
  isAboutToPrint = false;
  return asOwnRead(() => inspect(this, { ...options, depth, customInspect: false }));
}

/** Printing a copy, as `console.error` does, reads its gaps but decides no branch of the handler. */
export function allowPrinting<T extends object>(copy: T): T {
  function get(): typeof print {
    isAboutToPrint = true;
    queueMicrotask(() => (isAboutToPrint = false));
    return print;
  }
  return Object.defineProperty(copy, inspect.custom, { get, configurable: true });
}

/** Returns a prototype that inherits from `base`, and calls `onTest` when `instanceof` searches it for a class. */
export function watchedPrototype(base: object, onTest: () => void): object {
  extendInstanceof();

  function getPrototypeOf(): object {
    if (!isAboutToPrint) onTest();
    return base;
  }
  return new Proxy(allowPrinting(Object.create(base) as object), { getPrototypeOf });
}

/** Whether `instanceof` can give a copy the class of this error. A class in the style of ES5 does not inherit the test. */
export function isAdoptable(error: object): boolean {
  return prototypeChain(Object.getPrototypeOf(error) as object).every(({ constructor }) =>
    [Error, DOMException].some(
      (Base) => constructor === Base || Object.prototype.isPrototypeOf.call(Base, constructor),
    ),
  );
}

/** Returns a prototype and those that it inherits from, except for the prototypes of `Error` and `Object`. */
export function prototypeChain(first: object | null): object[] {
  const chain: object[] = [];
  const next = (prototype: object) => asOwnRead(() => Object.getPrototypeOf(prototype) as object | null);
  for (let prototype = first; prototype; prototype = next(prototype)) {
    if (prototype !== Error.prototype && prototype !== Object.prototype) chain.push(prototype);
  }
  return chain;
}

export function nameOf(prototype: object): string {
  const Class = Object.getOwnPropertyDescriptor(prototype, "constructor")?.value as { name?: unknown } | undefined;
  return FIXED_NAMES.get(prototype) ?? (typeof Class?.name === "string" ? Class.name : "");
}

function rememberPrototype(prototype: object): string[] {
  const chain = prototypeChain(prototype);
  const names = chain.map(nameOf);
  for (const [index, inherited] of chain.entries()) knownPrototypes.set(names.slice(index).join(" "), inherited);
  return names;
}

for (const prototype of FIXED_NAMES.keys()) rememberPrototype(prototype);

/** Returns the names of each class that this process knows, followed by the names of its bases. */
export const knownClassLists = (): string[][] => [...knownPrototypes.keys()].map((key) => key.split(" "));

/** Returns a prototype that inherits from `base` through one stand-in for each name. The first name is the subclass. */
function withStandIns(names: string[], base: object): object {
  let prototype = base;
  for (const name of names.toReversed()) {
    const StandIn = Object.defineProperty(function () {}, "name", { value: name });
    prototype = Object.create(prototype) as object;
    Object.defineProperty(prototype, "constructor", { value: StandIn, writable: true });
    StandIn.prototype = prototype;
  }
  return prototype;
}

/** Returns the index in `names` from which on they are the names of this class and its bases, or -1. */
function indexOfClass(names: string[], Class: AnyClass): number {
  const classNames = prototypeChain(Class.prototype).map(nameOf);
  const index = names.length - classNames.length;
  const isMatch = classNames.length > 0 && classNames.every((name, offset) => names[index + offset] === name);
  return isMatch ? index : -1;
}

/** Decides `value instanceof Class` after the usual test has failed. If the value is a copy, it may get the class. */
function adoptClass(value: object, Class: AnyClass): boolean {
  const originalNames = originals.get(value);
  const copy = copies.get(value);
  if (!copy && originalNames && indexOfClass(originalNames, Class) >= 0) namesakes.add(Class);
  if (!copy || !Class.prototype || namesakes.has(Class) || FIXED_NAMES.has(Class.prototype)) return false;

  const index = copy.findClass(copy.names, Class);
  return index >= 0 && Reflect.setPrototypeOf(value, withStandIns(copy.names.slice(0, index), Class.prototype));
}

function extendInstanceof(): void {
  if (isInstanceofExtended) return;
  isInstanceofExtended = true;

  for (const Base of [Error, DOMException]) {
    const usualTest = Base[Symbol.hasInstance];
    function hasInstance(this: AnyClass, value: object): boolean {
      return asOwnRead(() => usualTest.call(this, value)) || adoptClass(value, this);
    }
    Reflect.defineProperty(Base, Symbol.hasInstance, { value: hasInstance, configurable: true, writable: true });
  }
}

/** Returns the names of an error's class and of its bases, and remembers the class for replays in this process. */
export function recordClass(error: object): string[] {
  const names = rememberPrototype(Object.getPrototypeOf(error) as object);
  originals.set(error, names);
  if (!names.every(isFixedName)) extendInstanceof();
  return names;
}

/** Makes a stand-in report the use of a method that the real class has. */
export function watchMethods(standIn: object, methods: string[], onUse: () => void): void {
  for (const name of methods) {
    if (!(name in standIn)) Object.defineProperty(standIn, name, { get: () => void onUse(), configurable: true });
  }
}

/** What the stand-in for an unknown class lacks. `onUse` is called when the handler may have relied on that. */
interface ClassGaps {
  methods: string[];
  isAdoptable: boolean;
  onUse: () => void;
}

/** Gives a copy the class that `recordClass` has described. */
export function restoreClass(
  copy: Error,
  names: string[],
  gaps?: ClassGaps,
  findClass: ClassFinder = indexOfClass,
): void {
  const knownFrom = (index: number): object | undefined => knownPrototypes.get(names.slice(index).join(" "));
  let index = 0;
  while (index < names.length && !knownFrom(index)) index += 1;

  let base = knownFrom(index) ?? Error.prototype;
  if (gaps && !gaps.isAdoptable && index > 0) base = watchedPrototype(base, gaps.onUse);
  const prototype = withStandIns(names.slice(0, index), base);
  if (gaps && index > 0) watchMethods(prototype, gaps.methods, gaps.onUse);

  Object.setPrototypeOf(copy, prototype);
  copies.set(copy, { names, findClass });
  if (!names.every(isFixedName)) extendInstanceof();
}
