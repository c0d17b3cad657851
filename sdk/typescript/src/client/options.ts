// The options of a task and of a turn, by the names that the API has for them.

import type { Attachment } from "./file-values.js";

type Maybe<T> = T | null | undefined;
/** An editor suggests these. Any string fits, since the server refuses a wrong one. */
type OneOf<Names extends string> = Names | (string & {});

/** Names and values by which filters and rules select tasks. */
export type Tags = Readonly<Record<string, string | number>>;
/** A decimal number from 0. */
export type Amount = number | string;
/** By meter, such as `{ cost: "0.50" }`. */
export type Amounts = Readonly<Record<string, Amount>>;

/** The options that tasks and turns share. */
interface CommonOptions {
  /** In the marketplace: only these agents of the audience may take the task. */
  agents?: Maybe<readonly string[]>;
  /** In the marketplace: who may take the task. It is `owner` (the default), `anybody` or a team's id. */
  audience?: Maybe<string>;
  /** The capability that is asked for, if the target is an agent's id. */
  capability?: Maybe<string>;
  /** The task fails if it is still open this long after its creation. Default: the delay plus 7 days. */
  deadline_ms?: Maybe<number>;
  /** How long the task waits before its first attempt; up to 30 days. */
  delay_ms?: Maybe<number>;
  /** The API's name for `user`, the end user that the task is for. */
  external_client?: Maybe<string>;
  /** Makes it safe to submit again: a known key gives the earlier task. */
  key?: Maybe<string>;
  /** How long a worker that uses REST keeps the task without a request. Default: a minute. */
  lease_ms?: Maybe<number>;
  /** In the marketplace: the highest price that the client accepts. Providers never see it. */
  max_price?: Maybe<string | number>;
  /** Your own JSON, up to 4 KiB, which the handler finds in `task.metadata`. */
  metadata?: unknown;
  /** In the marketplace: only agents with at least this reputation may take the task. */
  min_reputation?: Maybe<number>;
  /** Any JSON, such as a model's name, which the handler finds in `task.options`. */
  options?: unknown;
  /** In the marketplace: what is held from the client, and paid to the provider at completion. */
  price?: Maybe<string | number>;
  /** `urgent`, `normal` (the default) or `idle`. It orders only your own tasks. */
  priority?: Maybe<OneOf<"urgent" | "normal" | "idle">>;
  /** Sends the task straight to this agent, as a target that is an agent's id does. */
  provider_agent_id?: Maybe<string>;
  /** How long a worker on a socket keeps the task without any activity on it. Default: 10 minutes. */
  quiet_ms?: Maybe<number>;
  /** In the marketplace: delays the payment this long after the result. */
  review_ms?: Maybe<number>;
  /** Names and values for filters and rules. Children and retries inherit them. */
  tags?: Maybe<Tags>;
  /** How many attempts may fail or be lost in all. Default: 3, counted anew after each completed step. */
  tries_max?: Maybe<number>;
  /** What the task and its descendants may use together, by meter. */
  budget?: Maybe<Amounts>;
  /** What happens once the `budget` is spent. Default: `fail`. */
  if_spent?: Maybe<OneOf<"wait" | "fail" | "ask">>;
  /** The totals up to which a spent budget asks the end user instead of the owner. */
  user_budget_max?: Maybe<Amounts>;
}

/** The options of a task, by the names that the REST API has for them. */
export interface TaskOptions extends CommonOptions {
  /** What the handler finds in `task.files`. */
  files?: Maybe<readonly Attachment[]>;
  /** In the marketplace: a signed agreement, which sets the provider and the price. */
  agreement_id?: Maybe<string>;
  /** In the marketplace: the most that the provider may `charge`. It is held in escrow, and the rest is refunded. */
  up_to?: Maybe<string | number>;
  /** Makes it a child of a task that you work on. */
  parent_task_id?: Maybe<string>;
}

/** The options of a conversation's turn, by the names that the REST API has for them. */
export interface TurnOptions extends CommonOptions {
  /** Earlier messages from elsewhere, as `{role, parts}`. Only for a turn without a previous one. */
  context?: Maybe<readonly object[]>;
  /** Files that become parts of the message. */
  files?: Maybe<readonly Attachment[]>;
  /** What happens if another turn is open: `queue` (the default), `interrupt` or `reject`. */
  if_busy?: Maybe<OneOf<"queue" | "interrupt" | "reject">>;
  /** The turn to follow, for a regenerated or edited message. `null` starts the conversation over. */
  previous_task_id?: Maybe<string>;
}

// The compiler holds these records to the interfaces.
const COMMON: Record<keyof CommonOptions, true> = {
  agents: true,
  audience: true,
  capability: true,
  deadline_ms: true,
  delay_ms: true,
  external_client: true,
  key: true,
  lease_ms: true,
  max_price: true,
  metadata: true,
  min_reputation: true,
  options: true,
  price: true,
  priority: true,
  provider_agent_id: true,
  quiet_ms: true,
  review_ms: true,
  tags: true,
  tries_max: true,
  budget: true,
  if_spent: true,
  user_budget_max: true,
};
const OF_TASK: Record<keyof TaskOptions, true> = {
  ...COMMON,
  files: true,
  agreement_id: true,
  up_to: true,
  parent_task_id: true,
};
const OF_TURN: Record<keyof TurnOptions, true> = {
  ...COMMON,
  context: true,
  files: true,
  if_busy: true,
  previous_task_id: true,
};

export const TASK_OPTIONS = [...Object.keys(OF_TASK), "stream"];
export const TURN_OPTIONS = Object.keys(OF_TURN);
/** The library's own options that stand beside those, and may be what was meant. */
export const OWN_OPTIONS = ["answers", "conversation", "id", "limit", "target", "user"];

const warned = new Set<string>();

/** Levenshtein's. */
function distance(from: string, to: string): number {
  let row = Array.from({ length: to.length + 1 }, (_, at) => at);
  for (const [line, letter] of [...from].entries()) {
    const above = row;
    row = [line + 1];
    for (const [at, other] of [...to].entries()) {
      const replacing = Number(above[at]) + (letter === other ? 0 : 1);
      row.push(Math.min(replacing, Number(above[at + 1]) + 1, Number(row[at]) + 1));
    }
  }
  return Number(row.at(-1));
}

/** Once for each name. An unknown option is no error, since a newer server may know it. */
export function warnOfUnknown(subject: string, options: object, known: string[], related: string[] = []): void {
  for (const [name, value] of Object.entries(options)) {
    const warning = `"${name}" is no option of ${subject}.`;
    if (value === undefined || known.includes(name) || warned.has(warning)) continue;
    warned.add(warning);
    const [nearest] = [...known, ...related]
      .map((other) => ({ other, edits: distance(name.toLowerCase(), other.toLowerCase()) }))
      .filter(({ other, edits }) => other !== name && edits <= name.length / 2)
      .sort((a, b) => a.edits - b.edits);
    console.warn(nearest ? `${warning} Did you mean "${nearest.other}"?` : warning);
  }
}
