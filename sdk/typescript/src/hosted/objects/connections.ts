// Handles the connections that Muster routes to one Durable Object. A connection is either a client's WebSocket or a
// tunnel. Other objects open a tunnel through Muster to make RPC calls to this object, or to open a WebSocket to it.
//
// An open WebSocket normally keeps the object in memory. The exception is a socket that the object has passed to
// `ctx.acceptWebSocket`. Muster keeps such a socket open while the object is unloaded, which is called hibernation.

import { decodeBytes, messageField, opaqueJson } from "../encoding.js";
import type { Frame, ListedConnection } from "../frames.js";
import { rejectionCloseCode, toHeaders } from "../http.js";
import { type Message, RESTART, RESTART_REASON, type Sink, TUNNEL_URL } from "../tunnels.js";
import { serve } from "./endpoint.js";
import { readRequest, writeResponse } from "./handshake.js";
import { socketOf } from "./messages.js";
import type { ObjectRun } from "./object-run.js";
import type { Port, SavedSocket } from "./port.js";
import { disconnected, writeError } from "./rpc/session.js";
import { ABNORMAL, portOf } from "./socket.js";

const STATE_BYTES_MAX = 64 * 1024;

interface ObjectConnection extends Sink {
  /** Whether the connection can currently survive a restart of the instance. */
  isRestorable: () => boolean;
  fail?: (error: Error) => unknown;
}

export class Connections {
  readonly #run: ObjectRun;
  readonly #open = new Map<number, ObjectConnection>();

  constructor(run: ObjectRun) {
    this.#run = run;
  }

  restore({ c: connectionNumber, id, url, state }: ListedConnection): void {
    const saved = state as SavedSocket | null | undefined;
    if (this.#open.has(connectionNumber)) return;
    if (Array.isArray(saved?.tags)) this.#connectPort(connectionNumber, this.#run.sockets.restore(saved));
    else if (url === TUNNEL_URL) this.#openTunnel(connectionNumber, id);
    else this.#sinkOf(connectionNumber).close(RESTART, RESTART_REASON);
  }

  async connect({ c: connectionNumber, id, url, headers }: Frame<"connect">): Promise<void> {
    this.#run.send("connection", { c: connectionNumber });
    if (url === TUNNEL_URL) return this.#openTunnel(connectionNumber, id);
    const response = await this.#run.fetchFromClient(new Request(url, { headers: toHeaders(headers) }));
    const socket = socketOf(response);
    if (socket) return this.#connectPort(connectionNumber, portOf(socket));
    this.#sinkOf(connectionNumber).close(rejectionCloseCode(response.status), "Refused");
    await response.body?.cancel();
  }

  message(event: Frame<"message">): unknown {
    return this.#open.get(event.c)?.send(event.text ?? decodeBytes(event));
  }

  async closed({ c: connectionNumber, code, reason, error }: Frame<"closed">): Promise<void> {
    const connection = this.#open.get(connectionNumber);
    this.#open.delete(connectionNumber);
    if (error) await connection?.fail?.(new Error(error));
    await connection?.close(code, reason);
  }

  /**
   * Closes the connections that cannot survive a restart. If `isAbortingWork` is true, running handlers are being
   * interrupted. All connections are then closed, so that clients notice and reconnect.
   */
  stop(isAbortingWork: boolean): void {
    for (const [connectionNumber, connection] of this.#open) {
      if (isAbortingWork || !connection.isRestorable()) this.#sinkOf(connectionNumber).close(RESTART, RESTART_REASON);
    }
  }

  #sinkOf(connectionNumber: number): Sink {
    const run = this.#run;
    return {
      send: (message) =>
        run.isAlive &&
        run.sendFields("send", `"to":${connectionNumber},${messageField(message, run.sizes.messageBytesMax)}`),
      close: (code, reason) => run.send("close", { c: connectionNumber, code, reason }),
    };
  }

  #openTunnel(connectionNumber: number, id: string): void {
    this.#open.set(
      connectionNumber,
      id === "rpc"
        ? this.#serveCalls(connectionNumber)
        : {
            send: (request) => this.#handshake(connectionNumber, request),
            close: () => undefined,
            isRestorable: () => true,
          },
    );
  }

  #serveCalls(connectionNumber: number): ObjectConnection {
    const sink = this.#sinkOf(connectionNumber);
    const session = serve(this.#run.deliver, (packet) => sink.send(packet));
    return {
      send(packet) {
        const wasIdle = session.isIdle;
        session.receive(packet as string);
        if (!wasIdle || session.isIdle) return undefined;
        // Keep this event open until the RPC session is idle, so that Muster does not move the instance during a call.
        const idle = Promise.withResolvers<void>();
        session.onIdle = idle.resolve;
        return idle.promise;
      },
      close: (code, reason) => session.end(disconnected(code, reason)),
      isRestorable: () => session.isIdle,
    };
  }

  async #handshake(connectionNumber: number, request: Message): Promise<void> {
    const sink = this.#sinkOf(connectionNumber);
    try {
      const response = await this.#run.endpoint.upgrade(readRequest(request as string));
      const socket = socketOf(response);
      sink.send(await writeResponse(response));
      if (socket && this.#open.has(connectionNumber)) return this.#connectPort(connectionNumber, portOf(socket));
      if (socket) portOf(socket).close(ABNORMAL, "");
    } catch (error) {
      sink.send(writeError(error));
    }

    sink.close(1011, "Refused");
  }

  /** Connects a Muster connection to `port`, which is the client's end of a `WebSocketPair`. */
  #connectPort(connectionNumber: number, port: Port): void {
    const run = this.#run;
    const hibernates = run.sockets.has(port.peer);
    const release = hibernates ? undefined : run.keepAlive();

    this.#open.set(connectionNumber, {
      send: (message) => port.send(message),
      close(code, reason) {
        release?.();
        return port.close(code, reason);
      },
      fail: (error) => run.sockets.fail(port.peer, error),
      isRestorable: () => hibernates,
    });

    if (hibernates) {
      port.peer.onSave = (saved) =>
        run.sendFields(
          "connection",
          `"c":${connectionNumber},"state":${opaqueJson("The attachment", saved, STATE_BYTES_MAX)}`,
        );
      port.peer.save({});
    }

    port.listen(this.#sinkOf(connectionNumber));
  }
}
