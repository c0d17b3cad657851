// The REST requests of the realtime channels: publishing, sending to one peer, and listing a channel's peers.

import { InvalidRequest, MusterError, Unauthorized } from "../errors.js";
import { type Api, DELIVERY_UNKNOWN } from "../http/api.js";
import type { Fields } from "../values.js";
import type { Peer } from "./events.js";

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

/**
 * Is called before a message is sent again that may have arrived, if the server would not recognize a duplicate. It can
 * throw to prevent that. Without such a function, the request fails with the code `delivery_unknown`.
 */
export type OnDoubt = () => Promise<void>;

export const peerOf = ({ peerId, metadata }: PeerEntry): Peer => ({ id: peerId, metadata: metadata ?? {} });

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

async function explained<T>(api: Api, response: Promise<T>): Promise<T> {
  try {
    return await response;
  } catch (error) {
    if (error instanceof Unauthorized && error.code === "unauthorized") return explainRejectedKey(api);
    throw error;
  }
}

function request<T>(api: Api, path: string, body?: object): Promise<T> {
  return explained(api, api.request<T>(body ? "POST" : "GET", path, body));
}

async function postMessage<T>(api: Api, path: string, body: object, onDoubt: OnDoubt | undefined): Promise<T> {
  try {
    return await explained(api, api.postAtMostOnce<T>(path, body));
  } catch (error) {
    const isInDoubt = error instanceof MusterError && error.code === DELIVERY_UNKNOWN;
    if (!isInDoubt || !onDoubt) throw error;
  }

  await onDoubt();
  return request(api, path, body);
}

/** `mayHaveBeenSent` says that an interrupted try has already used this key. */
export async function publishData(
  api: Api,
  channel: string,
  data: unknown,
  idempotencyKey: string,
  onDoubt?: OnDoubt,
  mayHaveBeenSent = false,
): Promise<Publication> {
  const path = realtimePath("channels", channel, "publish");
  try {
    const { seq } = await request<{ seq: number }>(api, path, { data: data ?? null, idempotencyKey });
    return { seq };
  } catch (error) {
    if (!(error instanceof MusterError && error.code === "not_enabled")) throw error;
  }

  // A channel without history rejects an idempotency key, so the server cannot recognize a repeated request.
  if (mayHaveBeenSent) await onDoubt?.();
  const { seq } = await postMessage<{ seq?: number }>(api, path, { data: data ?? null }, onDoubt);
  return { seq: seq ?? null };
}

/** The key protects only an agent's handler against duplicates. A connection receives every copy. */
export async function sendDirect(
  api: Api,
  peerId: string,
  data: unknown,
  idempotencyKey: string,
  onDoubt?: OnDoubt,
  sendingTaskId?: string,
): Promise<void> {
  const body = { data: data ?? null, idempotencyKey, sendingTaskId };
  await postMessage(api, realtimePath("peers", peerId, "send"), body, onDoubt);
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
