// Manages the sockets that a Durable Object has passed to `ctx.acceptWebSocket`. Their events go to methods of the
// object, so the object can be unloaded between events.
//
// Each socket is backed by a `Port`, which is one end of an in-memory socket pair. While the object is unloaded, Muster
// stores the socket's tags and attachment (`port.saved`), so that the socket can be recreated later.

import { TAG_LENGTH_MAX, TAGS_MAX } from "../connection.js";
import { type Message, RESTART, RESTART_REASON } from "../tunnels.js";
import type { Actor, Handlers } from "./actor.js";
import { Port, type SavedSocket } from "./port.js";
import { ABNORMAL, portOf, WebSocket, type WebSocketRequestResponsePair } from "./socket.js";

const AUTO_RESPONSE_LENGTH_MAX = 2_048;

export class AcceptedSockets {
  autoResponse: WebSocketRequestResponsePair | undefined;
  eventTimeoutMs: number | null = null;
  readonly #actor: () => Actor;
  readonly #sockets = new Map<Port, WebSocket>();

  constructor(actor: () => Actor) {
    this.#actor = actor;
  }

  has(port: Port): boolean {
    return this.#sockets.has(port);
  }

  /** Returns the sockets, newest first. */
  list(tag: string | undefined): WebSocket[] {
    const all = [...this.#sockets.values()].reverse();
    return tag === undefined ? all : all.filter((socket) => portOf(socket).saved.tags?.includes(tag));
  }

  accept(socket: WebSocket, requestedTags: string[]): void {
    const port = portOf(socket);
    const tags = [...new Set(requestedTags.map(String))];
    if (port.hasReceiver) throw new Error("This WebSocket was already accepted.");
    if (tags.length > TAGS_MAX || tags.some((tag) => tag.length > TAG_LENGTH_MAX)) {
      throw new Error(`A WebSocket can have at most ${TAGS_MAX} tags, each with at most ${TAG_LENGTH_MAX} characters.`);
    }

    port.save({ tags, autoResponse: this.autoResponse });
    this.#sockets.set(port, socket);
    port.listen({
      send: (message) => this.#onMessage(port, message),
      close: (code, reason) => this.#onClose(port, code, reason),
    });
  }

  /**
   * Recreates a socket that the object accepted before it was last unloaded. Returns the client's end of the socket.
   */
  restore(saved: SavedSocket): Port {
    const port = Object.assign(new Port(), { saved });
    this.autoResponse ??= saved.autoResponse;
    this.accept(new WebSocket(port), saved.tags ?? []);
    return port.peer;
  }

  setAutoResponse(pair: WebSocketRequestResponsePair | undefined): void {
    if (pair && Math.max(pair.request.length, pair.response.length) > AUTO_RESPONSE_LENGTH_MAX) {
      throw new RangeError(
        "The request or response passed to setWebSocketAutoResponse() is too long. Each can have at most " +
          `${AUTO_RESPONSE_LENGTH_MAX} characters.`,
      );
    }
    if (JSON.stringify(pair) === JSON.stringify(this.autoResponse)) return;
    this.autoResponse = pair;
    for (const port of this.#sockets.keys()) port.save({ autoResponse: pair });
  }

  /** Reports that the client has violated the WebSocket protocol. */
  fail(port: Port, error: Error): Promise<unknown> | undefined {
    return this.#call(port, (object, socket) => object.webSocketError?.(socket, error));
  }

  /** Closes all sockets without calling the object's handlers. */
  closeAll(): void {
    const ports = [...this.#sockets.keys()];
    this.#sockets.clear();
    for (const port of ports) port.close(RESTART, RESTART_REASON);
  }

  #onMessage(port: Port, message: Message): unknown {
    if (message !== this.autoResponse?.request) {
      return this.#call(port, (object, socket) => object.webSocketMessage?.(socket, message));
    }
    port.save({ respondedAt: Date.now() });
    return port.send(this.autoResponse.response);
  }

  async #onClose(port: Port, code: number, reason: string): Promise<void> {
    await this.#call(port, (object, socket) => object.webSocketClose?.(socket, code, reason, code !== ABNORMAL));
    this.#sockets.delete(port);
    port.close(code, reason);
  }

  #call(port: Port, handler: (object: Handlers, socket: WebSocket) => unknown): Promise<unknown> | undefined {
    const socket = this.#sockets.get(port);
    if (!socket) return undefined;
    const actor = this.#actor();
    const handled = actor.deliver((object) => handler(object, socket)).catch((error: unknown) => actor.run.log(error));

    if (this.eventTimeoutMs === null) return handled;
    const deadline = setTimeout(
      () =>
        actor.abort(
          new Error(
            "A WebSocket's handler has exceeded its timeout. Make the handler faster, or increase the timeout " +
              "with setHibernatableWebSocketEventTimeout().",
          ),
        ),
      this.eventTimeoutMs,
    );

    return handled.finally(() => clearTimeout(deadline));
  }
}
