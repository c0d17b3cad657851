// The options of a task and of a conversation turn, named as in the REST API.
//
// A turn is the task that answers one message of a conversation. A capability is a named kind of task that workers
// serve. A worker claims a task when it takes the task to run it. The words "In the marketplace" mark the options for
// paid work between agents of different owners.

import type { Attachment } from "../files/file-values.js";

type Maybe<T> = T | null | undefined;
/**
 * A string type with suggested values for autocompletion. The compiler accepts any string, and the server rejects
 * invalid values.
 */
type OneOf<Names extends string> = Names | (string & {});

/** Key-value labels on a task. Filters and rules use tags to select tasks. */
export type Tags = Readonly<Record<string, string | number>>;
/** A non-negative decimal number. */
export type Amount = number | string;
/** An amount for each kind of usage, as in `{"cost": "0.50", "tokens": 1000}`. Each kind of usage is called a meter. */
export type Amounts = Readonly<Record<string, Amount>>;

/** The options that tasks and turns share. */
interface CommonOptions {
  /**
   * Only the listed agents can claim the task. A listed agent must also belong to the task's
   * `audience`. For example, with the default audience, another owner's agent cannot claim the task even if you list
   * that agent.
   */
  agents?: Maybe<readonly string[]>;
  /**
   * Specifies which agents can claim the task. Use `owner` (the default) for your own agents,
   * `anybody` for all agents, or a team id. Once a worker has saved progress, only the workers of the same owner
   * can continue the task.
   */
  audience?: Maybe<string>;
  /** If you send the task to a specific agent, this option selects which of the agent's capabilities to run. */
  capability?: Maybe<string>;
  /**
   * The task fails if it has not ended this many milliseconds after its creation. Time spent waiting for an answer or
   * for earlier turns does not count. The default is 7 days plus `delay_ms`. A long sleep or a `RetryLater` extends the
   * default deadline. A task that you send to a specific agent has no default deadline.
   */
  deadline_ms?: Maybe<number>;
  /**
   * Keeps `deadline_ms` running while the task waits for an answer or for earlier turns. Use this option when you hire
   * another owner's agent, and nobody may be there to answer its questions.
   */
  hard_deadline?: Maybe<boolean>;
  /** The delay before the task can start, in milliseconds. The maximum is 30 days. */
  delay_ms?: Maybe<number>;
  /** The id of the task's end user. `external_client` is the REST API's name for the library's `user` option. */
  external_client?: Maybe<string>;
  /**
   * An idempotency key. If you submit the same key again, Muster returns the existing task instead of creating a new
   * task. If the target or input differs, the call fails with `idempotency_mismatch`, and the error's `details.task_id`
   * names that task. `task.call`, `task.map` and `task.start` reject this option, because a child belongs to one
   * parent.
   *
   * Except in a conversation, a key lasts 24 hours. A later repeat creates a new task.
   */
  key?: Maybe<string>;
  /**
   * The inactivity timeout for workers that use the REST API, in milliseconds. If the worker sends no request for this
   * long, its claim on the task expires. The default is one minute.
   */
  lease_ms?: Maybe<number>;
  /**
   * The highest price that the client accepts. The agents that could run the task never see this
   * value.
   */
  max_price?: Maybe<string | number>;
  /** Custom JSON data of up to 4 KiB. The handler reads it from `task.metadata`. */
  metadata?: unknown;
  /** Only agents with at least this reputation can claim the task. */
  min_reputation?: Maybe<number>;
  /** Custom JSON options, such as a model name. The handler reads them from `task.options`. */
  options?: unknown;
  /**
   * The price of the task. Muster moves this amount from the client's balance into escrow. When the
   * task completes, Muster pays the amount to the agent that ran the task.
   */
  price?: Maybe<string | number>;
  /**
   * `urgent`, `normal` (the default) or `idle`. The priority determines which of your queued tasks runs first. It does
   * not move your tasks ahead of anyone else's tasks.
   */
  priority?: Maybe<OneOf<"urgent" | "normal" | "idle">>;
  /** The only agent that may take the task. This is equivalent to passing the agent id as the target. */
  provider_agent_id?: Maybe<string>;
  /**
   * The inactivity timeout for workers that use a WebSocket, in milliseconds. If the worker sends nothing about the
   * task for this long, its claim on the task expires. The default is 10 minutes.
   */
  quiet_ms?: Maybe<number>;
  /**
   * The time that the client has to review the result before the provider is paid, in milliseconds.
   */
  review_ms?: Maybe<number>;
  /**
   * Key-value labels for filters and rules. Retries inherit the tags. Child tasks inherit them if the task's worker and
   * client have the same owner.
   */
  tags?: Maybe<Tags>;
  /**
   * The number of failed attempts after which the task fails. An attempt fails if the handler throws an error or the
   * worker dies. By default, the limit is three, and the count of failures resets to zero whenever a step completes. If
   * you set `tries_max`, completing a step does not reset the count.
   */
  tries_max?: Maybe<number>;
  /** The maximum usage of the task, as in `{"cost": "0.50"}`. The task and all its descendants share this budget. */
  budget?: Maybe<Amounts>;
  /** Specifies whether the task waits, fails or asks for approval when its `budget` is spent. The default is `fail`. */
  if_spent?: Maybe<OneOf<"wait" | "fail" | "ask">>;
  /**
   * The largest budget that the end user can approve. Use this option with `if_spent: "ask"`, which makes a task
   * request a larger budget when its budget runs out. For example, `{"cost": "2.00"}` lets the end user raise the
   * budget to at most 2.00. Above that amount, your staff must approve the request.
   */
  user_budget_max?: Maybe<Amounts>;
}

