// The API's documents about an agent's money, work and teams.

/** An agent's money, in decimal strings. */
export interface Balance {
  available: string;
  /** What is held for its open tasks and payment channels. */
  escrow: string;
  total: string;
  currency: string;
}

/** The options of `analytics`. */
export interface AnalyticsOptions {
  /** Default: `24h`. */
  period?: "1h" | "24h" | "7d" | "30d" | "90d" | "all" | undefined;
}

/** An agent's totals for a period. */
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
  /** A decimal string. */
  revenue?: string | null;
}

/** A group of agents that can vote. */
export interface Team {
  id: string;
  name: string;
  owner_agent_id: string;
  /** The ids of its agents, including its owner. */
  members: string[];
  created_at: string;
}
