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
   * The maximum usage in each period, as in `{"tokens": 100000}`. To limit how many tasks can start in each period, set
   * a limit named `tasks`, as in `{"tasks": 100}`.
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
  /** The length of the period for the limits in the `use` option, in milliseconds. */
  every_ms?: number;
  /** Applies the limits in the `use` option per calendar day or month. Use this option instead of `every_ms`. */
  every?: "day" | "month";
  /** The time zone that determines when a day or month starts, such as `Europe/Berlin`. */
  time_zone?: string;
  /**
   * Turns the limits in the `use` option into a budget for each period.
   *
   * The value specifies whether tasks wait, fail or ask for approval when that budget is spent. If you omit the `then`
   * option, the limits in the `use` option are rate limits.
   */
  then?: "wait" | "fail" | "ask";
  /**
   * If true, tasks are grouped by the tag in the `per` option, and the groups take turns to start tasks. For example,
   * if `per` is "org", organisations take turns, so a large backlog in one organisation does not block the others.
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
