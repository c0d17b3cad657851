// Calls hosted agent instances by name through Muster, on whichever host they run.
//
// A hosted agent is a class with named instances, such as one for each chat room. The instances are spread over several
// processes, called hosts. Each call is therefore sent to the Muster server, which forwards it to the right host.

import { randomUUID } from "node:crypto";
import { setImmediate as nextImmediate } from "node:timers/promises";
import { checkOptionNames } from "../client/option-names.js";
import { asJson, cloneOf, unwrapResult } from "./call-values.js";
import type { StreamingResponse } from "./calls.js";
import { eventContexts } from "./context.js";
import { decodeBytes } from "./encoding.js";
import type { FrameContent, HeaderList } from "./frames.js";
import { STATUSES_WITHOUT_BODY, toHeaders } from "./http.js";
import { AgentId, toKebabCase } from "./names.js";
import { AskError, type ServerRequest, type ServerRequests } from "./server-requests.js";
import { rejectJurisdiction } from "./routing.js";
import { retry, RETRY_OPTION_NAMES, type RetryOptions } from "./retry.js";

/**
 * The type of an agent whose class is unknown to TypeScript, as in `getAgentByName("Counter", name)`. This type allows
 * any method name and any arguments.
 */
type Untyped = Record<string, (...args: unknown[]) => unknown>;

/** The type of an agent method when you call it remotely, through the proxy that `getAgentByName` returns. */
type Remote<Method> = Method extends (...args: infer Args) => infer Result
  ? Args extends [StreamingResponse, ...infer Rest]
    ? (...args: Rest) => Promise<unknown>
    : (...args: Args) => Promise<Awaited<Result>>
  : never;

/**
 * A proxy for calling the methods of another agent instance. Every method returns a promise. Arguments and results are
 * copied with the structured clone algorithm.
 */
export type Stub<T = Untyped> = {
  [Name in keyof T as T[Name] extends (...args: never[]) => unknown ? Name : never]: Remote<T[Name]>;
} & {
  readonly name: string;
  readonly id: AgentId;
  fetch(input: Request | string | URL, init?: RequestInit): Promise<Response>;
};

/** The options of `getAgentByName`, `Namespace.get` and `Namespace.getByName`. */
export interface StubOptions {
  /**
   * The argument for the instance's `onStart` hook. If the instance is already in memory, `onStart` does not run again,
   * so the value is ignored.
   */
  props?: unknown;
  /**
   * A call to an instance fails if no host starts the instance within 25 seconds. Set this option to try starting the instance
   * again in that case. By default, it is tried once. A method call that has been sent is never repeated.
   */
  routingRetry?: RetryOptions | false;
  /** Muster cannot keep an instance in a region, so it rejects this option of Cloudflare's Agents SDK. */
  jurisdiction?: string;
  /** Muster does not follow this hint. It assigns instances to hosts based on load. */
  locationHint?: string;
}

/** Provides access to the instances of one class. */
export class Namespace<T = Untyped> {
  readonly #requests: ServerRequests;
  readonly #class: string;

  /** @internal */
  constructor(requests: ServerRequests, className: string) {
    this.#requests = requests;
    this.#class = toKebabCase(className);
  }

  /** Returns the id of the instance with this name. */
  idFromName(name: string): AgentId {
    return new AgentId(name);
  }

  /** Returns an id for a new instance with a random name. */
  newUniqueId(): AgentId {
    return new AgentId(randomUUID());
  }

  /**
   * Returns a proxy object (`Stub`) for the instance that has this id. Use the proxy to call the instance's methods.
   */
  get(id: AgentId, options?: StubOptions): Stub<T> {
    return this.getByName(id.name, options);
  }

