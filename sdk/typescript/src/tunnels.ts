// Connections from this host to instances of its classes, through its link.

import { decodeBytes, json, messageField } from "./encoding.js";
import type { TunnelFrame } from "./frames.js";
import type { Link } from "./link.js";

export type Message = string | ArrayBuffer;

/** One direction of a connection. Either method may return a promise that settles when the receiver has handled it. */
export interface Sink {
  send(message: Message): unknown;
  close(code: number, reason: string): unknown;
}

/** The `url` of a tunnel's `connect` event, which no socket can have. */
export const TUNNEL_URL = "muster:tunnel";
/** The close code that asks a client to connect again. */
export const RESTART = 1012;

export class Tunnels {
  readonly #link: Link;
  readonly #open = new Map<number, Sink>();
  #count = 0;

  constructor(link: Link) {
    this.#link = link;
  }

  get messageBytesMax(): number {
    return this.#link.sizes.messageBytesMax;
  }

  /** `receiver` is closed once, also when this side closes. */
  open(to: { class: string; name: string; id: string }, receiver: Sink): Sink {
    const link = this.#link;
    const s = (this.#count += 1);
    this.#open.set(s, receiver);
    link.send(json({ t: "tunnel_open", s, ...to }));
    return {
      send: (message) => this.#open.has(s) && link.send(`{"t":"tunnel_send","s":${s},${messageField(message, this.messageBytesMax)}}`),
      close: (code, reason) => this.#close(s, code, reason),
    };
  }

  receive(frame: TunnelFrame): void {
    if (frame.t === "tunnel_close") this.#close(frame.s, frame.code, frame.reason);
    else this.#open.get(frame.s)?.send(frame.text ?? decodeBytes(frame));
  }

  #close(s: number, code: number, reason: string): void {
    const receiver = this.#open.get(s);
    if (!this.#open.delete(s)) return;
    this.#link.send(json({ t: "tunnel_close", s, code, reason }));
    receiver?.close(code, reason);
  }

  closeAll(): void {
    for (const s of [...this.#open.keys()]) this.#close(s, RESTART, "the link to Muster was lost");
  }
}
