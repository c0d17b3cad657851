// Turns the frames of a subscription's connections into one sequence of events. It decides where each connection
// starts, and notices where messages may be missing. It does no I/O.
//
// A channel with history numbers its messages. The position is the sequence number of the last message that was read.

import type { Fields } from "../values.js";
import type { ChannelEvent, ChannelGap, Peer, SubscribeOptions } from "./events.js";
import { type PeerEntry, peerOf } from "./requests.js";

/** A frame from the server. Each type of frame has only some of these fields. */
export interface ServerFrame {
  type: string;
  requestId?: string;
  peerId?: string;
  channel?: string;
  channels?: string[];
  from?: string;
  fromMetadata?: Fields;
  data?: unknown;
  seq?: number;
  recovered?: boolean;
  joined?: PeerEntry[];
  left?: PeerEntry[];
  code?: string;
  message?: string;
}

const GAP_CAUSES: Record<ChannelGap["reason"], string> = {
  no_history: "Muster stores no messages for this subscription. To resume, enable history with `muster app namespace`",
  expired: "the channel's history no longer has them",
  direct: "a connection was lost, and direct messages are not stored",
};

/** Returns whether the name contains an asterisk that is not escaped. */
const isPattern = (channel: string): boolean => channel.replace(/\\./gs, "").includes("*");

export class Resumption {
  readonly #channel: string;
  readonly #options: SubscribeOptions;
  /** False for a group or a pattern, which cannot ask for earlier messages. */
  readonly #canResume: boolean;
  readonly #peers = new Map<string, Peer>();
  #ownPeerId: string | undefined;
  #position: number | undefined;
  /** Whether the next message may have any later sequence number, without that being a new gap. */
  #maySkip = false;
  #hasSubscribed = false;
  #awaitsPeerList = true;

  constructor(channel: string, options: SubscribeOptions) {
    this.#channel = channel;
    this.#options = options;
    this.#canResume = options.group === undefined && !isPattern(channel);
    this.#position = options.since;
  }

  /** Returns the fields of the next `subscribe` frame that say where the subscription starts. */
  start(): Fields {
    const { group, since, last } = this.#options;
    // The server rejects the options that do not fit a group or a pattern.
    if (!this.#canResume) return { group, since, last };
    if (this.#position !== undefined) return { since: this.#position };
    // Without `last`, the server would start at a position that all processes of the agent share.
    return { last: this.#wantedCount() };
  }

  /** Returns the events for a frame. The only `ack` to pass is that of the `subscribe` frame. */
  receive(frame: ServerFrame): ChannelEvent[] {
    const { from = "", fromMetadata: metadata = {}, data } = frame;
    if (frame.type === "welcome") this.#ownPeerId = frame.peerId;
    if (frame.type === "ack") return this.#subscribed(frame);
    if (frame.type === "gap" && frame.channels?.length) return [this.#gap("no_history")];
    if (frame.type === "gap" && this.#options.direct) return [this.#gap("direct")];
    if (frame.type === "presence" && this.#options.presence) return this.#updatePeers(frame);
    if (frame.type === "direct" && this.#options.direct) return [{ type: "direct", from, metadata, data }];
    if (frame.type !== "message") return [];

    const { channel = this.#channel, seq = null } = frame;
    return [...this.#advance(frame.seq), { type: "message", channel, from, metadata, data, seq }];
  }

  #wantedCount(): number {
    return this.#hasSubscribed ? 0 : (this.#options.last ?? 0);
  }

  #gap(reason: ChannelGap["reason"]): ChannelGap {
    return { type: "gap", reason, message: `Messages of "${this.#channel}" may be missing: ${GAP_CAUSES[reason]}.` };
  }

  #subscribed({ seq, recovered }: ServerFrame): ChannelGap[] {
    const isReconnect = this.#hasSubscribed;
    const requested = this.#position;
    const wantedCount = this.#wantedCount();
    this.#hasSubscribed = true;
    this.#awaitsPeerList = true;

    const hasHistory = this.#canResume && seq !== undefined && (seq > 0 || recovered !== false);
    if (!hasHistory) {
      this.#position = undefined;
      return isReconnect || requested !== undefined || wantedCount > 0 ? [this.#gap("no_history")] : [];
    }

    if (requested === undefined) {
      this.#position = Math.max(0, seq - wantedCount);
      this.#maySkip = wantedCount > 0;
      return isReconnect ? [this.#gap("no_history")] : [];
    }

    if (recovered === false) {
      this.#position = Math.min(requested, seq);
      this.#maySkip = true;
      return [this.#gap("expired")];
    }
    return isReconnect && this.#options.direct ? [this.#gap("direct")] : [];
  }

  /** Moves the position to a message. A lower number means that a database failover has renumbered the channel. */
  #advance(seq: number | undefined): ChannelGap[] {
    if (!this.#canResume) return [];

    const previous = this.#position;
    const maySkip = this.#maySkip;
    this.#position = seq;
    this.#maySkip = false;
    if (previous === undefined || seq === undefined) return [];

    const isInOrder = maySkip ? seq > previous : seq === previous + 1;
    return isInOrder ? [] : [this.#gap("expired")];
  }

  #updatePeers({ joined = [], left = [] }: ServerFrame): ChannelEvent[] {
    // A connection's first frame lists all peers, so any other peer has left in the meantime.
    let leftIds = left.map(({ peerId }) => peerId);
    if (this.#awaitsPeerList) {
      const presentIds = new Set(joined.map(({ peerId }) => peerId));
      leftIds = [...this.#peers.keys()].filter((id) => !presentIds.has(id));
      this.#awaitsPeerList = false;
    }

    const events: ChannelEvent[] = [];
    for (const id of leftIds) {
      const peer = this.#peers.get(id);
      if (peer) events.push({ type: "left", peer });
      this.#peers.delete(id);
    }

    for (const entry of joined) {
      // A very long list of peers has no metadata, which does not mean that the metadata has changed.
      if (entry.metadata === undefined && this.#peers.has(entry.peerId)) continue;

      const peer = peerOf(entry);
      // Another process of the same agent has the same peer id.
      if (peer.id === this.#ownPeerId) continue;
      if (JSON.stringify(this.#peers.get(peer.id)) !== JSON.stringify(peer)) events.push({ type: "joined", peer });
      this.#peers.set(peer.id, peer);
    }
    return events;
  }
}
