// Tracks the hosted agent instance, connection and request for which the current async code runs.

import { AsyncLocalStorage } from "node:async_hooks";
import type { Agent } from "./agent.js";
import type { Connection } from "./connection.js";
import type { Caller } from "./frames.js";
import type { Instance } from "./instance.js";

export interface EventContext {
  instance: Instance;
  connection?: Connection | undefined;
  request?: Request;
  /** The function that accepts a client's WebSocket. It is set only while the agent's `fetch` handles the handshake. */
  accept?: ((request: Request) => Promise<void>) | undefined;
  /** The check that applies to the client's request. It is set only while the default export handles that request. */
  pendingGuard?: "onBeforeConnect" | "onBeforeRequest" | undefined;
  caller?: Caller | undefined;
  /** True if the code handles a call or message from `connection`, and therefore has that client's permissions. */
  forClient?: boolean;
  /** How many nested calls between agents led to this code. */
  level?: number | undefined;
}

/** @internal */
export const eventContexts = new AsyncLocalStorage<EventContext>();

/** The result of `getCurrentAgent`. */
export interface CurrentAgent<T> {
  agent: T | undefined;
  connection: Connection | undefined;
  request: Request | undefined;
  /** The authenticated caller. This field is set only if the class's `access` option is "owner" or "credential". */
  caller: Caller | undefined;
}

/**
 * Returns the hosted agent instance whose code is running, together with the connection or request that is being
 * handled.
 */
export function getCurrentAgent<T extends Agent = Agent>(): CurrentAgent<T> {
  const { instance, connection, request, caller }: Partial<EventContext> = eventContexts.getStore() ?? {};
  return { agent: instance?.agent as T | undefined, connection, request, caller: caller ?? connection?.caller };
}
