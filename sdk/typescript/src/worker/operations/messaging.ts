// The steps with which a handler finds other agents, sends them messages and uses realtime channels.
//
// Each request runs as a step (`requestStep`), so that it is not sent again when the handler is replayed.

import { discover as find, type DiscoveredAgent, type DiscoverOptions } from "../../client/agents/discovery.js";
import { sendMessage } from "../../client/agents/messaging.js";
import type { Peer } from "../../client/channels/events.js";
import { listPeers, publishData, sendDirect } from "../../client/channels/requests.js";
import { MusterError } from "../../client/errors.js";
import { agentName, type AgentTarget } from "../../client/tasks/targets.js";
import type { Fields } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { libraryFatal } from "../errors.js";
import { signerOf } from "../deals/negotiation-moves.js";
import { checkedJson } from "../replay/encoding.js";
import { idempotencyKey, requestStep } from "./steps.js";

/** The handler for the direct messages of agents. */
export const ON_DIRECT = "on:direct";
/** Other peers' messages have a handler of their own, so that a worker that expects only agents never claims them. */
export const ON_DIRECT_FROM_PEERS = "on:direct:peers";

export function discover(attempt: Attempt, capability: string, filters: DiscoverOptions): Promise<DiscoveredAgent[]> {
  const step = { name: `discover ${capability}`, about: filters, reversesNothing: true };
  return requestStep(attempt, step, () => find(attempt.api, capability, filters));
}

export async function send(attempt: Attempt, agent: AgentTarget, type: string, rawValue: unknown): Promise<string> {
  const payload = checkedJson("a message's payload", rawValue);
  const step = { name: `send ${type} to ${agentName(agent)}`, about: payload, isEffect: true };
  return requestStep(attempt, step, async () =>
    sendMessage(attempt.api, signerOf(attempt), agent, type, payload, await idempotencyKey(attempt), attempt.task.id),
  );
}

/** A mismatch means that an interrupted try has sent the message, and that the data has changed since. */
function ignoreMismatch(error: unknown): void {
  if (!(error instanceof MusterError && error.code === "idempotency_mismatch")) throw error;
}

export async function publish(attempt: Attempt, channel: string, rawValue: unknown): Promise<void> {
  const data = checkedJson("the data to publish", rawValue) ?? null;
  const name = `publish to ${channel}`;
  await requestStep(attempt, { name, about: data, isEffect: true }, async () => {
    await publishData(attempt.api, channel, data, await idempotencyKey(attempt)).catch(ignoreMismatch);
  });
}

export async function sendToPeer(attempt: Attempt, peerId: string | null, rawValue: unknown): Promise<void> {
  if (typeof peerId !== "string") {
    throw libraryFatal('`sendToPeer` needs a peer id. `task.peer` is set only in the handler for "direct"');
  }

  const data = checkedJson("the data to send", rawValue) ?? null;
  const name = `send to peer ${peerId}`;
  await requestStep(attempt, { name, about: data, isEffect: true }, async () => {
    await sendDirect(attempt.api, peerId, data, await idempotencyKey(attempt), attempt.task.id).catch(ignoreMismatch);
  });
}

export function peers(attempt: Attempt, channel: string): Promise<Peer[]> {
  return requestStep(attempt, { name: `peers of ${channel}`, reversesNothing: true }, () =>
    listPeers(attempt.api, channel),
  );
}

/** Returns who has sent the message, offer or vote that a task handles. */
export function senderOf({ task }: Attempt): { sender: string | null; peer: string | null; peerMetadata: Fields } {
  const sender = task.trigger?.from_agent_id ?? null;
  const isDirectMessage = task.capability === ON_DIRECT || task.capability === ON_DIRECT_FROM_PEERS;
  if (sender === null || !isDirectMessage) return { sender, peer: null, peerMetadata: {} };

  // Only the server can set the metadata of a task that has a trigger.
  const { peer_id, peer_metadata = {} } = (task.metadata ?? {}) as { peer_id?: string; peer_metadata?: Fields };
  if (peer_id === undefined) return { sender, peer: `agent-${sender}`, peerMetadata: {} };
  return { sender: null, peer: peer_id, peerMetadata: peer_metadata };
}
