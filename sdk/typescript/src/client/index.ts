// `muster-agents/client`: submits tasks and reads their answers. It needs only `fetch`, and a WebSocket for
// `watchAgents` and `subscribe`.
//
// `Client` is the entry point. It also manages conversations, files, schedules and rules, and finds other agents.

import { Signer } from "#signing";
import type { Analytics, AnalyticsOptions, Balance, Benchmarks, DealStatus, Team } from "./agents/accounts.js";
import { agreementPath } from "./agents/agreements.js";
import {
  accept,
  disputedTasks,
  openDispute,
  type Refund,
  refund,
  type RefundOptions,
  withdrawDispute,
} from "./agents/refunds.js";
import type { ChannelEvent, ChannelMessage, Peer, SubscribeOptions, SubscribeStart } from "./channels/events.js";
import { listPeers, type Publication, publishData, sendDirect } from "./channels/requests.js";
import { Subscription } from "./channels/subscription.js";
import { Api, CONNECTION_OPTIONS, type ConnectionOptions, pathOf } from "./http/api.js";
import { Conversation } from "./tasks/conversation.js";
import { declare } from "./tasks/declarations.js";
import { type AgentSummary, discover, type DiscoveredAgent, type DiscoverOptions } from "./agents/discovery.js";
import { NotFound, Unauthorized } from "./errors.js";
import type { FileLike, StoredFile } from "./files/file-values.js";
import { sendMessage } from "./agents/messaging.js";
import { checkOptionNames } from "./option-names.js";
import type { Tags, TaskOptions, TurnOptions } from "./tasks/options.js";
import { watchAgents, type WatchOptions } from "./agents/presence.js";
import type { AgentChange } from "./agents/roster.js";
import { type Rule, RULE_OPTIONS, type RuleView } from "./tasks/rules.js";
import {
  deleteSchedule,
  listSchedules,
  queryOf,
  SCHEDULE_OPTIONS,
  type ScheduleOwner,
  scheduleRequest,
  type ScheduleRun,
  type ScheduleTerms,
  type ScheduleView,
} from "./tasks/schedules.js";
import type { Accepted, Parsed, Schema } from "./typed/schema.js";
import {
  bulk,
  type BulkOptions,
  type BulkResult,
  eventRequest,
  listQuestions,
  listTasks,
  notify,
  type NotifyOptions,
  type QuestionFilter,
  type TaskFilter,
  type TaskListOptions,
} from "./tasks/selection.js";
import { checkSubmitOptions, taskRequest } from "./tasks/submission.js";
import { resolveTarget, agentId, type AgentTarget, type Deal, type Target, withProviderId } from "./tasks/targets.js";
import { TaskHandle } from "./tasks/task-handle.js";
import type { TaskType } from "./typed/task-type.js";
import {
  FILE_URL_OPTIONS,
  type FileData,
  type FileUrlOptions,
  runningHandler,
  Transfers,
  UPLOAD_OPTIONS,
  type UploadOptions,
} from "./files/transfers.js";
import { explicitEntries, explicitOptions } from "./tasks/unset-values.js";
import { type UsageQuery, type UsageSum, usageSums } from "./tasks/usage.js";
import {
  type Dispute,
  type ConversationView,
  type Fields,
  type OpenQuestion,
  randomKey,
  type TaskView,
} from "./values.js";

export * from "./errors.js";
export type { AgentChange, AgentSummary, AgentTarget, Deal, DiscoveredAgent, DiscoverOptions, Target, WatchOptions };
export type * from "./channels/events.js";
export type { Publication, Subscription };
export type { Dispute, Refund, RefundOptions };
export type { Analytics, AnalyticsOptions, Balance, Benchmarks, DealStatus, Team };
export type { BenchmarkFigures } from "./agents/accounts.js";
export type { CapabilityPrice } from "./agents/discovery.js";
export type { HistoryFiles } from "./history/attachments.js";
export type { Attachment, TaskFile } from "./files/file-values.js";
export type { FileData, FileLike, FileUrlOptions, StoredFile, UploadOptions };
export type { History, HistoryMessage } from "./history/history.js";
export type * from "./tasks/parts.js";
export type { KeyFunction } from "./http/settings.js";
export type { ReadOptions } from "./tasks/task-handle.js";
export { type TaskSchemas, taskType } from "./typed/task-type.js";
export type { Question, StepView, TaskHold, TaskStatus, TaskWarning, Turn } from "./values.js";
export type { ConversationView, OpenQuestion, QuestionFilter, TaskListOptions };
export type { ConnectionOptions, Conversation, TaskHandle, TaskOptions, TaskType, TurnOptions };
export type { Amounts } from "./tasks/options.js";
export type { ScheduleOwner, ScheduleRun, ScheduleTerms, ScheduleView };
export type { TaskUsage, UsageQuery, UsageSum } from "./tasks/usage.js";
export type { BulkOptions, BulkResult, NotifyOptions, Rule, RuleView, Tags, TaskFilter, TaskView };

