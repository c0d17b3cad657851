// `muster-agents/client`: submits tasks and reads their answers. It needs only `fetch`, and a WebSocket for `watchAgents`.

import type { Analytics, AnalyticsOptions, Balance, Team } from "./accounts.js";
import { Api, type ConnectionOptions, pathOf } from "./api.js";
import { Conversation } from "./conversation.js";
import { declare } from "./declarations.js";
import { type AgentSummary, discover, type DiscoveredAgent, type DiscoverOptions } from "./discovery.js";
import { NotFound, Unauthorized } from "./errors.js";
import type { FileLike, StoredFile } from "./file-values.js";
import { sendMessage } from "./messaging.js";
import type { Tags, TaskOptions, TurnOptions } from "./options.js";
import { watchAgents, type WatchOptions } from "./presence.js";
import type { AgentChange } from "./roster.js";
import type { Rule, RuleView } from "./rules.js";
import {
  deleteSchedule,
  listSchedules,
  queryOf,
  type ScheduleOwner,
  scheduleRequest,
  type ScheduleRun,
  type ScheduleTerms,
  type ScheduleView,
} from "./schedules.js";
import type { Accepted, Parsed, Schema } from "./schema.js";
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
} from "./selection.js";
import { taskRequest } from "./submission.js";
import { addressed, agentId, type AgentTarget, type Deal, type Target, withProviderId } from "./targets.js";
import { TaskHandle } from "./task-handle.js";
import type { TaskType } from "./task-type.js";
import { type FileData, type FileUrlOptions, Transfers, type UploadOptions } from "./transfers.js";
import { explicitEntries, explicitOptions } from "./unset-values.js";
import { type UsageQuery, type UsageSum, usageSums } from "./usage.js";
import { type ConversationView, type Fields, type OpenQuestion, randomKey, type TaskView } from "./values.js";

export * from "./errors.js";
export type { AgentChange, AgentSummary, AgentTarget, Deal, DiscoveredAgent, DiscoverOptions, Target, WatchOptions };
export type { Analytics, AnalyticsOptions, Balance, Team };
export type { HistoryFiles } from "./attachments.js";
export type { Attachment, TaskFile } from "./file-values.js";
export type { FileData, FileLike, FileUrlOptions, StoredFile, UploadOptions };
export type { History, HistoryMessage } from "./history.js";
export type * from "./parts.js";
export type { KeyFunction } from "./settings.js";
export type { ReadOptions } from "./task-handle.js";
export { type TaskSchemas, taskType } from "./task-type.js";
export type { Question, StepView, TaskStatus, Turn } from "./values.js";
export type { ConversationView, OpenQuestion, QuestionFilter, TaskListOptions };
export type { ConnectionOptions, Conversation, TaskHandle, TaskOptions, TaskType, TurnOptions };
export type { Amounts } from "./options.js";
export type { ScheduleOwner, ScheduleRun, ScheduleTerms, ScheduleView };
export type { TaskUsage, UsageQuery, UsageSum } from "./usage.js";
export type { BulkOptions, BulkResult, NotifyOptions, Rule, RuleView, Tags, TaskFilter, TaskView };

/** The options of `submit`. Those of a turn need a `conversation`. */
export interface SubmitOptions extends TaskOptions, TurnOptions {
  /** Makes the task a turn of the conversation with this name. */
  conversation?: string;
  /** The end user that the task is for. */
  user?: string;
}

/** What an end user's token allows and says. */
export interface TokenOptions {
  /** The capabilities or agents' ids that the user may address. */
  targets: string[];
  /** What the worker finds in `task.claims`. */
  claims?: Fields;
  /** The tags that the end user's tasks get. */
  tags?: Tags;
  /** Default: an hour. */
  expiresInMs?: number;
}

/** Submits tasks and reads their answers. */
export class Client {
  readonly #api: Api;

  /** The default key is `MUSTER_CLIENT_KEY` or else `MUSTER_KEY`, from the environment or ./.env. */
  constructor(options: ConnectionOptions = {}) {
    this.#api = new Api(options, "MUSTER_CLIENT_KEY");
  }

  /** Submits a task to a task type, a capability, an agent or a deal. */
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
    const { target, type, options } = addressed(callee, given);
    if (conversation !== undefined)
      return this.conversation(conversation, { user }).addTurn(input, type ?? target, options);
    const request = taskRequest(target, input, { external_client: user, ...options }, Boolean(type));
    const task = await this.#api.request<TaskView>("POST", "/api/v1/tasks", await withProviderId(this.#api, request));
    return TaskHandle.submitted(this.#api, task, options, type);
  }

