// Converts presence frames, which list connections, into events for agents coming online and going offline. It does no
// I/O.

import type { AgentSummary, CapabilityPrice } from "./discovery.js";

/** Reports that an agent came online or went offline. An agent is online while it has at least one open connection. */
export interface AgentChange {
  type: "online" | "offline";
  agent: AgentSummary;
}

type Meta = Pick<AgentSummary, "did" | "name" | "capabilities" | "base_price" | "reputation" | "status"> & {
  phx_ref: string;
  /** Only the capabilities that do not cost a fixed `base_price`. */
  prices?: CapabilityPrice[];
};

/** Returns an agent's prices as `discover` reports them. */
function pricesOf(meta: Meta, searched: string | undefined): Pick<AgentSummary, "price" | "pricing" | "prices"> {
  const prices = meta.capabilities.map((capability): CapabilityPrice => {
    const special = meta.prices?.find((listed) => listed.capability === capability);
    return special ?? { capability, price: meta.base_price, pricing: "fixed", disputes: false };
  });
  const listed = prices.find(({ capability }) => capability.trim().toLowerCase() === searched?.trim().toLowerCase());
  return { price: listed?.price ?? null, pricing: listed?.pricing ?? null, prices };
}

/** The connections of each agent, by its id. */
export type Presences = Record<string, { metas: Meta[] }>;

export class Roster {
  readonly #connections = new Map<string, Meta[]>();
  readonly #capability: string | undefined;

  constructor(capability?: string) {
    this.#capability = capability;
  }

  /** Replaces the complete state, as after a reconnect, and returns only the changes. */
  replace(state: Presences): AgentChange[] {
    const ids = new Set([...this.#connections.keys(), ...Object.keys(state)]);
    return [...ids].flatMap((id) => this.#set(id, state[id]?.metas ?? []));
  }

  apply({ joins = {}, leaves = {} }: { joins?: Presences; leaves?: Presences }): AgentChange[] {
    return Object.keys({ ...joins, ...leaves }).flatMap((id) => {
      const left = new Set(leaves[id]?.metas.map(({ phx_ref }) => phx_ref));
      const all = [...(this.#connections.get(id) ?? []), ...(joins[id]?.metas ?? [])];
      const remaining = all.filter(({ phx_ref }) => !left.has(phx_ref));
      return this.#set(id, remaining);
    });
  }

  #set(id: string, metas: Meta[]): AgentChange[] {
    const before = this.#connections.get(id)?.at(-1);
    const after = metas.at(-1);
    if (after) this.#connections.set(id, metas);
    else this.#connections.delete(id);

    const meta = after ?? before;
    if (!meta || (before && after)) return [];
    const { did, name, capabilities, base_price, reputation } = meta;
    const status = after?.status ?? "offline";
    const prices = pricesOf(meta, this.#capability);
    const agent = { id, did, name, capabilities, base_price, ...prices, reputation, status, online: Boolean(after) };
    return [{ type: after ? "online" : "offline", agent }];
  }
}
