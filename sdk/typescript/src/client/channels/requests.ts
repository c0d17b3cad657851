// The REST requests of the realtime channels: publishing, sending to one peer, and listing a channel's peers.

import { InvalidRequest, MusterError, Unauthorized, type Unavailable } from "../errors.js";
import type { Api } from "../http/api.js";
import type { Fields } from "../values.js";
import type { Peer } from "./events.js";

/** The codes of the temporary errors with which the server rejects a message before it delivers anything. */
const REJECTED_CODES = ["history_full", "over_message_quota", "queue_full", "rate_limited"];

/** The result of `publish`. */
export interface Publication {
  /** The message's sequence number, or null if the channel has no history. */
  seq: number | null;
}

/** A peer as the server lists it. */
export interface PeerEntry {
  peerId: string;
  metadata?: Fields;
}

/** Called before a message is sent again that may already have arrived. It can throw to prevent that. */
export type RepeatListener = (failure: Unavailable) => void;

export const peerOf = ({ peerId, metadata }: PeerEntry): Peer => ({ id: peerId, metadata: metadata ?? {} });

export const deliveryUnknown = (cause: string): MusterError =>
  new MusterError(
    `The message may or may not have arrived, so it was not sent again. Send it again if a duplicate does no harm. ${cause}`,
    "delivery_unknown",
  );

export const refuseToRepeat: RepeatListener = (failure) => {
  throw deliveryUnknown(failure.message);
};

/** Throws the reason why the realtime channels have rejected the key, which their own error does not give. */
export async function explainRejectedKey(api: Api): Promise<never> {
  if (api.key.isToken || api.key.latest.startsWith("pk_")) {
    throw new Unauthorized(
      "The token or publishable key was rejected. It may have expired or been revoked. Such a key works only for " +
        "`subscribe` and `subscription.sendToPeer`.",
      "unauthorized",
    );
  }

  // This request throws if the key is invalid or revoked, or if its agent is stopped.
  await api.request("GET", "/api/v1/agents/me");
  throw new Unauthorized(
    "Only an agent that is bound to an app can use channels. Bind this agent to an app with `muster app bind APP " +
      "AGENT`, and use a key that has the `write` scope.",
    "unauthorized",
  );
}

function realtimePath(collection: string, name: string, action: string): string {
  // A URL cannot contain a segment that consists of one or two dots, even if the dots are escaped.
  if (["", ".", ".."].includes(name)) {
    throw new InvalidRequest(`"${name}" is not a valid name for ${collection}`, "invalid_request");
  }
  return `/v1/${collection}/${encodeURIComponent(name)}/${action}`;
}

async function request<T>(api: Api, path: string, body?: object, onRepeat?: RepeatListener): Promise<T> {
  const beforeRetry = (failure: Unavailable): void => {
    const hasNotArrived = REJECTED_CODES.includes(failure.code) || failure.details.cause === "ECONNREFUSED";
    if (!hasNotArrived) onRepeat?.(failure);
  };

  try {
    return await api.request<T>(body ? "POST" : "GET", path, body, beforeRetry);
  } catch (error) {
    if (error instanceof Unauthorized && error.code === "unauthorized") return explainRejectedKey(api);
    throw error;
  }
}

export async function publishData(
  api: Api,
  channel: string,
  data: unknown,
  idempotencyKey: string,
  onRepeat: RepeatListener,
): Promise<Publication> {
  const path = realtimePath("channels", channel, "publish");
  try {
    const { seq } = await request<{ seq: number }>(api, path, { data: data ?? null, idempotencyKey });
    return { seq };
  } catch (error) {
    if (!(error instanceof MusterError && error.code === "not_enabled")) throw error;
  }

  // A channel without history rejects an idempotency key, so the server cannot recognize a repeated request.
  const { seq } = await request<{ seq?: number }>(api, path, { data: data ?? null }, onRepeat);
  return { seq: seq ?? null };
}

/** The key protects only an agent's handler against duplicates. A connection receives every copy. */
export async function sendDirect(
  api: Api,
  peerId: string,
  data: unknown,
  idempotencyKey: string,
  onRepeat: RepeatListener,
  sendingTaskId?: string,
): Promise<void> {
  const body = { data: data ?? null, idempotencyKey, sendingTaskId };
  await request(api, realtimePath("peers", peerId, "send"), body, onRepeat);
}

export async function listPeers(api: Api, channel: string): Promise<Peer[]> {
  const path = realtimePath("channels", channel, "peers");
  const peers: Peer[] = [];
  let query = "";
  for (;;) {
    const page = await request<{ peers: PeerEntry[]; next?: string }>(api, path + query);
    peers.push(...page.peers.map(peerOf));
    if (page.next === undefined) return peers;
    query = `?after=${encodeURIComponent(page.next)}`;
  }
}