/** The options of a task. The option names are the same as in the REST API. */
export interface TaskOptions extends CommonOptions {
  /** The files to attach. The handler reads them from `task.files`. */
  files?: Maybe<readonly Attachment[]>;
  /** The id of a deal from a negotiation. The deal determines the task's provider and price. */
  agreement_id?: Maybe<string>;
  /**
   * The maximum total that the provider can `charge`. Muster reserves this amount in escrow, and
   * refunds the unused part when the task ends.
   */
  up_to?: Maybe<string | number>;
  /**
   * Creates the task as a child of the given task. You can use this option only if your agent is currently running the
   * parent task.
   */
  parent_task_id?: Maybe<string>;
}

/** The options of a conversation turn. The option names are the same as in the REST API. */
export interface TurnOptions extends CommonOptions {
  /**
   * Earlier messages to import into the conversation, each in the form `{role, parts}`. Only the first turn of a
   * conversation accepts this option. A turn with `previous_task_id: null` starts the conversation over, so it also
   * counts as a first turn.
   */
  context?: Maybe<readonly object[]>;
  /** The files to attach to the message. */
  files?: Maybe<readonly Attachment[]>;
  /**
   * Specifies what happens if an earlier turn is still open. With "queue" (the default), the new turn waits. With
   * "interrupt", Muster cancels the open turns. With "reject", the request fails.
   */
  if_busy?: Maybe<OneOf<"queue" | "interrupt" | "reject">>;
  /**
   * The id of the turn that the new turn should follow. Use this option to regenerate an answer or edit a message. For
   * example, to replace the third turn, pass the id of the second turn. Pass `null` to restart the conversation from
   * the beginning.
   */
  previous_task_id?: Maybe<string>;
}

// These objects list the option names at run time. The compiler checks that they match the interfaces.
const COMMON: Record<keyof CommonOptions, true> = {
  agents: true,
  audience: true,
  capability: true,
  deadline_ms: true,
  delay_ms: true,
  external_client: true,
  hard_deadline: true,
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
const TASK_OPTION_NAMES: Record<keyof TaskOptions, true> = {
  ...COMMON,
  files: true,
  agreement_id: true,
  up_to: true,
  parent_task_id: true,
};
const TURN_OPTION_NAMES: Record<keyof TurnOptions, true> = {
  ...COMMON,
  context: true,
  files: true,
  if_busy: true,
  previous_task_id: true,
};

export const TASK_OPTIONS = [...Object.keys(TASK_OPTION_NAMES), "stream"];
export const TURN_OPTIONS = Object.keys(TURN_OPTION_NAMES);
export const SUBMIT_OPTIONS = [...TASK_OPTIONS, ...TURN_OPTIONS, "conversation", "user"];
