// An endpoint receives the calls that code makes on a stub (a proxy for another object). The receiver is a Durable
// Object, a facet (a child of a Durable Object) or a Worker entry point. It may be in this process or on another host.

import type { Sink } from "../tunnels.js";
import type { Handlers } from "./actor.js";
import { isUpgrade, observeBody } from "./messages.js";
import { Session } from "./rpc/session.js";
import { access, type Invoke, stubOf } from "./rpc/stub.js";
import { throughInputGate } from "./scope.js";
import { DurableObject, WorkerEntrypoint } from "./workers.js";

/** Only the runtime may call these methods. */
const RESERVED_METHODS = ["alarm", "webSocketMessage", "webSocketClose", "webSocketError", "connect", "dup"];

export interface Endpoint {
  invoke: Invoke;
  /** Sends a WebSocket upgrade request. */
  upgrade: (request: Request) => Promise<Response>;
}

/** Runs an event in an object. */
export type Deliver = <T>(event: (object: Handlers) => T | PromiseLike<T>) => Promise<T>;

export async function callFetch(object: Handlers, request: Request): Promise<Response> {
  if (!object.fetch) throw new Error("Handler does not export a fetch() function.");
  const response = await object.fetch(request);
  if (!(response instanceof Response) || response.type === "error") {
    throw new TypeError("fetch() must return a Response.");
  }
  if (response.status === 101 && !isUpgrade(request)) {
    throw new TypeError("fetch() returned a WebSocket, but the request did not ask for one.");
  }
  return response;
}

/**
 * Passes a request to the object's `fetch`. If the caller cancels the response, the request's signal is aborted. When
 * the response ends, an unread request body is cancelled, because the body would keep the RPC session open.
 */
async function serveRequest(object: Handlers, received: Request): Promise<Response> {
  const controller = new AbortController();
  const request = new Request(received, { signal: controller.signal, body: received.body });
  const end = (isCancelled: boolean) => {
    if (isCancelled) controller.abort();
    if (request.body?.locked === false) request.body.cancel().catch(() => undefined);
  };

  try {
    return observeBody(await callFetch(object, request), { end });
  } catch (error) {
    end(false);
    throw error;
  }
}

function dispatch(object: Handlers, path: string[], args: unknown[] | undefined): unknown {
  const [name = ""] = path;
  if (name === "fetch") return serveRequest(object, args?.[0] as Request);
  if (!(object instanceof DurableObject || object instanceof WorkerEntrypoint)) {
    throw new TypeError("Only a class that extends DurableObject or WorkerEntrypoint can receive RPC calls.");
  }
  if (RESERVED_METHODS.includes(name)) {
    throw new TypeError(`'${name}' is a reserved method and cannot be called over RPC.`);
  }
  return access(object, path, args);
}

/** Creates the callee's side of an RPC session. */
export function serve(deliver: Deliver, send: Sink["send"]): Session {
  return new Session(send, (path, args, finish) => deliver((object) => finish(dispatch(object, path, args))));
}

/**
 * Creates an endpoint in this process. Its calls also go through an RPC session, so that values are copied and rejected
 * exactly as in remote calls.
 */
export function localEndpoint(deliver: Deliver): Endpoint {
  const caller: Session = new Session((packet) => queueMicrotask(() => callee.receive(packet)));
  const callee = serve(deliver, (packet) => queueMicrotask(() => caller.receive(packet as string)));
  return { invoke: caller.invoke, upgrade: (request) => deliver((object) => callFetch(object, request)) };
}

function fetchFrom(endpoint: Endpoint, request: Request): Promise<Response> {
  if (isUpgrade(request)) return throughInputGate(endpoint.upgrade(request));
  return new Promise((resolve, reject) => {
    request.signal.throwIfAborted();
    request.signal.addEventListener("abort", () => reject(request.signal.reason as Error));
    const responding = endpoint.invoke(["fetch"], [request]) as Promise<Response>;
    responding.then((response) => (request.signal.aborted ? response.body?.cancel() : resolve(response))).catch(reject);
  });
}

/** Returns a stub that has `fetch`, the given members, and the endpoint's methods. */
export function fetcherOf(endpoint: Endpoint, members: object = {}): object {
  const fetch = async (input: Request | string | URL, init?: RequestInit) =>
    fetchFrom(endpoint, new Request(input, init));
  return stubOf(endpoint.invoke, Object.defineProperty({ ...members }, "fetch", { value: fetch }));
}
