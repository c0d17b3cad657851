// The REST requests of the realtime channels: publishing, sending to one peer, and listing a channel's peers.

import { InvalidRequest, Unauthorized } from "../errors.js";
import type { Api } from "../http/api.js";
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

async function request<T>(api: Api, path: string, body?: object): Promise<T> {
  try {
    return await api.request<T>(body ? "POST" : "GET", path, body);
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
): Promise<Publication> {
  const path = realtimePath("channels", channel, "publish");
  const { seq } = await request<{ seq?: number }>(api, path, { data: data ?? null, idempotencyKey });
  return { seq: seq ?? null };
}

export async function sendDirect(
  api: Api,
  peerId: string,
  data: unknown,
  idempotencyKey: string,
  sendingTaskId?: string,
): Promise<void> {
  await request(api, realtimePath("peers", peerId, "send"), { data: data ?? null, idempotencyKey, sendingTaskId });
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
