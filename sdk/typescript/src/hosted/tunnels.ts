// A host is a process that runs Durable Object instances. A tunnel is a connection from this host to an instance on any
// host.
//
// The messages of all tunnels travel over the host's one connection to Muster. Each message therefore carries the
// number of its tunnel, in the field `s`.

import { decodeBytes, json, messageField } from "./encoding.js";
import type { TunnelFrame } from "./frames.js";
import type { Link } from "./link.js";

export type Message = string | ArrayBuffer;

/** One direction of a connection. Either method may return a promise that settles when the receiver can accept more. */
export interface Sink {
  send(message: Message): unknown;
  close(code: number, reason: string): unknown;
}

/**
 * The `url` in the `connect` event of a tunnel. It tells tunnels apart from clients, because no client's WebSocket can
 * have this URL.
 */
export const TUNNEL_URL = "muster:tunnel";
/** The close code that asks a client to connect again. */
export const RESTART = 1012;
export const RESTART_REASON = "The Durable Object was restarted";

/** After a tunnel has sent this much, it pauses until Muster lets it continue with a `tunnel_ready` frame. */
const WINDOW = 1024 * 1024;
/** Each message counts towards `WINDOW` with its length plus this fixed overhead. */
const MESSAGE_WEIGHT = 1_024;

class Tunnel implements Sink {
  readonly #link: Link;
  readonly #number: number;
  readonly #onClosed: () => void;
  readonly #unsent: (() => void)[] = [];
  #sentInWindow = 0;
  /** Set while the tunnel is paused and waits for `tunnel_ready`. */
  #drained: PromiseWithResolvers<void> | undefined;
  #isClosed = false;

  constructor(
    link: Link,
    tunnelNumber: number,
    readonly receiver: Sink,
    onClosed: () => void,
  ) {
    this.#link = link;
    this.#number = tunnelNumber;
    this.#onClosed = onClosed;
  }

  send(message: Message): Promise<void> | undefined {
    const frame = this.#link.checkFrameSize(
      `{"t":"tunnel_send","s":${this.#number},${messageField(message, this.#link.sizes.messageBytesMax)}}`,
    );

    this.#inOrder(() => {
      this.#link.send(frame);
      this.#sentInWindow += frame.length + MESSAGE_WEIGHT;
      if (this.#sentInWindow < WINDOW) return;

      this.#drained ??= Promise.withResolvers<void>();
      this.#link.send(json({ t: "tunnel_wait", s: this.#number }));
    });

    return this.#drained?.promise;
  }

  close(code: number, reason: string): void {
    this.#inOrder(() => this.closeNow(code, reason));
  }

  closeNow(code: number, reason: string): void {
    this.#isClosed = true;
    this.#unsent.length = 0;
    this.#drained?.resolve();
    this.#onClosed();
    this.#link.send(json({ t: "tunnel_close", s: this.#number, code, reason }));
    this.receiver.close(code, reason);
  }

  resume(): void {
    this.#sentInWindow = 0;
    while (this.#sentInWindow < WINDOW && this.#unsent.length > 0) this.#unsent.shift()!();
    if (this.#sentInWindow >= WINDOW) return;
    this.#drained?.resolve();
    this.#drained = undefined;
  }

  #inOrder(write: () => void): void {
    if (this.#isClosed) return;
    if (this.#drained) this.#unsent.push(write);
    else write();
  }
}

export class Tunnels {
  readonly #link: Link;
  readonly #open = new Map<number, Tunnel>();
  #lastNumber = 0;

  constructor(link: Link) {
    this.#link = link;
  }

  get messageBytesMax(): number {
    return this.#link.sizes.messageBytesMax;
  }

  /** Opens a tunnel. `receiver.close` is called exactly once, even if this side closes the tunnel. */
  open(to: { class: string; name: string; id: string }, receiver: Sink): Sink {
    this.#lastNumber += 1;
    const tunnelNumber = this.#lastNumber;
    const tunnel = new Tunnel(this.#link, tunnelNumber, receiver, () => this.#open.delete(tunnelNumber));
    this.#open.set(tunnelNumber, tunnel);
    this.#link.send(json({ t: "tunnel_open", s: tunnelNumber, ...to }));
    return tunnel;
  }

  receive(frame: TunnelFrame): void {
    const tunnel = this.#open.get(frame.s);
    if (frame.t === "tunnel_close") tunnel?.closeNow(frame.code, frame.reason);
    else if (frame.t === "tunnel_ready") tunnel?.resume();
    else tunnel?.receiver.send(frame.text ?? decodeBytes(frame));
  }

  closeAll(): void {
    for (const tunnel of [...this.#open.values()]) tunnel.closeNow(RESTART, "the connection to Muster was lost");
  }
}