  /**
   * Returns a `Stub`, which is a proxy for calling the methods of the named instance. The instance is not loaded until
   * you call one of its methods. To load the instance immediately, use `getAgentByName`.
   */
  getByName(name: string, options: StubOptions = {}): Stub<T> {
    const { props, routingRetry, jurisdiction } = options;
    checkOptionNames("a stub", options, ["props", "routingRetry", "jurisdiction", "locationHint"]);
    checkOptionNames("`routingRetry`", routingRetry || undefined, RETRY_OPTION_NAMES);
    rejectJurisdiction(jurisdiction);

    const send = (serverRequest: ServerRequest) => this.ask({ name, props, ...serverRequest });
    // A failed call may have run, so only the start of the instance is retried. Calls share one start, which keeps them
    // in order.
    let starting: Promise<void> | undefined;
    const startAndSend = async (serverRequest: ServerRequest) => {
      starting ??= this.wake(name, options).finally(() => (starting = undefined));
      await starting;
      return send(serverRequest);
    };
    const ask = routingRetry ? startAndSend : send;

    const local = {
      name,
      id: new AgentId(name),
      fetch: async (input: Request | string | URL, init?: RequestInit) => forward(new Request(input, init), ask),
    };

    return new Proxy(local, {
      get(target, method): unknown {
        // `await` looks for `then`, and `JSON.stringify` for `toJSON`, so these names must not become remote calls.
        if (typeof method !== "string" || method in target || method === "then" || method === "toJSON") {
          return Reflect.get(target, method);
        }
        // Trailing `undefined` arguments are dropped. In JSON they would become `null` and override the parameters'
        // defaults.
        return (...args: unknown[]) =>
          call(method, args.slice(0, args.findLastIndex((arg) => arg !== undefined) + 1), ask);
      },
    }) as Stub<T>;
  }

  /** @internal */
  async wake(name: string, { props, routingRetry }: StubOptions): Promise<void> {
    const shouldRetry = (error: unknown) => error instanceof AskError && error.retry;
    await retry(() => this.ask({ what: "wake", name, props }), {
      ...(routingRetry || { maxAttempts: 1 }),
      shouldRetry,
    });
  }

  /** @internal */
  ask(serverRequest: ServerRequest): Promise<unknown> {
    const scope = eventContexts.getStore();
    const sender = scope?.instance.services.requests === this.#requests ? scope.instance : this.#requests;
    // Deliver each response in its own tick of the event loop, so that the code waiting for different responses does
    // not interleave.
    return sender.ask({ ...serverRequest, class: this.#class, level: (scope?.level ?? 0) + 1 }).finally(nextImmediate);
  }
}

async function call(
  method: string,
  args: unknown[],
  ask: (serverRequest: ServerRequest) => Promise<unknown>,
): Promise<unknown> {
  const cloning = cloneOf(args);
  const clone = typeof cloning === "string" ? cloning : await cloning;
  return unwrapResult(await ask({ what: "call", method, args: clone ? asJson(args) : args, clone }));
}

async function forward(request: Request, ask: (serverRequest: ServerRequest) => Promise<unknown>): Promise<Response> {
  if (request.headers.has("upgrade")) {
    throw new TypeError(
      "fetch() on a remote agent cannot forward a WebSocket upgrade request. Connect the WebSocket client " +
        "directly to Muster instead",
    );
  }

  const b64 = Buffer.from(await request.arrayBuffer()).toString("base64");
  const serverRequest = {
    what: "request",
    method: request.method,
    url: request.url,
    headers: [...request.headers],
    b64,
  };
  const response = (await ask(serverRequest)) as { status: number; headers: HeaderList } & FrameContent;
  return new Response(STATUSES_WITHOUT_BODY.includes(response.status) ? null : decodeBytes(response), {
    status: response.status,
    headers: toHeaders(response.headers),
  });
}

let defaultRequests: ServerRequests | undefined;

/**
 * Sets the default connection to Muster. `getAgentByName("Class", name)` uses this connection when it is called outside
 * any instance. If the process has several hosts, the newest host's connection is the default.
 */
export function setDefaultRequests(requests: ServerRequests): void {
  defaultRequests = requests;
}

function namespaceOf<T>(agentClass: Namespace<T> | string): Namespace<T> {
  if (agentClass instanceof Namespace) return agentClass;
  if (typeof agentClass !== "string") {
    throw new TypeError(
      "The agent class passed to getAgentByName() is not in env. If the class runs on another host, pass its " +
        'name as a string, as in getAgentByName("Room", "lobby")',
    );
  }

  const requests = eventContexts.getStore()?.instance.services.requests ?? defaultRequests;
  if (!requests) throw new Error("This process is not connected to Muster. Call host() first");
  return new Namespace(requests, agentClass);
}

/**
 * Loads an instance into memory and waits for its `onStart` hook. Resolves to a `Stub`, which is a proxy for calling
 * the instance's methods. The `agent` argument specifies the class. Pass a `Namespace` such as `env.Counter`, or the
 * name of any class in your account.
 */
export async function getAgentByName<T = Untyped>(
  agent: Namespace<T> | string,
  name: string,
  options: StubOptions = {},
): Promise<Stub<T>> {
  const namespace = namespaceOf(agent);
  // Creating the stub checks the options, which must happen before the instance wakes.
  const stub = namespace.getByName(name, options);
  await namespace.wake(name, options);
  return stub;
}
