// Implements `this.ctx` of a Durable Object.

import type { Actor } from "./actor.js";
import { Facets } from "./facets.js";
import type { DurableObjectId } from "./ids.js";
import { ObjectStorage } from "./object-storage.js";
import { scopes, waitUntil } from "./scope.js";
import { portOf, type WebSocket, type WebSocketRequestResponsePair } from "./socket.js";
import { exports } from "./workers.js";

export class DurableObjectState {
  readonly id: DurableObjectId | string;
  readonly props: unknown;
  readonly exports = exports;
  readonly storage: ObjectStorage;
  readonly facets: Facets;
  readonly #actor: Actor;

  constructor(actor: Actor) {
    this.#actor = actor;
    this.id = actor.options.id;
    this.props = actor.options.props ?? {};
    this.facets = new Facets(actor);
    this.storage = new ObjectStorage(actor, this.facets);
  }

  waitUntil(work: Promise<unknown>): void {
    scopes.run({ run: this.#actor.run, actor: this.#actor }, waitUntil, work);
  }

  /** If `work` throws, the object is reset and the returned promise never settles. */
  blockConcurrencyWhile<T>(work: () => T | PromiseLike<T>): Promise<T> {
    return new Promise(
      (resolve) => void this.#actor.block(work).then(resolve, (error: unknown) => this.#actor.abort(error)),
    );
  }

  abort(reason = "The Durable Object was reset by abort()."): never {
    const error = Object.assign(new Error(reason), { durableObjectReset: true });
    this.#actor.abort(error);
    throw error;
  }

  acceptWebSocket(socket: WebSocket, tags: string[] = []): void {
    this.#actor.signal.throwIfAborted();
    this.#actor.sockets.accept(socket, tags);
  }

  getWebSockets(tag?: string): WebSocket[] {
    return this.#actor.signal.aborted ? [] : this.#actor.sockets.list(tag);
  }

  getTags(socket: WebSocket): string[] {
    const { tags } = portOf(socket).saved;
    if (!tags) throw new Error("Call acceptWebSocket() before getTags().");
    return [...tags];
  }

  setWebSocketAutoResponse(pair?: WebSocketRequestResponsePair): void {
    this.#actor.sockets.setAutoResponse(pair);
  }

  getWebSocketAutoResponse(): WebSocketRequestResponsePair | null {
    return this.#actor.sockets.autoResponse ?? null;
  }

  getWebSocketAutoResponseTimestamp(socket: WebSocket): Date | null {
    const { respondedAt } = portOf(socket).saved;
    return respondedAt === undefined ? null : new Date(respondedAt);
  }

  setHibernatableWebSocketEventTimeout(ms?: number): void {
    this.#actor.sockets.eventTimeoutMs = ms || null;
  }

  getHibernatableWebSocketEventTimeout(): number | null {
    return this.#actor.sockets.eventTimeoutMs;
  }
}
