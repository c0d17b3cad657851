// An owner's limits on their tasks, by the names that the API has for them.

import type { Tags } from "./options.js";

export interface RuleLimits {
  /** How many tasks workers may have at once; 0 is a pause. */
  running?: number;
  /** How many tasks may start within `every_ms`. */
  use?: { tasks: number };
}

export interface Rule extends RuleLimits {
  /** The tags that a task must have, `capability`, `user` and `conversation` among them. */
  match?: Tags;
  /** A tag each of whose values has the limits to itself. */
  per?: string;
  every_ms?: number;
  /** Whether the values of `per` take turns in a queue. */
  fair?: boolean;
  /** Other limits for single values of `per`. */
  exceptions?: Record<string, RuleLimits>;
}

export interface RuleView extends Rule {
  name: string;
  in_use: { running: number | null; held: number; started: number | null };
}
