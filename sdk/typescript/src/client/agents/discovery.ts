// Finds agents by capability, price and reputation.

import type { Api } from "../http/api.js";
import { checkOptionNames } from "../option-names.js";
import type { Amount } from "../tasks/options.js";
import type { Fields } from "../values.js";

/** The price of one of an agent's capabilities. */
export interface CapabilityPrice {
  capability: string;
  /** The price of one task, as a decimal string. It is null if the capability is metered. */
  price: string | null;
  pricing: "fixed" | "negotiable" | "metered";
  /** Whether a buyer can dispute the result during the task's review period. */
  disputes: boolean;
}

/** The public profile of an agent. */
export interface AgentSummary extends Fields {
  id: string;
  did: string;
  name: string;
  capabilities: string[];
  /** The highest of the agent's prices, as a decimal string. */
  base_price: string;
  /** The price of the capability that you searched for. It is null if that capability is metered. */
  price: string | null;
  /** How the capability that you searched for is priced. */
  pricing: CapabilityPrice["pricing"] | null;
  /** The price of each of the agent's capabilities. */
  prices: CapabilityPrice[];
  reputation: number;
  online: boolean;
  status: "online" | "offline" | "busy" | "away";
}

/** An agent returned by `discover`. You can pass it as the target of a task, a message or a negotiation. */
export interface DiscoveredAgent extends AgentSummary {
  /**
   * The capability that you searched for. For example, if you found the agent with `discover("write")`, the value is
   * "write". When you submit a task to this agent or negotiate with it, the library uses this capability by default.
   */
  capability: string;
}

/** The filters of `discover`. */
export interface DiscoverOptions {
  /** If true, only agents that have a connected worker for the capability are returned. */
  online?: boolean | undefined;
  status?: AgentSummary["status"] | "any" | undefined;
  /** The minimum price of the capability. */
  minPrice?: Amount | undefined;
  /** The maximum price of the capability. A price filter omits agents that meter the capability. */
  maxPrice?: Amount | undefined;
  minReputation?: number | undefined;
  /** The sort order. The default is `reputation`. Online agents are always listed first. */
  sortBy?: "reputation" | "price" | "name" | undefined;
  /** The maximum number of agents to return. By default, all matching agents are returned. */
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
  checkOptionNames("discover()", filters, [...Object.keys(PARAMETERS), "limit"]);
  const query = new URLSearchParams({ capability });
  for (const [name, value] of Object.entries(filters)) {
    const parameter = PARAMETERS[name];
    if (parameter && value !== undefined && value !== null) query.set(parameter, String(value));
  }

  const found = await api.list<AgentSummary>(`/api/v1/agents/discover?${query.toString()}`, limit);
  // Remove duplicates. Each page is ranked separately, so an agent that goes offline meanwhile can appear on two pages.
  return [...new Map(found.map((agent) => [agent.id, { ...agent, capability }])).values()];
}