  /** An earlier task. With its `type`, its result is parsed. */
  task<In extends Schema, Out extends Schema>(id: string, type: TaskType<In, Out>): TaskHandle<Parsed<Out>>;
  task(id: string): TaskHandle;
  task(id: string, type?: TaskType): TaskHandle {
    return new TaskHandle(this.#api, id, false, type);
  }

  /** The conversation of this name, an end user's or else the client's own. Its first turn creates it. */
  conversation(name: string, { user }: { user?: string | null | undefined } = {}): Conversation {
    return new Conversation(this.#api, name, user ?? undefined);
  }

  /**
   * An end user's conversations, or else the client's own, the one with the newest turn first. With `search`, only those
   * whose title has all its words. It gives 100 unless `limit` says otherwise.
   */
  async conversations({
    user,
    search,
    limit = 100,
  }: {
    user?: string | null | undefined;
    search?: string | undefined;
    limit?: number | undefined;
  } = {}): Promise<ConversationView[]> {
    const query = new URLSearchParams();
    if (user !== undefined && user !== null) query.set("external_client", user);
    if (search) query.set("search", search);
    return this.#api.list(`/api/v1/conversations?${query.toString()}`, limit);
  }

  /** Stores a file, for a message's `files` or for an input. It expires after a day unless a task gets it. */
  upload(data: FileData, options?: UploadOptions): Promise<StoredFile> {
    return new Transfers(this.#api).upload(data, options);
  }

  /** The content of a stored file, or of one in a `data:` URL. */
  read(file: FileLike): Promise<Uint8Array<ArrayBuffer>> {
    return new Transfers(this.#api).read(file);
  }

  /** Like `read`, but in pieces. */
  readStream(file: FileLike): AsyncGenerator<Uint8Array, void> {
    return new Transfers(this.#api).readStream(file);
  }

  /** Writes a file to a path, which gets all of it or nothing. */
  download(file: FileLike, path: string): Promise<void> {
    return new Transfers(this.#api).download(file, path);
  }

  /** A signed address, which needs no key. A link or `data:` URL that Muster does not store is its own address. */
  fileUrl(file: FileLike, options?: FileUrlOptions): Promise<string> {
    return new Transfers(this.#api).url(file, options);
  }

  /** The newest tasks that match a filter; 100 unless `limit` says otherwise. */
  tasks(options: TaskListOptions = {}): Promise<TaskView[]> {
    return listTasks(this.#api, options);
  }

  /** The questions that wait for staff in this client's tasks and their descendants, newest task first. */
  questions(filter: QuestionFilter = {}): Promise<OpenQuestion[]> {
    return listQuestions(this.#api, filter);
  }

  /** Acts on all of this client's tasks that match, and is safe to repeat. */
  bulk(action: "retry" | "cancel" | "answer", options: BulkOptions): Promise<BulkResult> {
    return bulk(this.#api, action, options);
  }

  /**
   * Sends an event to this client's tasks with these tags that are open or await a retry, and counts them. With a `key` it
   * is safe to repeat. Throws `Conflict` at its end if a task has refused the event.
   */
  notify(tags: Tags, name: string, body?: unknown, options: NotifyOptions = {}): Promise<number> {
    return notify(this.#api, tags, eventRequest(name, body, options));
  }

  /** Creates or replaces a rule of this client's owner. */
  async rule(name: string, rule: Rule): Promise<RuleView> {
    return declare(this.#api, pathOf("rules", name), { ...rule, match: explicitEntries(rule.match) });
  }

  /** The owner's rules, each with its use. */
  rules(): Promise<RuleView[]> {
    return this.#api.request("GET", "/api/v1/rules");
  }

  /** Deletes a rule, if there is one of that name. */
  async deleteRule(name: string): Promise<void> {
    try {
      await this.#api.request("DELETE", pathOf("rules", name));
    } catch (error) {
      if (!(error instanceof NotFound) || error.code !== "not_found") throw error;
    }
  }

  /** Creates or replaces a schedule. The same timing keeps its next time. */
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
    const request = scheduleRequest(target, input, { ...terms, conversation });
    return declare(this.#api, pathOf("schedules", name) + queryOf({ user }), request);
  }

  /** An end user's schedules, or else the client's own, sorted by name. */
  schedules(owner: ScheduleOwner = {}): Promise<ScheduleView[]> {
    return listSchedules(this.#api, `/api/v1/schedules${queryOf(owner)}`);
  }

  /** One schedule of an end user, or else of the client. */
  async getSchedule(name: string, owner: ScheduleOwner = {}): Promise<ScheduleView> {
    return this.#api.request("GET", pathOf("schedules", name) + queryOf(owner));
  }

  /** Pauses a schedule. It stays paused when it is declared again. */
  async pauseSchedule(name: string, owner: ScheduleOwner = {}): Promise<ScheduleView> {
    return this.#api.request("PATCH", pathOf("schedules", name) + queryOf(owner), { paused: true });
  }

  /** Ends a schedule's pause. */
  async resumeSchedule(name: string, owner: ScheduleOwner = {}): Promise<ScheduleView> {
    return this.#api.request("PATCH", pathOf("schedules", name) + queryOf(owner), { paused: false });
  }

  /** Runs a schedule now, even a paused one. */
  async runSchedule(name: string, owner: ScheduleOwner = {}): Promise<ScheduleRun> {
    const path = `${pathOf("schedules", name)}/run${queryOf(owner)}`;
    return this.#api.request("POST", path, { idempotency_key: randomKey() });
  }

  /** Deletes a schedule, and returns whether there was one. The tasks that it has started go on. */
  async deleteSchedule(name: string, owner: ScheduleOwner = {}): Promise<boolean> {
    return deleteSchedule(this.#api, pathOf("schedules", name) + queryOf(owner));
  }

  /** Sums of what the owner's tasks have used. */
  usage(query: UsageQuery = {}): Promise<UsageSum[]> {
    return usageSums(this.#api, query);
  }

  /** Finds the agents with this capability. Those that are online come first. */
  discover(capability: string, filters: DiscoverOptions = {}): Promise<DiscoveredAgent[]> {
    return discover(this.#api, capability, filters);
  }

  /** Yields the agents that are online, and then each that comes or goes. Meanwhile this client's agent is online too. */
  watchAgents(options: WatchOptions = {}): AsyncGenerator<AgentChange, void> {
    return watchAgents(this.#api, options);
  }

  /** Sends an agent a message, and returns its id. A string is sent as `{text}`. With a `key` it is safe to repeat. */
  send(
    agent: AgentTarget,
    type: string,
    payload?: unknown,
    { key }: { key?: string | undefined } = {},
  ): Promise<string> {
    return sendMessage(this.#api, agent, type, payload, key ?? randomKey());
  }

  /** The money of this client's agent. */
  balance(): Promise<Balance> {
    return this.#api.request("GET", "/api/v1/ledger/balance");
  }

  /** The totals of this client's agent: its tasks, messages and revenue. */
  analytics({ period = "24h" }: AnalyticsOptions = {}): Promise<Analytics> {
    return this.#api.request("GET", `/api/v1/analytics/agents/me/metrics?period=${encodeURIComponent(period)}`);
  }

  /** Creates a team of this client's agent and these members. */
  async createTeam(name: string, members: readonly AgentTarget[] = []): Promise<Team> {
    const ids = await Promise.all(members.map((member) => agentId(this.#api, member)));
    return this.#api.request("POST", "/api/v1/teams", { name, members: ids, idempotency_key: randomKey() });
  }

  /** A token with which an end user's page converses with these targets. */
  async userToken(user: string, { targets, claims, tags, expiresInMs = 3_600_000 }: TokenOptions): Promise<string> {
    if (!Array.isArray(targets))
      throw new TypeError('name the targets, as in userToken("u42", { targets: ["support"] })');
    const expiresInSec = Math.ceil(expiresInMs / 1_000);
    const body = explicitOptions({ peerId: user, targets, metadata: claims, tags, expiresInSec });
    try {
      return (await this.#api.request<{ token: string }>("POST", "/v1/tokens", body)).token;
    } catch (error) {
      if (!(error instanceof Unauthorized) || error.code === "unauthenticated") throw error;
      throw new Unauthorized(
        `Tokens need the key of an app's agent for end users, which \`muster init\` sets up. Muster said: ${error.message}`,
        error.code,
      );
    }
  }
}