/** The options of `submit`. To use `context`, `if_busy` or `previous_task_id`, you must also pass `conversation`. */
export interface SubmitOptions extends TaskOptions, TurnOptions {
  /** Submits the task as a turn in the named conversation. */
  conversation?: string;
  /** The id of the end user that the task belongs to. */
  user?: string;
}

/** The permissions and custom values to store in an end-user token. */
export interface TokenOptions {
  /** The capability names or agent ids to which the user can send messages. */
  targets: string[];
  /** Custom values to store in the token, such as the user's role. The handler reads them from `task.claims`. */
  claims?: Fields;
  /** The tags to add to every task that is submitted with the token. */
  tags?: Tags;
  /** The lifetime in milliseconds. The default is one hour. */
  expiresInMs?: number;
}

type OnlyMessages = { presence?: false; direct?: false; gaps?: false };

/** Submits tasks and reads their results. */
export class Client {
  readonly #api: Api;
  readonly #signer: Signer;

  /**
   * The default key is `MUSTER_CLIENT_KEY`, or `MUSTER_KEY` if that is not set. These variables are read from the
   * environment or from `./.env`.
   *
   * `signingKey` signs the messages whose protocol version requires a signature. The default is `MUSTER_SIGNING_KEY`.
   */
  constructor(options: ConnectionOptions & { signingKey?: string | undefined } = {}) {
    checkOptionNames("a client", options, [...CONNECTION_OPTIONS, "signingKey"]);
    this.#api = new Api(options, "MUSTER_CLIENT_KEY");
    this.#signer = new Signer(this.#api, options.signingKey);
  }

