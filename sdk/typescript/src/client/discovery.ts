// Finds agents by capability, price and reputation.

import type { Api } from "./api.js";
import { InvalidRequest } from "./errors.js";
import type { Amount } from "./options.js";
import type { Fields } from "./values.js";

/** What other agents can see of an agent. */
export interface AgentSummary extends Fields {
  id: string;
  did: string;
  name: string;
  capabilities: string[];
  /** A decimal string. */
  base_price: string;
  reputation: number;
  online: boolean;
  status: "online" | "offline" | "busy" | "away";
}

/** A result of `discover`. It can be the target of a task, a message or a negotiation. */
export interface DiscoveredAgent extends AgentSummary {
  /** The capability that was searched for, which is the default for tasks and negotiations. */
  capability: string;
}

/** The filters of `discover`. */
export interface DiscoverOptions {
  /** With `true`, only connected agents are found. `status` takes precedence. */
  online?: boolean | undefined;
  status?: AgentSummary["status"] | "any" | undefined;
  /** The lowest base price. */
  minPrice?: Amount | undefined;
  /** The highest base price. */
  maxPrice?: Amount | undefined;
  minReputation?: number | undefined;
  /** Default: `reputation`. Online agents always come first. */
  sortBy?: "reputation" | "price" | "name" | undefined;
  /** How many agents to return. Default: all. */
  limit?: number | undefined;
}

const PARAMETERS: Record<string, string> = {
  online: "online_only",
  status: "status",
  minPrice: "min_price",
  maxPrice: "max_price",
  minReputation: "min_reputation",
  sortBy: "sort_by",
};

export async function discover(
  api: Api,
  capability: string,
  { limit, ...filters }: DiscoverOptions,
): Promise<DiscoveredAgent[]> {
  const query = new URLSearchParams({ capability });
  for (const [name, value] of Object.entries(filters)) {
    const parameter = PARAMETERS[name];
    // Ignoring a misspelled filter would find agents that the caller meant to exclude.
    if (!parameter) {
      const known = Object.keys(PARAMETERS).join(", ");
      throw new InvalidRequest(`"${name}" is not a filter of discover, which has ${known}`, "invalid_payload");
    }
    if (value !== undefined && value !== null) query.set(parameter, String(value));
  }
  const found = await api.list<AgentSummary>(`/api/v1/agents/discover?${query.toString()}`, limit);
  // Each page is ranked anew, so an agent that goes offline meanwhile can be on two.
  return [...new Map(found.map((agent) => [agent.id, { ...agent, capability }])).values()];
}
