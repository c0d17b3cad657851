// Tracks the client connections of a hosted agent instance, and calls its hooks when clients connect, send and
// disconnect.
//
// The sockets themselves belong to the Muster server, which reports each event to this process in a JSON message (a
// frame). The field `c` identifies the connection, and `n` identifies the event. This process answers with a `done`
// frame when it has handled the event.

import { warnOnce } from "../client/warn-once.js";
import { Connection, type ConnectionContext, REPLACED } from "./connection.js";
import { ConnectionIds } from "./connection-ids.js";
import { type EventContext, eventContexts } from "./context.js";
import { decodeBytes, messageField, type WSMessage } from "./encoding.js";
import type { Frame, ListedConnection } from "./frames.js";
import { rejectionCloseCode, toHeaders } from "./http.js";
import type { Instance } from "./instance.js";
import { serveClient } from "./routing.js";
import { watchHook } from "./slow-timer.js";

export class Clients {
  readonly #instance: Instance;
  readonly #connections = new Map<number, Connection>();
  readonly #ids = new ConnectionIds();

  constructor(instance: Instance) {
    this.#instance = instance;
  }

  get(connectionNumber: number | undefined): Connection | undefined {
    return connectionNumber === undefined ? undefined : this.#connections.get(connectionNumber);
  }

  get hasAny(): boolean {
    return this.#connections.size > 0;
  }

  open(): Connection[] {
    return [...this.#connections.values()].filter((connection) => connection.readyState === connection.OPEN);
  }

  // Adds the connections that were already open when the instance started. The server keeps them open across restarts.
  restore(list: ListedConnection[]): void {
    for (const listed of list) {
      if (!this.#connections.has(listed.c)) {
        const connection = new Connection(this.#instance, listed, true);
        this.#connections.set(listed.c, connection);
        this.#ids.restore(connection);
      }
    }
  }

  broadcast(message: WSMessage, without: readonly (string | Connection)[]): void {
    this.#instance.checkAwake();
    const excluded = new Set(without);
    const except =
      excluded.size === 0
        ? []
        : this.open().filter((connection) => excluded.has(connection) || excluded.has(connection.id));
    this.#instance.sendFields(
      "send",
      `"to":"*","except":[${except.map(({ number }) => number).join()}],${messageField(message, this.#instance.sizes.messageBytesMax)}`,
    );
  }

  async connect(event: Frame<"connect">, scope: EventContext): Promise<void> {
    const instance = this.#instance;
    scope.connection ??= new Connection(instance, event, false);
    const { connection } = scope;

    try {
      const request = new Request(event.url, { headers: toHeaders(event.headers) });
      const status = await this.#runHandshake(connection, event.n, request, scope);
      if (status !== 101 && !instance.hasEnded) connection.close(rejectionCloseCode(status), "Refused");
    } catch (error) {
      await instance.report(error, connection);
      connection.markClosed();
      throw error;
    }
  }

  /** Passes the handshake through the access checks and the agent's `fetch`, and returns the response's status. */
  async #runHandshake(
    connection: Connection,
    connectEvent: number,
    request: Request,
    scope: EventContext,
  ): Promise<number> {
    let isAccepted = false;
    scope.accept = async (accepted) => {
      scope.accept = undefined;
      scope.request = accepted;
      await this.#accept(connection, connectEvent, accepted);
      isAccepted = true;
    };

    try {
      return (await serveClient(scope, "onBeforeConnect", request)).status;
    } catch (error) {
      // After accepting the client, a `fetch` function may copy the response, for example to add a header. The copy
      // throws, because Node's `Response` does not allow status 101. The handshake has already succeeded, so ignore
      // that error.
      if (isAccepted && error instanceof RangeError && error.message.includes("status")) return 101;
      throw error;
    }
  }

  async #accept(connection: Connection, connectEvent: number, request: Request): Promise<void> {
    const { agent, state } = this.#instance;
    const ctx = { request, caller: connection.caller };
    connection.setTags(await agent.getConnectionTags(connection, ctx));
    if (await agent.shouldConnectionBeReadonly(connection, ctx)) connection.setReadonly(true);
    // `protocol` says whether the client automatically receives the instance's name and state.
    const protocol = await agent.shouldSendProtocolMessages(connection, ctx);
    if (connection.readyState !== connection.OPEN) return;

