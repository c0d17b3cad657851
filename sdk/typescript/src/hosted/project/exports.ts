// Builds `ctx.exports`, which has a stub for each of a Cloudflare project's entry points and a handle for each Durable
// Object class.
//
// A stub is a proxy object that forwards method calls.

import type { Handlers, ObjectClass } from "../objects/actor.js";
import { fetcherOf, localEndpoint } from "../objects/endpoint.js";
import { exportedClasses } from "../objects/facets.js";
import type { DurableObjectNamespace } from "../objects/namespace.js";
import { currentScope, deliver, waitUntil } from "../objects/scope.js";
import { DurableObject, env, exports, WorkerEntrypoint } from "../objects/workers.js";

const NAMESPACE_METHODS = ["idFromName", "idFromString", "newUniqueId", "get", "getByName", "jurisdiction"] as const;

type Options = { props?: unknown };

export const isSubclass = (value: unknown, Base: abstract new (...args: never[]) => object): boolean =>
  typeof value === "function" && value.prototype instanceof Base;

/** Instantiates an exported handler object or `WorkerEntrypoint` for one event. */
export function entrypointOf(exported: unknown, props: unknown = {}): Handlers {
  const ctx = { waitUntil, passThroughOnException: () => undefined, props, exports };
  if (isSubclass(exported, WorkerEntrypoint)) return new (exported as typeof WorkerEntrypoint)(ctx, env) as Handlers;
  const handlers = exported as Handlers | undefined;
  return handlers?.fetch ? { fetch: (request) => handlers.fetch!(request, env, ctx) } : {};
}

export function serviceOf(exported: () => unknown, props?: unknown): object {
  const endpoint = localEndpoint((event) => {
    // Keep the caller's instance (`run`) in the scope, so that the entry point's output waits until the caller's
    // storage writes are durable. Leave the calling Durable Object (`actor`) out of the scope, so that the entry point
    // does not queue behind that object's other events.
    const { run } = currentScope();
    return deliver(run ? { run } : {}, () => event(entrypointOf(exported(), props)));
  });
  return fetcherOf(endpoint);
}

function serviceExport(exported: unknown): object {
  const stub = serviceOf(() => exported);
  return new Proxy(({ props }: Options = {}) => serviceOf(() => exported, props), {
    get: (_target, name): unknown => Reflect.get(stub, name),
  });
}

function classExport(Class: ObjectClass, namespace: DurableObjectNamespace | undefined): object {
  const withProps = ({ props }: Options = {}) => {
    const handle = {};
    exportedClasses.set(handle, { Class, props });
    return handle;
  };

  exportedClasses.set(withProps, { Class });
  return Object.assign(
    withProps,
    namespace && Object.fromEntries(NAMESPACE_METHODS.map((name) => [name, namespace[name].bind(namespace)])),
  );
}

export function addExports(module: Record<string, unknown>, namespaces: Map<string, DurableObjectNamespace>): void {
  for (const [name, value] of Object.entries(module)) {
    if (namespaces.has(name) || isSubclass(value, DurableObject)) {
      exports[name] = classExport(value as ObjectClass, namespaces.get(name));
    } else if (name === "default" || isSubclass(value, WorkerEntrypoint)) {
      exports[name] = serviceExport(value);
    }
  }
}
