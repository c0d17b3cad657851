// An owner's limits on their tasks, by the names that the API has for them.

import type { Amounts, Tags } from "./options.js";

/** The limits that a rule enforces. */
export interface RuleLimits {
  /** The maximum number of tasks that can run at the same time. Set it to 0 to pause the matching tasks. */
  running?: number;
  /**
   * The maximum number of submitted tasks that can be unfinished at the same time. Further submissions are rejected
   * with `open_limit_reached`.
   */
  open?: number;
  /**
   * The maximum usage per period for each meter, such as `tokens`. The built-in meter `tasks` counts how many tasks
   * start.
   */
  use?: Amounts;
}

/** A limit on the tasks that have certain tags. */
export interface Rule extends RuleLimits {
  /**
   * The rule applies only to tasks that have these tags. You can also match on `capability`, `user` and `conversation`.
   */
  match?: Tags;
  /** The name of a tag, such as `org`. The limits apply separately to each value of this tag. */
  per?: string;
  /** The length of the period to which the `use` limits apply, in milliseconds. */
  every_ms?: number;
  /** Applies the `use` limits per calendar day or month. Use this option instead of `every_ms`. */
  every?: "day" | "month";
  /** The time zone that determines when a day or month starts, such as `Europe/Berlin`. */
  time_zone?: string;
  /**
   * Turns the `use` limits into a budget. When the budget is spent, tasks wait, fail or ask for approval, depending on
   * this value.
   */
  then?: "wait" | "fail" | "ask";
  /** If true, queued tasks are dispatched in round-robin order across the values of the `per` tag. */
  fair?: boolean;
  /** Overrides the limits for specific values of the `per` tag. */
  exceptions?: Record<string, RuleLimits>;
}

/** A stored rule and its current usage. */
export interface RuleView extends Rule {
  name: string;
  /**
   * Warnings about settings that are probably mistakes. The library also logs these warnings when you make the
   * declaration.
   */
  warnings?: string[];
  in_use: { running: number | null; open?: number | null; held: number; used: Record<string, string> | null };
}
