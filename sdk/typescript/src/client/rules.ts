// An owner's limits on their tasks, by the names that the API has for them.

import type { Amounts, Tags } from "./options.js";

export interface RuleLimits {
  /** How many tasks workers may have at once; 0 is a pause. */
  running?: number;
  /** How much of each meter a period may have. The meter `tasks` counts starts. */
  use?: Amounts;
}

export interface Rule extends RuleLimits {
  /** The tags that a task must have, `capability`, `user` and `conversation` among them. */
  match?: Tags;
  /** A tag each of whose values has the limits to itself. */
  per?: string;
  every_ms?: number;
  /** In place of `every_ms`. */
  every?: "day" | "month";
  /** For `every`, such as `Europe/Berlin`. */
  time_zone?: string;
  /** Makes `use` a budget. */
  then?: "wait" | "fail" | "ask";
  /** Whether the values of `per` take turns in a queue. */
  fair?: boolean;
  /** Other limits for single values of `per`. */
  exceptions?: Record<string, RuleLimits>;
}

export interface RuleView extends Rule {
  name: string;
  in_use: { running: number | null; held: number; used: Record<string, string> | null };
}
