// The steps with which a handler finds other agents, sends them messages and publishes to channels.
//
// Each request runs as a step (`requestStep`), so that it is not sent again when the handler is replayed.

import { discover as find, type DiscoveredAgent, type DiscoverOptions } from "../../client/agents/discovery.js";
import { MusterError, Unauthorized } from "../../client/errors.js";
import { sendMessage } from "../../client/agents/messaging.js";
import { agentName, type AgentTarget } from "../../client/tasks/targets.js";
import type { Attempt } from "../attempt/attempt.js";
import { signerOf } from "../deals/negotiation-moves.js";
import { checkedJson } from "../replay/encoding.js";
import { idempotencyKey, requestStep } from "./steps.js";

export function discover(attempt: Attempt, capability: string, filters: DiscoverOptions): Promise<DiscoveredAgent[]> {
  const step = { name: `discover ${capability}`, about: filters };
  return requestStep(attempt, step, () => find(attempt.api, capability, filters));
}

export async function send(attempt: Attempt, agent: AgentTarget, type: string, rawValue: unknown): Promise<string> {
  const payload = checkedJson("a message's payload", rawValue);
  const step = { name: `send ${type} to ${agentName(agent)}`, about: payload, isEffect: true };
  return requestStep(attempt, step, async () =>
    sendMessage(attempt.api, signerOf(attempt), agent, type, payload, await idempotencyKey(attempt), attempt.task.id),
  );
}

export async function publish(attempt: Attempt, channel: string, rawValue: unknown): Promise<void> {
  const data = checkedJson("the data to publish", rawValue) ?? null;
  const path = `/v1/channels/${encodeURIComponent(channel)}/publish`;

  async function post(): Promise<void> {
    try {
      await attempt.api.request("POST", path, { data, idempotencyKey: await idempotencyKey(attempt) });
    } catch (error) {
      if (error instanceof Unauthorized && error.code === "unauthorized") {
        throw new Unauthorized(
          "Only an agent that is bound to an app can publish to channels. Bind this agent to an app with `muster " +
            "app bind APP AGENT`.",
          error.code,
        );
      }

      // A channel without history rejects an idempotency key with `not_enabled`. In that case, publish again without
      // the key.
      if (!(error instanceof MusterError && error.code === "not_enabled")) throw error;
      await attempt.api.request("POST", path, { data });
    }
  }

  await requestStep(attempt, { name: `publish to ${channel}`, about: data, isEffect: true }, post);
}
