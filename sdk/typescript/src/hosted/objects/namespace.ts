// The `env` binding for a class of Durable Objects. Its stubs reach other instances through tunnels, which are
// connections that Muster routes between hosts.
//
// A stub is a proxy object for calling one instance. A call is held back until the caller's earlier storage writes are
// durable, so that the callee never learns of a write that could still be lost.

import { checkSize } from "../encoding.js";
import type { Sink, Tunnels } from "../tunnels.js";
import { type Endpoint, fetcherOf } from "./endpoint.js";
import { openSocket } from "./handshake.js";
import { DurableObjectId, hexOf, instanceName, namedId, parseId, uniqueId } from "./ids.js";
import type { ObjectRun } from "./object-run.js";
import { disconnected, Session } from "./rpc/session.js";
import { currentScope, throughOutputGate } from "./scope.js";

/** How long an unused session stays open for the next call. */
const LINGER_MS = 250;

export class DurableObjectNamespace {
  readonly #class: string;
  readonly #tunnels: () => Tunnels;
  /**
   * The RPC sessions, keyed by caller and then by the callee's name. All calls from one caller to one callee use the
   * same session, which keeps them in order. Different callers cannot share a session, because a session waits for the
   * storage writes of one specific caller.
   */
  readonly #sessions = new WeakMap<object, Map<string, Session>>();

  /** @param className The name under which Muster stores the class. */
  constructor(className: string, tunnels: () => Tunnels) {
    this.#class = className;
    this.#tunnels = tunnels;
  }

  idFromName(name: string): DurableObjectId {
    return namedId(this.#class, String(name));
  }

  idFromString(text: string): DurableObjectId {
    return parseId(this.#class, text);
  }

  newUniqueId(options?: { jurisdiction?: string }): DurableObjectId {
    this.jurisdiction(options?.jurisdiction);
    return uniqueId(this.#class);
  }

  jurisdiction(name?: string): this {
    if (name) {
      throw new Error(
        "Muster does not support jurisdictions (storing data in a chosen region). Remove the jurisdiction() " +
          "call or the `jurisdiction` option.",
      );
    }
    return this;
  }

  getByName(name: string): object {
    return this.get(this.idFromName(name));
  }

  get(id: DurableObjectId): object {
    if (!(id instanceof DurableObjectId)) {
      throw new TypeError("get() takes an id from idFromName(), idFromString() or newUniqueId().");
    }

    const name = instanceName(this.idFromString(hexOf(id)));
    const endpoint: Endpoint = {
      invoke: (path, args) => (this.#localEndpoint(name) ?? this.#session(name)).invoke(path, args),
      upgrade: (request) =>
        this.#localEndpoint(name)?.upgrade(request) ??
        openSocket(request, (receiver) => this.#openTunnel(name, "socket", receiver)),
    };

    return fetcherOf(endpoint, { id, name: id.name });
  }

  /**
   * If an instance calls itself, returns an endpoint that handles the call in this process. Otherwise returns
   * `undefined`.
   */
  #localEndpoint(name: string): Endpoint | undefined {
    const { run } = currentScope();
    run?.signal.throwIfAborted();
    return run?.className === this.#class && run.name === name ? run.endpoint : undefined;
  }

  #openTunnel(name: string, id: "rpc" | "socket", receiver: Sink): Sink {
    return throughOutputGate(this.#tunnels().open({ class: this.#class, name, id }, receiver), currentScope().run);
  }

  #session(name: string): Session {
    const caller: ObjectRun | this = currentScope().run ?? this;
    const sessions = this.#sessions.get(caller) ?? new Map<string, Session>();
    this.#sessions.set(caller, sessions);
    const existing = sessions.get(name);
    if (existing) return existing;

    const session = new Session((packet) =>
      tunnel.send(checkSize("The RPC message", packet, this.#tunnels().messageBytesMax)),
    );

    const close = (code: number, reason: string) => {
      if (sessions.get(name) !== session) return;
      sessions.delete(name);
      session.end(disconnected(code, reason));
      tunnel.close(code, reason);
    };

    const tunnel: Sink = this.#openTunnel(name, "rpc", { send: (packet) => session.receive(packet as string), close });
    const linger = setTimeout(() => session.isIdle && close(1000, ""), LINGER_MS);
    session.onIdle = () => linger.refresh();
    sessions.set(name, session);
    return session;
  }
}
