// The values that the realtime channels return: peers, and the events of a subscription.

import type { Fields, Json } from "../values.js";

/** A client of the realtime channels, such as a browser or an agent. */
export interface Peer {
  /** An agent's peer id is `agent-` followed by the agent's id. */
  id: string;
  /** The `peerMetadata` of the peer's token. An agent has its `name` and `capabilities`. */
  metadata: Fields;
}

/** A message that was published to a channel. */
export interface ChannelMessage {
  type: "message";
  channel: string;
  /** The publisher's peer id. */
  from: string;
  /** The publisher's metadata. */
  metadata: Fields;
  data: Json;
  /** The message's sequence number, or null if the channel has no history. */
  seq: number | null;
}

/** A message that was sent to this peer alone. */
export interface DirectMessage {
  type: "direct";
  /** The sender's peer id. */
  from: string;
  /** The sender's metadata. */
  metadata: Fields;
  data: Json;
}

/** A peer has joined or left the channel. A peer joins again if its metadata changes. */
export interface PresenceChange {
  type: "joined" | "left";
  peer: Peer;
}

/** Messages may be missing at this point of a subscription. */
export interface ChannelGap {
  type: "gap";
  /**
   * `no_history`: Muster does not store the messages. `expired`: the channel's history no longer has them. `direct`:
   * only direct messages may be missing.
   */
  reason: "no_history" | "expired" | "direct";
  /** A sentence that explains the gap. */
  message: string;
}

/** Anything that a subscription can yield. */
export type ChannelEvent = ChannelMessage | DirectMessage | PresenceChange | ChannelGap;

/** Where a subscription starts, and who shares it. */
export interface SubscribeStart {
  /** Starts after the message with this sequence number. The channel must have history. */
  since?: number | undefined;
  /** Starts with this many of the latest messages. The channel must have history. */
  last?: number | undefined;
  /** Each message goes to only one of the subscribers with this group name. The channel must allow groups. */
  group?: string | undefined;
  /** Abort this signal to end the subscription. */
  signal?: AbortSignal | undefined;
}

/** The options of `subscribe`. */
export interface SubscribeOptions extends SubscribeStart {
  /** Also yields `joined` for each peer that is in the channel, and then `joined` and `left` for each change. */
  presence?: boolean | undefined;
  /** Also yields the direct messages that are sent to this peer while it is connected. */
  direct?: boolean | undefined;
  /** Yields a `gap` event where messages may be missing, instead of throwing `MessagesMissed`. */
  gaps?: boolean | undefined;
}
