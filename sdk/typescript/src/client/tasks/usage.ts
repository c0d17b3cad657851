// Queries the usage totals of tasks. The amounts are decimal strings.

import type { Api } from "../http/api.js";
import { checkOptionNames } from "../option-names.js";
import type { Tags } from "./options.js";
import { filterFields } from "./selection.js";

/** The total for each kind of usage as a decimal string, as in `{ cost: "0.50" }`. */
type Sums = Record<string, string>;

/** The filters and grouping options of `Client.usage`. */
export interface UsageQuery {
  /** The name of a tag to group by, such as `org`. The result has a separate total for each value of this tag. */
  per?: string;
  /** Groups the totals by hour or by day. */
  every?: "hour" | "day";
  tags?: Tags;
  /**
   * The start of the time range. A string can be a date, or a duration such as "2h", which means two hours ago. The
   * default is 30 days ago.
   */
  since?: Date | string;
  before?: Date | string;
}

/**
 * The usage total for one group of tasks. If you group by hour or by day, the `at` field is the start of that hour or
 * day. If you group by a tag such as `org`, the `value` field contains that tag's value, such as "acme".
 */
export interface UsageSum {
  at: string | null;
  value: string | null;
  amounts: Sums;
}

/** The usage of one task. */
export interface TaskUsage {
  own: Sums;
  /** The combined usage of the task and its descendants. */
  tree: Sums;
  /** The usage of each step, keyed by step name. */
  steps: Record<string, Sums>;
  budget: Sums | null;
  /** The meters that your budgets limit for this task, including those of its ancestors and of your rules. */
  limited?: string[];
}

const FIELDS = { per: "per", every: "every", tags: "tags", since: "since", before: "before" };

export async function usageSums(api: Api, query: UsageQuery): Promise<UsageSum[]> {
  checkOptionNames("usage()", query, Object.keys(FIELDS));
  const path = `/api/v1/usage?${new URLSearchParams(filterFields(query, FIELDS)).toString()}`;
  const { data, incomplete } = await api.getEnvelope<{ data: UsageSum[]; incomplete?: true }>(path);
  if (incomplete) {
    console.warn(
      "The usage totals may be too low, because Muster no longer has the details of some usage on these days.",
    );
  }
  return data;
}
