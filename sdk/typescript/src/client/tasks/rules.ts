// The types of rules, which limit an owner's tasks. The fields are named as in the REST API.

import type { Amounts, Tags } from "./options.js";

/** The limits that a rule enforces. */
export interface RuleLimits {
  /**
   * The maximum number of matching tasks that can run at the same time. Further tasks stay queued. Set the limit to 0
   * to pause the matching tasks. A waiting task names the rule in `held_by`, and its deadline still applies.
   */
  running?: number;
  /**
   * The maximum number of matching tasks that can be open at the same time. Child tasks are not counted. Further
   * submissions are rejected with `open_limit_reached`.
   */
  open?: number;
  /**
   * The total amount that the matching tasks can use in each period, as in `{"tokens": 100000}`. Set the period with
   * the `every` or `every_ms` option. You can also limit the number of tasks. For example, `{"tasks": 100}` lets 100
   * tasks start in each period.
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
  /**
   * The period over which usage is counted, in milliseconds. For example, `{ use: { tokens: 1000 }, every_ms: 60_000 }`
   * allows 1,000 tokens per minute.
   */
  every_ms?: number;
  /**
   * Counts usage per calendar day or month. For example, `{ use: { tokens: 1000 }, every: "day", then: "wait" }` allows
   * 1,000 tokens per day. Use this option instead of `every_ms`.
   */
  every?: "day" | "month";
  /** The time zone that determines when a day or month starts, such as `Europe/Berlin`. */
  time_zone?: string;
  /**
   * Specifies what happens when tasks reach the rule's usage limit, such as 1,000 tokens per day. Tasks can wait, fail,
   * or ask for approval to use more.
   *
   * If you set the option named `then`, the rule acts as a shared budget for the matching tasks. If you omit it, the
   * rule is a rate limit, which only slows tasks down.
   */
  then?: "wait" | "fail" | "ask";
  /**
   * If true, Muster shares the workers fairly between groups of tasks. For example, with `per: "org"`, Muster starts
   * tasks from each organisation in rotation. A large backlog in one organisation then does not block the other
   * organisations.
   */
  fair?: boolean;
  /**
   * Sets different limits for specific tag values. For example, if `per` is "org", `{"acme": {"running": 20}}` lets 20
   * tasks with the tag `org=acme` run at once.
   */
  exceptions?: Record<string, RuleLimits>;
}

const RULE_OPTION_NAMES: Record<keyof Rule, true> = {
  running: true,
  open: true,
  use: true,
  match: true,
  per: true,
  every_ms: true,
  every: true,
  time_zone: true,
  then: true,
  fair: true,
  exceptions: true,
};

export const RULE_OPTIONS = Object.keys(RULE_OPTION_NAMES);

/** A stored rule and its current usage. */
export interface RuleView extends Rule {
  name: string;
  /** Warnings about settings that are probably mistakes. The library also logs these warnings. */
  warnings?: string[];
  in_use: { running: number | null; open?: number | null; held: number; used: Record<string, string> | null };
}