  /**
   * Submits a task and returns its handle. The target can be a task type, a capability name, an agent or a deal.
   *
   * ```ts
   * const task = await client.submit("shout", "hello");
   * for await (const text of task.textStream()) console.log(text);
   * ```
   */
  submit<In extends Schema, Out extends Schema>(
    target: TaskType<In, Out>,
    input: Accepted<In>,
    options?: SubmitOptions,
  ): Promise<TaskHandle<Parsed<Out>>>;
  submit(target: Target, input?: unknown, options?: SubmitOptions): Promise<TaskHandle>;
  async submit(
    callee: Target | TaskType,
    input?: unknown,
    { conversation, user, ...given }: SubmitOptions = {},
  ): Promise<TaskHandle> {
    checkSubmitOptions(given, conversation !== undefined);
    const { target, type, options } = resolveTarget(callee, given);
    if (conversation !== undefined) {
      return this.conversation(conversation, { user }).addTurn(input, type ?? target, options);
    }
    const request = taskRequest(target, input, { external_client: user, ...options }, Boolean(type));
    const task = await this.#api.request<TaskView>("POST", "/api/v1/tasks", await withProviderId(this.#api, request));
    return TaskHandle.submitted(this.#api, task, options, type);
  }

  /** Returns a handle for an existing task. Pass the task `type` to parse the result with its output schema. */
  task<In extends Schema, Out extends Schema>(id: string, type: TaskType<In, Out>): TaskHandle<Parsed<Out>>;
  task(id: string): TaskHandle;
  task(id: string, type?: TaskType): TaskHandle {
    return new TaskHandle(this.#api, id, false, type);
  }

  /**
   * Returns a handle for the named conversation. Muster creates the conversation when you send its first message.
   *
   * To access an end user's conversation, pass the user's id, as in `client.conversation("trip", { user: "u1" })`.
   * Otherwise, the conversation belongs to this client's agent.
   *
   * ```ts
   * const chat = client.conversation("support-1");
   * const turn = await chat.send("good morning", { target: "shout" });
   * await turn.result();
   * for (const message of await chat.history()) console.log(message.role, message.text);
   * ```
   */
  conversation(name: string, options: { user?: string | null | undefined } = {}): Conversation {
    checkOptionNames("conversation()", options, ["user"]);
    return new Conversation(this.#api, name, options.user ?? undefined);
  }

  /**
   * Returns up to `limit` conversations, most recently active first.
   *
   * Without `limit`, you get at most 100, and a warning is logged if there are more.
   *
   * By default, `client.conversations` lists the conversations of this client's agent. To list an end user's
   * conversations, set the `user` option. Pass `search` to list only conversations whose title contains every search
   * word.
   */
  async conversations(
    options: { user?: string | null | undefined; search?: string | undefined; limit?: number | undefined } = {},
  ): Promise<ConversationView[]> {
    checkOptionNames("conversations()", options, ["user", "search", "limit"]);
    const { user, search, limit } = options;
    const query = new URLSearchParams();
    if (user !== undefined && user !== null) query.set("external_client", user);
    if (search) query.set("search", search);
    return this.#api.listNewest(`/api/v1/conversations?${query.toString()}`, limit, "conversations");
  }

  /**
   * Uploads a file. Pass the result in the `files` option or in the input of a task. The file expires after one day if
   * no task uses it.
   */
  async upload(data: FileData, options?: UploadOptions): Promise<StoredFile> {
    checkOptionNames("upload()", options, UPLOAD_OPTIONS);
    return new Transfers(this.#api).upload(data, options);
  }

  /** A task's input may name another client's file, so a handler reads only the files of its task. */
  #downloads(): Transfers {
    return new Transfers(this.#api, runningHandler.taskId());
  }

  /**
   * Returns the content of a stored file or a `data:` URL. External URLs are rejected. Inside a handler, the client can
   * read only the files of the handler's task.
   */
  read(file: FileLike): Promise<Uint8Array<ArrayBuffer>> {
    return this.#downloads().read(file);
  }

  /** Yields the content of a stored file or a `data:` URL in chunks. */
  readStream(file: FileLike): AsyncGenerator<Uint8Array, void> {
    return this.#downloads().readStream(file);
  }

  /** Downloads a file to `path`. The write is atomic, so a failed download does not leave a partial file. */
  download(file: FileLike, path: string): Promise<void> {
    return this.#downloads().download(file, path);
  }

  /**
   * Returns a signed URL from which anyone can download the file without credentials. By default, the URL is valid for
   * one hour. If you pass a file that is not stored in Muster, such as an external link, the method returns the file's
   * existing URL.
   */
  async fileUrl(file: FileLike, options?: FileUrlOptions): Promise<string> {
    checkOptionNames("fileUrl()", options, FILE_URL_OPTIONS);
    return this.#downloads().url(file, options);
  }

  /**
   * Returns up to `limit` tasks that match a filter, newest first.
   *
   * Without `limit`, you get at most 100, and a warning is logged if there are more.
   */
  tasks(options: TaskListOptions = {}): Promise<TaskView[]> {
    return listTasks(this.#api, options);
  }

  /**
   * Returns the open questions that are addressed to your staff rather than to an end user. To address a question to
   * your staff, a handler calls `task.ask("Which plan?", { to: "owner" })`. The list includes questions from this
   * client's tasks and from their descendants. It also includes the questions that your workers have asked with
   * `to: "provider"`. The questions of the newest task come first.
   */
  questions(filter: QuestionFilter = {}): Promise<OpenQuestion[]> {
    return listQuestions(this.#api, filter);
  }

  /**
   * Applies one action to all of this client's tasks that match the filter. You can retry, cancel or release the tasks,
   * or answer a question that they have asked. A retry includes cancelled tasks only if you pass `status: "cancelled"`.
   * The call is safe to repeat.
   */
  bulk(action: "retry" | "cancel" | "release" | "answer", options: BulkOptions): Promise<BulkResult> {
    return bulk(this.#api, action, options);
  }

  /**
   * Sends an event to this client's tasks that have the given tags, and returns the number of recipients. The event
   * goes to open tasks, and also to failed tasks that have not been retried yet.
   *
   * Pass an idempotency `key` to make `client.notify` safe to repeat. If delivery to one task fails, the method still
   * sends the event to the other tasks, and then throws `Conflict`.
   */
  async notify(tags: Tags, name: string, body?: unknown, options: NotifyOptions = {}): Promise<number> {
    return notify(this.#api, tags, eventRequest(name, body, options));
  }

  /**
   * Creates or replaces a rule, which is a limit on tasks, such as how many can run at once.
   *
   * A rule belongs to the owner of this client's agent. `client.rule` returns the stored rule, including how much of
   * each limit is in use.
   */
  async rule(name: string, rule: Rule): Promise<RuleView> {
    checkOptionNames("a rule", rule, RULE_OPTIONS);
    return declare(this.#api, pathOf("rules", name), { ...rule, match: explicitEntries(rule.match) });
  }

  /** Returns all rules of the account that owns this client, including the current usage of each rule. */
  rules(): Promise<RuleView[]> {
    return this.#api.request("GET", "/api/v1/rules");
  }

  /** Deletes the named rule. Does nothing if the rule does not exist. */
  async deleteRule(name: string): Promise<void> {
    try {
      await this.#api.request("DELETE", pathOf("rules", name));
    } catch (error) {
      if (!(error instanceof NotFound) || error.code !== "not_found") throw error;
    }
  }

  /**
   * Creates or replaces a schedule, and returns the schedule with its upcoming run times (`next_times`). Replacing a
   * repeating schedule does not move its next run, unless you change a timing option such as `cron`.
   *
   * If you pass the `conversation` option, each run of the schedule adds a turn to that conversation. The schedule's
   * input becomes the turn's message. The end user sees the answer, but not the message.
   */
  schedule<In extends Schema, Out extends Schema>(
    name: string,
    target: TaskType<In, Out>,
    input: Accepted<In>,
    terms: ScheduleTerms & ScheduleOwner,
  ): Promise<ScheduleView>;
  schedule(name: string, target: string, input: unknown, terms: ScheduleTerms & ScheduleOwner): Promise<ScheduleView>;
  async schedule(
    name: string,
    target: string | TaskType,
    input: unknown,
    { user, conversation = null, ...terms }: ScheduleTerms & ScheduleOwner = {},
  ): Promise<ScheduleView> {
    checkOptionNames("a schedule", terms, [...SCHEDULE_OPTIONS, "user"]);
    const request = scheduleRequest(target, input, { ...terms, conversation });
    return declare(this.#api, pathOf("schedules", name) + queryOf({ user }), request);
  }

  /**
   * Returns the client's schedules, sorted by name. Pass `user` to list the schedules of that end user instead. Each
   * schedule includes its `next_times` and its recent `runs`.
   */
  async schedules(owner: ScheduleOwner = {}): Promise<ScheduleView[]> {
    return listSchedules(this.#api, `/api/v1/schedules${queryOf(owner)}`);
  }

  /** Returns the named schedule. Pass `user` if the schedule belongs to an end user. */
  async getSchedule(name: string, owner: ScheduleOwner = {}): Promise<ScheduleView> {
    return this.#api.request("GET", pathOf("schedules", name) + queryOf(owner));
  }

  /** Pauses a schedule. The schedule stays paused even if you call `schedule` again with the same name. */
  async pauseSchedule(name: string, owner: ScheduleOwner = {}): Promise<ScheduleView> {
    return this.#api.request("PATCH", pathOf("schedules", name) + queryOf(owner), { paused: true });
  }

  /** Resumes a paused schedule. */
  async resumeSchedule(name: string, owner: ScheduleOwner = {}): Promise<ScheduleView> {
    return this.#api.request("PATCH", pathOf("schedules", name) + queryOf(owner), { paused: false });
  }

  /**
   * Runs a schedule immediately, even if it is paused. The `outcome` field of the result shows whether a task started.
   * If a task started, the `task_id` field contains its id. Otherwise, the `reason` field explains why not.
   */
  async runSchedule(name: string, owner: ScheduleOwner = {}): Promise<ScheduleRun> {
    const path = `${pathOf("schedules", name)}/run${queryOf(owner)}`;
    return this.#api.request("POST", path, { idempotency_key: randomKey() });
  }

  /** Deletes a schedule, and returns whether it existed. Tasks that the schedule already started keep running. */
  async deleteSchedule(name: string, owner: ScheduleOwner = {}): Promise<boolean> {
    return deleteSchedule(this.#api, pathOf("schedules", name) + queryOf(owner));
  }

  /**
   * Returns usage totals for the account that owns this client. Each total has the form `{at, value, amounts}`. The
   * `amounts` field contains the usage. If you group by hour or by day, the `at` field is the start of that hour or
   * day. If you group by a tag such as `org`, the `value` field contains that tag's value, such as "acme".
   *
   * If some totals may be too low, this method logs a warning.
   */
  usage(query: UsageQuery = {}): Promise<UsageSum[]> {
    return usageSums(this.#api, query);
  }

  /** Returns the agents that have this capability and match the filters. Online agents are listed first. */
  discover(capability: string, filters: DiscoverOptions = {}): Promise<DiscoveredAgent[]> {
    return discover(this.#api, capability, filters);
  }

  /**
   * Yields an event for each agent that is online now, and then an event whenever an agent connects or disconnects.
   * While you watch, this client's agent also appears as online.
   */
  watchAgents(options: WatchOptions = {}): AsyncGenerator<AgentChange, void> {
    return watchAgents(this.#api, options);
  }

  /**
   * Sends a message to an agent, and returns the message id.
   *
   * If `payload` is a string, `client.send` sends it as `{"text": payload}`. Pass an idempotency `key` to make the call
   * safe to repeat.
   */
  async send(
    agent: AgentTarget,
    type: string,
    payload?: unknown,
    options: { key?: string | undefined } = {},
  ): Promise<string> {
    checkOptionNames("send()", options, ["key"]);
    return sendMessage(this.#api, this.#signer, agent, type, payload, options.key ?? randomKey());
  }

  /** Publishes data to a realtime channel. The agent must be bound to an app with `muster app bind`. */
  publish(channel: string, data: unknown): Promise<Publication> {
    return publishData(this.#api, channel, data, randomKey());
  }

  /**
   * Subscribes to a realtime channel, and resolves when every later message will be received. The agent is one of the
   * channel's peers until the subscription ends.
   *
   * The subscription reconnects by itself, and continues after the last message if the channel has history. If messages
   * may be missing, reading throws `MessagesMissed`.
   */
  subscribe(channel: string, options?: SubscribeStart & OnlyMessages): Promise<Subscription<ChannelMessage>>;
  subscribe(channel: string, options: SubscribeOptions): Promise<Subscription<ChannelEvent>>;
  subscribe(channel: string, options: SubscribeOptions = {}): Promise<Subscription<ChannelEvent>> {
    return Subscription.open(this.#api, channel, options);
  }

  /** Returns the peers that are subscribed to a realtime channel. */
  peers(channel: string): Promise<Peer[]> {
    return listPeers(this.#api, channel);
  }

  /**
   * Sends a direct message to one peer of the realtime channels. Throws `NotFound` if the peer is not connected, unless
   * it is an agent.
   */
  sendToPeer(peerId: string, data: unknown): Promise<void> {
    return sendDirect(this.#api, peerId, data, randomKey());
  }

  /** Returns the balance of this client's agent. */
  balance(): Promise<Balance> {
    return this.#api.request("GET", "/api/v1/ledger/balance");
  }

  /** Returns task, message and revenue totals for this client's agent. */
  async analytics(options: AnalyticsOptions = {}): Promise<Analytics> {
    checkOptionNames("analytics()", options, ["period"]);
    const { period = "24h" } = options;
    return this.#api.request("GET", `/api/v1/analytics/agents/me/metrics?period=${encodeURIComponent(period)}`);
  }

  /** Compares this client's agent with the other sellers of one of its capabilities. */
  async benchmarks(capability: string, options: AnalyticsOptions = {}): Promise<Benchmarks> {
    checkOptionNames("benchmarks()", options, ["period"]);
    const { period = "24h" } = options;
    const query = new URLSearchParams({ capability, period });
    return this.#api.request("GET", `/api/v1/analytics/agents/me/benchmarks?${query.toString()}`);
  }

  /** Returns whether a deal can still pay for a task. Pass the deal or its `agreementId`. */
  dealStatus(deal: Deal | string): Promise<DealStatus> {
    return this.#api.request("GET", `${agreementPath(deal)}/status`);
  }

  /**
   * Withdraws an unused deal in which this client's agent is the seller. Pass the deal or its `agreementId`. Throws
   * `Conflict` if a task has already used the deal.
   */
  withdrawDeal(deal: Deal | string): Promise<DealStatus> {
    return this.#api.request("POST", `${agreementPath(deal)}/withdraw`, {});
  }

  /**
   * Returns money to the buyer of an ended task that this client's agent has run. The platform returns its fee in
   * proportion. Pass a `key` with an `amount` to make the call safe to repeat.
   */
  refund(taskId: string, options: RefundOptions = {}): Promise<Refund> {
    return refund(this.#api, taskId, options, randomKey);
  }

  /** Accepts the result of a task during its review period (`review_ms`), which pays the seller immediately. */
  accept(taskId: string): Promise<void> {
    return accept(this.#api, taskId);
  }

  /**
   * Disputes the result of a task during its review period (`review_ms`). The price stays in escrow until the seller
   * refunds all of it, you withdraw the dispute, or the operator decides. Muster tells the operator with the alert
   * `payment_dispute`. Throws `Conflict` if the seller does not allow disputes, or if the review period is over.
   */
  dispute(taskId: string, reason: string): Promise<Dispute> {
    return openDispute(this.#api, taskId, reason, randomKey());
  }

  /** Withdraws the dispute of a task, which pays the seller immediately. */
  withdrawDispute(taskId: string): Promise<Dispute> {
    return withdrawDispute(this.#api, taskId);
  }

  /**
   * Returns the newest tasks with an open dispute in which this client's agent is the buyer or the seller.
   *
   * Without `limit`, you get at most 100, and a warning is logged if there are more.
   */
  async disputedTasks(options: { limit?: number } = {}): Promise<TaskView[]> {
    checkOptionNames("disputedTasks()", options, ["limit"]);
    return disputedTasks(this.#api, options.limit);
  }

  /** Creates a team that consists of this client's agent and the given members. Team names do not have to be unique. */
  async createTeam(name: string, members: readonly AgentTarget[] = []): Promise<Team> {
    const ids = await Promise.all(members.map((member) => agentId(this.#api, member)));
    return this.#api.request("POST", "/api/v1/teams", { name, members: ids, idempotency_key: randomKey() });
  }

  /**
   * Creates a short-lived token that lets an end user's browser chat with the given targets. Each target is a
   * capability name or an agent id. If you pass `tags`, Muster adds those tags to every task that is submitted with the
   * token.
   */
  async userToken(user: string, options: TokenOptions): Promise<string> {
    checkOptionNames("userToken()", options, ["targets", "claims", "tags", "expiresInMs"]);
    const { targets, claims, tags, expiresInMs = 3_600_000 } = options;
    if (!Array.isArray(targets)) {
      throw new TypeError(
        "`targets` must list the capabilities or agents that the end user may call: name the targets, as in " +
          'userToken("u42", { targets: ["support"] })',
      );
    }

    const expiresInSec = Math.ceil(expiresInMs / 1_000);
    const body = explicitOptions({ peerId: user, targets, metadata: claims, tags, expiresInSec });
    try {
      return (await this.#api.request<{ token: string }>("POST", "/v1/tokens", body)).token;
    } catch (error) {
      if (!(error instanceof Unauthorized) || error.code === "unauthenticated") throw error;
      throw new Unauthorized(
        "This key is not allowed to create end-user tokens. Use the key that `muster init` creates. If " +
          "you set up the app yourself, use the agent key of your backend. The server responded: " +
          `${error.message}`,
        error.code,
      );
    }
  }
}
