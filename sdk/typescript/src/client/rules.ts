// An owner's limits on their tasks, by the names that the API has for them.

import type { Amounts, Tags } from "./options.js";

/** What a rule allows. */
export interface RuleLimits {
  /** How many tasks workers may have at once; 0 is a pause. */
  running?: number;
  /** How many submitted tasks may be open at once. A further submission is rejected with `open_limit_reached`. */
  open?: number;
  /** How much of each meter a period may have. The meter `tasks` counts starts. */
  use?: Amounts;
}

/** A limit on the tasks that have certain tags. */
export interface Rule extends RuleLimits {
  /** The tags that a task must have, `capability`, `user` and `conversation` among them. */
  match?: Tags;
  /** A tag, such as `org`. Each of its values has the limits to itself. */
  per?: string;
  /** The period of `use`. */
  every_ms?: number;
  /** In place of `every_ms`. */
  every?: "day" | "month";
  /** The zone in which a day or month begins, such as `Europe/Berlin`. */
  time_zone?: string;
  /** Makes `use` a budget, and says what happens once that is spent. */
  then?: "wait" | "fail" | "ask";
  /** Whether the values of `per` take turns in a queue. */
  fair?: boolean;
  /** Other limits for single values of `per`. */
  exceptions?: Record<string, RuleLimits>;
}

/** A stored rule, with how much of it is in use. */
export interface RuleView extends Rule {
  name: string;
  /** Where it may not do what was meant. The library logs these when it is declared. */
  warnings?: string[];
  in_use: { running: number | null; open?: number | null; held: number; used: Record<string, string> | null };
}
