// Implements RPC stubs. A stub is a proxy that forwards every method call and property read to a remote object.

import { isPlain } from "../../clone.js";

/** Calls the method at `path`. Without `args`, it reads that property instead. */
export type Invoke = (path: string[], args?: unknown[]) => Promise<unknown>;

/** An object whose class extends `RpcTarget` is passed over RPC by reference, instead of being copied. */
export class RpcTarget {}

/**
 * The class of a call's result or a stub's property. Libraries use `RpcPromise`, `ServiceStub` and `RpcStub` with
 * `instanceof` to recognise RPC values.
 */
export class RpcPromise {}
export class ServiceStub {}
export class RpcStub {
  constructor(target: object) {
    return referenceStub(
      (path, args) => Promise.try(() => access(target, path, args)),
      () => dispose(target),
    );
  }
}

const invokers = new WeakMap<object, Invoke>();
/**
 * A program may forget to dispose of a stub or stream. This registry releases the remote object when the local one is
 * garbage-collected.
 */
export const releaseWhenCollected = new FinalizationRegistry<() => void>((release) => release());

export const isStub = (value: unknown): boolean => invokers.has(value as object);

function member(invoke: Invoke, path: string[]): unknown {
  return new Proxy(() => undefined, {
    getPrototypeOf: () => RpcPromise.prototype,
    apply: (_target, _this, args: unknown[]) => pipelined(invoke(path, args)),
    get(_target, name) {
      if (name === "then" || name === "catch" || name === "finally") {
        return (...handlers: []) => invoke(path)[name as "then"](...handlers);
      }
      if (name === Symbol.dispose) return () => void invoke(path).then(dispose, () => undefined);
      return typeof name === "string" ? member(invoke, [...path, name]) : undefined;
    },
  });
}

/** Wraps a result, so that its members can be used before it is awaited. */
function pipelined(result: Promise<unknown>): unknown {
  return member((path, args) => result.then((value) => access(value, path, args)), []);
}

/**
 * Creates a stub. The members of `local` stay in this process, and all other members are forwarded to `invoke`. If
 * `local` is a function, the stub itself can be called.
 */
export function stubOf(invoke: Invoke, local: object): object {
  const isLocal = (name: string) =>
    (typeof local === "function" ? name === "dup" : Object.hasOwn(local, name)) ||
    name in Object.prototype ||
    name === "then" ||
    name === "toJSON";

  const stub = new Proxy(local, {
    getPrototypeOf: () => (typeof local === "function" ? RpcStub : ServiceStub).prototype,
    apply: (_target, _this, args: unknown[]) => pipelined(invoke([], args)),
    get: (_target, name): unknown =>
      typeof name === "symbol" || isLocal(name) ? Reflect.get(local, name) : member(invoke, [name]),
  });

  invokers.set(stub, invoke);
  return stub;
}

/**
 * Creates a stub for a function or an `RpcTarget`. The stub's `dup()` method makes copies. `release` is called once the
 * stub and all its copies have been disposed of.
 */
export function referenceStub(invoke: Invoke, release: () => void): object {
  let referenceCount = 0;
  releaseWhenCollected.register(invoke, release, invoke);
  const dup = (): object => {
    let isDisposed = false;
    referenceCount += 1;
    const disposeOnce = () => {
      if (isDisposed) return;
      isDisposed = true;
      referenceCount -= 1;
      if (referenceCount === 0 && releaseWhenCollected.unregister(invoke)) release();
    };

    const invokeUnlessDisposed: Invoke = (path, args) =>
      isDisposed ? Promise.reject(new Error("RPC stub used after being disposed.")) : invoke(path, args);
    return stubOf(
      invokeUnlessDisposed,
      Object.assign(() => undefined, { dup, [Symbol.dispose]: disposeOnce }),
    );
  };

  return dup();
}

/** Returns a reference to the same target that can be disposed of separately. */
export const retain = (target: object): object =>
  isStub(target) && typeof target === "function" ? (target as unknown as { dup(): object }).dup() : target;

export function dispose(value: unknown): void {
  (value as Partial<Disposable> | undefined)?.[Symbol.dispose]?.();
}

/** Whether RPC may access a member. The methods and getters of a class instance are exposed, but its fields are not. */
function isExposed(owner: unknown, name: string): owner is Record<string, unknown> {
  if (isPlain(owner) || Array.isArray(owner) || typeof owner === "function") return Object.hasOwn(owner, name);
  if (typeof owner !== "object" || owner === null || name === "constructor" || name === "__proto__") return false;
  return name in Object.getPrototypeOf(owner) && !(name in Object.prototype);
}

/** Performs on `target` the method call or property read that a stub has forwarded. */
export function access(target: unknown, path: string[], args: unknown[] | undefined): unknown {
  let owner: unknown;
  for (const [depth, name] of path.entries()) {
    if (isStub(target)) return invokers.get(target as object)!(path.slice(depth), args);
    if (!isExposed(target, name)) throw new TypeError(`The RPC receiver does not implement the method "${name}".`);
    owner = target;
    target = target[name];
  }

  if (!args) return typeof target === "function" && owner && !isStub(target) ? target.bind(owner) : target;
  if (typeof target !== "function") throw new TypeError(`"${path.join(".")}" is not a function.`);
  return Reflect.apply(target, owner, args);
}
