// A `Port` is one end of a `WebSocketPair`, and passes messages to the other end. Each `WebSocket` object that a
// program sees wraps a `Port`.

import type { Message, Sink } from "../tunnels.js";

/** The data that Muster stores for a socket while its Durable Object is not in memory. */
export interface SavedSocket {
  /** Set by `acceptWebSocket`. */
  tags?: string[];
  attachment?: string;
  autoResponse?: { request: string; response: string } | undefined;
  respondedAt?: number;
}

export class Port implements Sink {
  readonly peer: Port;
  saved: SavedSocket = {};
  onSave: ((saved: SavedSocket) => void) | undefined;
  hasSentClose = false;
  #receiver: Sink | undefined;
  /** The events that arrived before a receiver was set. */
  readonly #bufferedEvents: ((receiver: Sink) => unknown)[] = [];

  constructor(peer?: Port) {
    this.peer = peer ?? new Port(this);
  }

  get hasReceiver(): boolean {
    return this.#receiver !== undefined;
  }

  listen(receiver: Sink): void {
    if (this.#receiver) {
      throw new TypeError(
        "This WebSocket was already accepted or returned in a Response, so it cannot be accepted or returned " +
          "again.",
      );
    }
    this.#receiver = receiver;
    for (const event of this.#bufferedEvents.splice(0)) event(receiver);
  }

  send(message: Message): unknown {
    return this.hasSentClose ? undefined : this.peer.#receive((receiver) => receiver.send(message));
  }

  close(code: number, reason: string): unknown {
    if (this.hasSentClose) return undefined;
    this.hasSentClose = true;
    return this.peer.#receive((receiver) => receiver.close(code, reason));
  }

  save(changes: SavedSocket): void {
    const saved = { ...this.saved, ...changes };
    this.onSave?.(saved);
    this.saved = saved;
  }

  #receive(event: (receiver: Sink) => unknown): unknown {
    if (this.#receiver) return event(this.#receiver);
    this.#bufferedEvents.push(event);
    return undefined;
  }
}
