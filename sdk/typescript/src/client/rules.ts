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
   * The maximum usage in each period, as in `{"tokens": 100000}`. To limit how many tasks can start in each period, use
   * the key `tasks`.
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
   * Specifies whether tasks wait, fail or ask for approval after they reach a limit in `use`. With this option, the
   * limit is a budget for the period. Without this option, the limit is a rate limit.
   */
  then?: "wait" | "fail" | "ask";
  /**
   * If true, the queue alternates between the groups of tasks that `per` defines. For example, if `per` is "org",
   * organisations take turns, so a large backlog in one organisation does not block the others.
   */
  fair?: boolean;
  /**
   * Sets different limits for specific tag values. For example, if `per` is "org", `{"acme": {"running": 20}}` lets 20
   * tasks with the tag `org=acme` run at once.
   */
  exceptions?: Record<string, RuleLimits>;
}

/** A stored rule and its current usage. */
export interface RuleView extends Rule {
  name: string;
  /** Warnings about settings that are probably mistakes. The library also logs these warnings. */
  warnings?: string[];
  in_use: { running: number | null; open?: number | null; held: number; used: Record<string, string> | null };
}
