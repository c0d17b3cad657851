// Looks up an agent's methods by name, and tracks which of them clients may call.

import { checkOptionNames } from "../client/option-names.js";

/** The options of `callable`. */
export interface CallableOptions {
  description?: string;
  /** If true, the method receives a `StreamingResponse` as its first argument. */
  streaming?: boolean;
}

export type Method = (...args: unknown[]) => unknown;

const optionsByMethod = new WeakMap<object, CallableOptions>();

/**
 * A decorator that lets clients call a method. If your runtime does not support decorators, write
 * `callable()(Counter.prototype.add)`.
 */
export function callable(options: CallableOptions = {}) {
  if (arguments.length > 1) {
    throw new TypeError("The decorator was used without being called. Write @callable(), with parentheses");
  }
  checkOptionNames("callable()", options, ["description", "streaming"]);

  // With `experimentalDecorators`, the method is passed in a property descriptor.
  return (target: object, _context?: unknown, descriptor?: PropertyDescriptor): void => {
    const method: unknown = descriptor ? descriptor.value : target;
    if (typeof method !== "function") throw new TypeError("callable() can only be applied to methods");
    optionsByMethod.set(method, options);
  };
}

export const callableOptions = (method: Method | undefined): CallableOptions | undefined =>
  method && optionsByMethod.get(method);

function* prototypeChain(object: object): Generator<object> {
  for (let owner = object; owner !== Object.prototype; owner = Object.getPrototypeOf(owner) as object) yield owner;
}

/**
 * Finds a method by name. The name may come from a client, and reading `agent[name]` could run a getter. The function
 * therefore reads property descriptors instead.
 */
export function findMethod(agent: object, name: string): Method | undefined {
  if (name === "constructor") return undefined;
  for (const owner of prototypeChain(agent)) {
    const descriptor = Object.getOwnPropertyDescriptor(owner, name);
    if (descriptor) return typeof descriptor.value === "function" ? (descriptor.value as Method) : undefined;
  }
  return undefined;
}

export function requireMethod(agent: object, name: string): Method {
  const method = findMethod(agent, name);
  if (!method) throw new Error(`Method ${name} does not exist`);
  return method;
}

export function callableMethods(agent: object): Map<string, CallableOptions> {
  const methods = new Map<string, CallableOptions>();
  for (const name of [...prototypeChain(agent)].flatMap((owner) => Object.getOwnPropertyNames(owner))) {
    const options = callableOptions(findMethod(agent, name));
    if (options) methods.set(name, options);
  }
  return methods;
}