    // Take the id only after the access checks. Otherwise a client that is then rejected could replace another client.
    const { holder, replaced } = this.#ids.claim(connection, connectEvent);
    if (replaced) {
      this.#connections.delete(replaced.number);
      replaced.closeAsReplaced();
      if (replaced === connection) return;
    }

    let isAnnounced = false;
    let connecting = Promise.resolve();
    try {
      await holder.runInTurn(async () => {
        const oldConnection = holder.announced;
        holder.announced = undefined;
        if (oldConnection) {
          await eventContexts.run({ instance: this.#instance, connection: oldConnection }, () =>
            this.#callOnClose(oldConnection, REPLACED.code, REPLACED.reason, false),
          );
        }
        if (connection.readyState !== connection.OPEN) return;

        state.initialize();
        this.#connections.set(connection.number, connection);
        holder.announced = connection;
        isAnnounced = true;
        connection.admit(protocol);
        // Do not await `onConnect` here. That hook may wait for the connection to close, and `runInTurn` would block
        // all later hooks for this id in the meantime.
        connecting = this.#callOnConnect(connection, ctx);
      });
    } finally {
      // Normally, `closed` frees the id. But it ignores a connection that never reached `onConnect`, so free that
      // connection's id here.
      if (!isAnnounced) this.#ids.release(connection);
    }
    await connecting;
  }

  /** Calls `onConnect`, and warns if the hook turns away a client that has already been sent the state. */
  async #callOnConnect(connection: Connection, ctx: ConnectionContext): Promise<void> {
    const { agent, hosted, state } = this.#instance;
    let isRejected = true;
    try {
      await agent.onConnect(connection, ctx);
      isRejected = connection.isRejected;
    } finally {
      if (isRejected && state.exists && connection.protocol && !hosted.options.raw) {
        warnOnce(
          `${hosted.className}.onConnect has closed a connection or thrown an error, but the client had already been ` +
            "sent the state. If that hook checks access, move the check to `fetch` or `onBeforeConnect`.",
        );
      }
    }
  }

  /**
   * Passes a client's message to `onMessage`. This is a hot path, so it avoids `async` and allocates no promise for a
   * synchronous hook.
   */
  message(event: Frame<"message">): void {
    const instance = this.#instance;
    const connection = this.#connections.get(event.c);
    const done = () => {
      instance.sendFields("done", `"n":${event.n}`);
      instance.leave();
    };

    instance.enter();
    if (!connection) return done();
    eventContexts.run({ instance, connection, forClient: true }, () => {
      const failed = (error: unknown) => void instance.report(error, connection).then(done);
      try {
        const result = instance.agent.onMessage(connection, event.text ?? decodeBytes(event));
        if (result === undefined) done();
        else Promise.resolve(result).then(done, failed);
      } catch (error) {
        failed(error);
      }
    });
  }

  async closed({ c: connectionNumber, code, reason, clean, error }: Frame<"closed">): Promise<void> {
    const connection = this.#connections.get(connectionNumber);
    // A connection that was refused before `onConnect` gets no `onClose`.
    if (!connection) return;
    this.#connections.delete(connectionNumber);
    connection.markClosed();
    if (error) await this.#instance.report(new Error(error), connection);

    const holder = this.#ids.get(connection);
    if (!holder) return this.#callOnClose(connection, code, reason, clean);
    await holder.runInTurn(async () => {
      // A newer connection may have replaced this one. Calling `onClose` now would make the agent forget an id whose
      // client is still connected.
      if (holder.announced !== connection) return;
      holder.announced = undefined;
      await this.#callOnClose(connection, code, reason, clean);
    });
    this.#ids.release(connection);
  }

  async #callOnClose(connection: Connection, code: number, reason: string, clean: boolean): Promise<void> {
    const stopWatching = watchHook(this.#instance, "onClose", "New connections with the same id");
    try {
      await this.#instance.agent.onClose(connection, code, reason, clean);
    } catch (thrown) {
      this.#instance.log(thrown);
    } finally {
      stopWatching();
    }
  }
}
