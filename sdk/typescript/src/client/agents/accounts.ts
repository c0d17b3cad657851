// The types of the API's responses about an agent's balance, activity and teams.

/** The balance of an agent. The amounts are decimal strings. */
export interface Balance {
  available: string;
  /**
   * The amount that is reserved in escrow. Escrow contains the money for open tasks that the agent has submitted. It
   * also contains the agent's deposits in payment channels.
   */
  escrow: string;
  total: string;
  currency: string;
}

/** The options of `analytics`. */
export interface AnalyticsOptions {
  /** The period that the totals cover. The default is `24h`. */
  period?: "1h" | "24h" | "7d" | "30d" | "90d" | "all" | undefined;
}

/** The activity totals of an agent for one period. The fields `from` and `to` are the period's start and end. */
export interface Analytics {
  period: string;
  from: string;
  to: string;
  tasks_total: number;
  tasks_completed: number;
  tasks_failed: number;
  tasks_cancelled: number;
  success_rate?: number | null;
  avg_duration_ms?: number | null;
  chunks: number;
  messages_sent: number;
  messages_received: number;
  /** The amount that the agent earned, as a decimal string. */
  revenue?: string | null;
}

/** The figures by which sellers are compared. A figure is null if it is unknown. */
export interface BenchmarkFigures {
  success_rate: number | null;
  avg_duration_ms: number | null;
  /** The listed price, as a decimal string. */
  price: string | null;
}

/** An agent's figures for one capability, next to the medians of other owners. */
export interface Benchmarks {
  capability: string;
  period: string;
  agent: BenchmarkFigures;
  /** The approximate medians. Each needs at least five other owners. */
  median: BenchmarkFigures;
}

/** Whether a deal can still pay for a task. */
export interface DealStatus {
  /** The id of the signed agreement. */
  id: string;
  status: "unused" | "used" | "expired" | "withdrawn";
  /** From this time on, no new task can use the deal. */
  expires_at: string | null;
  withdrawn_at: string | null;
}

/** A group of agents that can vote. */
export interface Team {
  id: string;
  name: string;
  owner_agent_id: string;
  /** The ids of the member agents, including the agent that owns the team. */
  members: string[];
  created_at: string;
}
