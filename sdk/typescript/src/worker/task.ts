// Defines the `task` object that a handler receives, and connects each of its methods to the operation that implements
// it.

import { pathOf } from "../client/http/api.js";
import { Attachments, type HistoryFiles } from "../client/history/attachments.js";
import type { DiscoveredAgent, DiscoverOptions } from "../client/agents/discovery.js";
import type { Refund, RefundOptions } from "../client/agents/refunds.js";
import { type FileLike, filesOf, type StoredFile, type TaskFile } from "../client/files/file-values.js";
import { type History, historyOf } from "../client/history/history.js";
import { referenceOnlyMessages, shorteningListeners } from "../client/history/normalization.js";
import { checkOptions } from "./attempt/new-mistakes.js";
import type { Amount } from "../client/tasks/options.js";
import type { WorkerPart } from "../client/tasks/parts.js";
import type { ScheduleTerms, ScheduleView } from "../client/tasks/schedules.js";
import type { Accepted, Parsed, Schema } from "../client/typed/schema.js";
import type { AgentTarget, NegotiatedDeal, Target } from "../client/tasks/targets.js";
import type { TaskType } from "../client/typed/task-type.js";
import { FILE_URL_OPTIONS, type FileData, type FileUrlOptions, type UploadOptions } from "../client/files/transfers.js";
import { asText, type Dispute, type Fields, isFields, type Json, type Part, type Turn } from "../client/values.js";
import type { Attempt } from "./attempt/attempt.js";
import {
  deleteSchedule,
  post,
  type PostOptions,
  schedule,
  schedules,
  setTitle,
  start,
} from "./operations/background.js";
import { call, type CallOptions, map, type MapOptions, type MapResult } from "./operations/calls.js";
import { charge } from "./deals/charges.js";
import { type Cleanup, defer, type DeferOptions, outcomeOf, type TaskOutcome } from "./operations/cleanups.js";
import { listFormatFor } from "../old-records/message-lists.js";
import { earlierIdsOf } from "./replay/earlier-ids.js";
import { checkedDepth, checkedJson, checkedString } from "./replay/encoding.js";
import { awaitedLater, libraryFatal } from "./errors.js";
import { receive, type ReceiveOptions, type TaskEvent, url } from "./operations/events.js";
import type { Peer } from "../client/channels/events.js";
import { discover, peers, publish, send, senderOf, sendToPeer } from "./operations/messaging.js";
import { negotiate, type NegotiateOptions } from "./deals/negotiations.js";
import { ask } from "./operations/questions.js";
import { acquire, useFromApplication, type UsedAmounts } from "./operations/usage.js";
import { race } from "./operations/races.js";
import { keepState, readState } from "./operations/turn-states.js";
import { currentStep, handlerStep, idempotencyKey, type StepOptions } from "./operations/steps.js";
import type { StopReason } from "./attempt/stop-reason.js";
import { type Undoing, undoingOf } from "./operations/undos.js";
import { transfersOf, upload } from "./operations/uploads.js";
import { accept, dispute, refund, withdrawDispute } from "./deals/refunds.js";
import { vote, type VoteOptions } from "./deals/votes.js";
import { messages, sleep } from "./operations/waits.js";

const QUESTION_OPTIONS = ["id", "to", "default", "timeoutMs"];

/** The options of `ask` and `approve`. */
export interface QuestionOptions<Answer> {
  /** The id that clients use to answer the question. By default, the id is derived from the content of the question. */
  id?: string;
  /**
   * Specifies who can answer the question. If the value is "owner", the staff or backend that submitted the task must
   * answer. The end user can neither answer nor read the question. If it is "provider", the owner of the worker's own
   * agent must answer, and no other owner sees the question. On another owner's task, "owner" is an error: use
   * "provider", or "customer" to ask that owner's staff.
   */
  to?: "client" | "owner" | "customer" | "provider";
  /**
   * The answer to use if nobody answers within `timeoutMs` (7 days by default). If you do not set a default answer, the
   * task fails when the question expires.
   */
  default?: Answer;
  timeoutMs?: number;
}

/**
 * The type of a value after it has been recorded as a step's result. For example, a `URL` becomes a string, but a
 * `Date` or a `Map` keeps its class. A value that would lose all of its content, such as a `Response`, fails the step.
 */
export type Stored<T> = 0 extends 1 & T
  ? T
  : T extends ArrayBufferView | ArrayBuffer | Date
    ? T
    : T extends Map<infer Key, infer Value>
      ? Map<Stored<Key>, Stored<Value>>
      : T extends Set<infer Item>
        ? Set<Stored<Item>>
        : T extends { toJSON(): infer Form }
          ? Form
          : T extends object
            ? { [Name in keyof T]: Stored<T[Name]> }
            : T;

/**
 * The object that a handler receives. This object contains the task's input, and has methods to write output, ask
 * questions and wait.
 *
 * After a long wait or a worker crash, Muster runs the handler again from the beginning. This is called a replay. Code
 * outside `step` can therefore run more than once.
 */
export interface WorkerTask<Input = Json> {
  /** The id of the task. A retry is a new task, which has a new id. */
  id: string;
  /**
   * An id that stays the same across retries. It is the id of the first task that this task retries, or the task's own
   * id. Use it as a reference in a child's input or in another system.
   */
  workId: string;
  /** The input that the client submitted. */
  input: Input;
  /** The `text` field of the input. If the whole input is a string, `task.text` is that string. */
  text: string;
  /** The `options` that the client submitted. */
  options: Json;
  /**
   * The files that are attached to this turn's message. For a task outside a conversation, the list contains all files
   * in the input.
   */
  files: TaskFile[];
  /**
   * The number of the current attempt, starting at 1. The number also increases when the task resumes after being
   * parked.
   */
  readonly attempt: number;
  /**
   * The id of the end user that the task belongs to. It is null if another owner's agent submitted the task, unless
   * your agent's `takes_work_from` lists that agent. The value is then in `clientUser`.
   */
  user: string | null;
  /**
   * The custom values (`claims`) that your backend put in the end user's token. The end user cannot forge these values,
   * so you can use them for authorization. Like `user`, they are empty for another owner's task.
   */
  claims: Fields;
  /**
   * The end user that the client has named, whoever owns the client, or null if there is no end user. `client` is the
   * id of the agent that submitted the task. Another owner's agent can choose `id` and `claims` freely.
   */
  clientUser: { client: string; id: string | null; claims: Fields } | null;
  /** The custom metadata that the client attached to the task. */
  metadata: Json;
  /** The tags of the task. Tags come from the client, the parent task or the end user's token. */
  tags: Record<string, string>;
  /** The name of the conversation, if this task is a conversation turn. */
  conversation: string | null;
  /**
   * True if this turn's message is hidden from the end user. Your code sends hidden messages with
   * `Conversation.instruct`, `task.post` or a schedule.
   */
  isInstruction: boolean;
  /** The name of the schedule that started this task, and the scheduled start time. */
  scheduledBy: { name: string; dueAt: Date } | null;
  /**
   * The id of the agent that submitted the task. Tasks for `worker.on` handlers are a special case: Muster creates them
   * automatically, and sets this field to the id of the worker's own agent. To find out who sent the message, read
   * `task.sender` instead.
   */
  client: string;
  /** The price that the client pays when the task completes, as a decimal string. */
  price: string | null;
  /**
   * The maximum total that the handler can bill with `task.charge`, as a decimal string. A task and its retries share
   * one maximum. For example, suppose that the maximum is 5, and a task charges 2 and then fails. The retry can charge
   * at most 3.
   */
  upTo: string | null;
  /**
   * The id of the agent that sent the message, made the offer or opened the vote. This field is set only in handlers
   * that you register with `Worker.on`. It is null for a direct message from a peer that is not an agent.
   */
  sender: string | null;
  /** In the handler for `"direct"`: the sender's peer id, which you can pass to `task.sendToPeer`. */
  peer: string | null;
  /** In the handler for `"direct"`: the `peerMetadata` of the sender's token. It is empty if the sender is an agent. */
  peerMetadata: Fields;
  /** The id of the message that this task handles. It is set only in message handlers. */
  messageId: string | null;
  /** Aborted when the task is cancelled, parked or taken over by another worker. */
  signal: AbortSignal;
  /**
   * The reason why `signal` was aborted, or null if it has not been aborted. The value changes while the handler runs,
   * so read `task.stopReason` each time you need it.
   */
  readonly stopReason: StopReason | null;
  /**
   * True if a different worker ran the previous attempt. In a new conversation turn, the value is true if a different
   * worker ran the previous turn. Local files that the handler wrote earlier may then be missing. Muster tells workers
   * apart by their `name` option.
   */
  moved: boolean;
  /**
   * Tells a cleanup task how the original task ended. The original task is the one that called `task.defer`. The field
   * contains that task's final status, and its result or error. Outside a cleanup task, the field is null.
   */
  outcome: TaskOutcome | null;
  /**
   * Tells an undo task which step to reverse. An undo task is one that a step has named in its `undo` option. The field
   * contains the step's idempotency key, and its result if the step finished. In any other task, the field is null.
   *
   * ```ts
   * worker.task("undo-charge", (task) => {
   *   console.log("Refunding the charge with the key", task.undoing?.key);
   * });
   * ```
   */
  undoing: Undoing | null;
  /** Appends text to the task's output stream. The call waits only if the send buffer is full. */
  write: (text: string | null | undefined) => Promise<void>;
  /** Appends a structured part to the task's output stream, such as `{"type": "reasoning", "text": "..."}`. */
  part: {
    (part: WorkerPart): Promise<void>;
    /**
     * This overload accepts a part whose `type` is not a known literal at compile time, such as a `string` variable.
     */
    <const Unknown extends { type: string }>(
      part: Unknown & (Part["type"] extends Unknown["type"] ? unknown : never),
    ): Promise<void>;
  };
  /**
   * Returns the conversation history, including the message of the current turn. To get only the turns that follow a
   * particular turn, pass `{ after: turnId }`. Pass `last: 5` to get at most five earlier turns.
   *
   * With `after`, the history lacks the system messages of the first turn. To get them, call `system()` on the result
   * of `history({ last: 0 })`.
   */
  history: (options?: { after?: string | undefined; last?: number | undefined } & HistoryFiles) => Promise<History>;
  /** Returns the content of a stored file or a `data:` URL. External URLs are rejected. */
  read: (file: FileLike) => Promise<Uint8Array<ArrayBuffer>>;
  /** Yields the content of a stored file or a `data:` URL in chunks. */
  readStream: (file: FileLike) => AsyncGenerator<Uint8Array, void>;
  /** Downloads a file to `path`. The write is atomic, so a failed download does not leave a partial file. */
  download: (file: FileLike, path: string) => Promise<void>;
  /**
   * Uploads a file and adds it to the task's output stream. The upload is recorded as a step, so a replay returns the
   * file that was already uploaded.
   */
  file: (data: FileData, options?: UploadOptions) => Promise<StoredFile>;
  /** Uploads a file. Unlike `task.file`, this method does not add the file to the task's output stream. */
  upload: (data: FileData, options?: UploadOptions) => Promise<StoredFile>;
  /**
   * Returns a signed URL from which anyone can download the file without credentials. By default, the URL is valid for
   * one hour. If you pass a file that is not stored in Muster, such as an external link, the method returns the file's
   * existing URL.
   */
  fileUrl: (file: FileLike, options?: FileUrlOptions) => Promise<string>;
  /**
   * Returns the latest value that an earlier turn of this conversation saved with `task.keep`. A value that was saved
   * by a failed or cancelled turn is ignored. Returns `{}` if no state was saved.
   */
  state: <State = Fields>(name?: string) => Promise<Partial<State>>;
  /**
   * Saves a JSON value that later turns can read with `task.state`. The value is stored only if this turn completes.
   * In a task that is not a turn, such as the child of a turn, nothing is stored. A child or scheduled task then
   * fails, and for other tasks the worker logs a warning.
   */
  keep: (state: unknown, name?: string) => void;
  /**
   * Runs a function as a durable step, and records its result.
   *
   * During a replay, `task.step` returns the recorded result instead of calling your function again. If you pass a
   * `schema`, the result is parsed with that schema in the first run and in every replay.
   *
   * ```ts
   * worker.task("ticket", async (task) => {
   *   const ticketId = await task.step("create id", () => crypto.randomUUID());
   *   return `Created ticket ${ticketId}`;
   * });
   * ```
   */
  step: {
    <Output, Args extends unknown[]>(
      options: StepOptions & { schema: Schema<Output> },
      work: (...args: Args) => unknown,
      ...args: Args
    ): Promise<Output>;
    <Result, Args extends unknown[]>(
      name: string | StepOptions,
      work: (...args: Args) => Result,
      ...args: Args
    ): Promise<Stored<Awaited<Result>>>;
  };
  /**
   * Returns an idempotency key for the current step. For example, you can pass the key to a payment API. The key is the
   * same in every attempt and retry, but it can change if you pass `from` to `retry`. Call this method inside a step.
   */
  idempotencyKey: () => Promise<string>;
  /**
   * Records usage, as in `use({ tokens: 1840, cost: "0.012" })`. Call this method inside the step that does the work,
   * such as the step that calls the model. Outside steps, the usage counts again in every replay.
   */
  use: (amounts: UsedAmounts) => Promise<void>;
  /**
   * Waits for capacity under your rate limits. For example, `task.acquire({ tokens: 1000 })` waits until 1,000 tokens
   * are available, and then counts them as used. You define rate limits with `Client.rule`.
   *
   * Call `task.acquire` inside the step that does the work. If a rate limit causes a long wait, Muster parks the task.
   */
  acquire: (amounts: UsedAmounts) => Promise<void>;
  /**
   * Returns an abort signal for the current step. The returned signal is aborted when the step times out or
   * `task.signal` is aborted. Inside `task.race`, the signal is also aborted when the step loses the race. Call this
   * method inside a step.
   */
  stepSignal: () => AbortSignal;
  /**
   * Asks a person for approval, and returns true if the person approves.
   *
   * Muster presents every approval as a request to allow a tool call. By default, `task.approve` therefore writes a
   * `tool_call` part to the task's stream. If you have already written the tool call yourself, pass its id, as in
   * `{ call: "call_1" }`.
   *
   * ```ts
   * worker.task("refund", async (task) => {
   *   const approved = await task.approve("Refund this order?", { timeoutMs: 3_600_000, default: false });
   *   return approved ? "Approved" : "Denied";
   * });
   * ```
   */
  approve: (prompt: string, options?: QuestionOptions<boolean> & { call?: string }) => Promise<boolean>;
  /**
   * Asks a person a question, and returns the answer. `schema` is a JSON Schema that describes the expected answer. If
   * the schema is a boolean, a number or an enum, Muster converts the answer to that type. An answer that does not
   * match the schema is rejected, and the question stays open.
   *
   * ```ts
   * worker.task("greet", async (task) => {
   *   const name = await task.ask("What is your name?", { schema: { type: "string" } });
   *   return `Hello, ${name}!`;
   * });
   * ```
   */
  ask: <Answer = Json>(prompt: string, options?: QuestionOptions<Answer> & { schema?: object }) => Promise<Answer>;
  /**
   * Runs a child task and returns its result.
   *
   * If the child returns no result, `task.call` returns the text that the child wrote. It throws `TaskFailed` if the
   * child fails or is cancelled.
   *
   * ```ts
   * worker.task("headline", async (task) => {
   *   const title = await task.call("shout", task.text);
   *   return `# ${title}`;
   * });
   * ```
   */
  call: {
    <In extends Schema, Out extends Schema>(
      target: TaskType<In, Out>,
      input: Accepted<In>,
      options?: CallOptions,
    ): Promise<Parsed<Out>>;
    <Output = Json>(target: Target, input?: unknown, options?: CallOptions): Promise<Output>;
  };
  /**
   * Runs one child task for each input, and yields each result or error as soon as that child ends. At most `limit`
   * children run at the same time. A failed child throws nothing, so check each result's `error`.
   *
   * ```ts
   * worker.task("shout-all", async (task) => {
   *   const entries = [];
   *   for await (const { input, output, error } of task.map("shout", task.text.split(" "), { limit: 5 })) {
   *     if (error) throw error;
   *     entries.push([input, output]);
   *   }
   *   return Object.fromEntries(entries);
   * });
   * ```
   */
  map: {
    <In extends Schema, Out extends Schema>(
      target: TaskType<In, Out>,
      inputs: Iterable<Accepted<In>>,
      options?: MapOptions,
    ): AsyncGenerator<MapResult<Accepted<In>, Parsed<Out>>, void>;
    <Output = Json, Item = unknown>(
      target: Target,
      inputs: Iterable<Item>,
      options?: MapOptions,
    ): AsyncGenerator<MapResult<Item, Output>, void>;
  };
  /**
   * Starts a child task in the background, and returns its id without waiting for the result. The child keeps running
   * after this task completes.
   */
  start: {
    <In extends Schema, Out extends Schema>(
      target: TaskType<In, Out>,
      input: Accepted<In>,
      options?: CallOptions,
    ): Promise<string>;
    (target: Target, input?: unknown, options?: CallOptions): Promise<string>;
  };
  /**
   * Registers a cleanup task, which Muster submits when this task ends.
   *
   * The cleanup runs even if the task that called `task.defer` is cancelled while parked. Multiple cleanups run in
   * reverse order of registration. The cleanup handler can read the original task's result or error from
   * `task.outcome`.
   *
   * ```ts
   * worker.task("book", async (task) => {
   *   await task.defer("release-seat", { seat: "12A" });
   *   return task.approve("Book seat 12A?");
   * });
   *
   * worker.task("release-seat", (task) => {
   *   console.log("Releasing", task.input.seat, "after the task", task.outcome?.status);
   * });
   * ```
   */
  defer: {
    <In extends Schema, Out extends Schema>(
      target: TaskType<In, Out>,
      input: Accepted<In>,
      options?: DeferOptions,
    ): Promise<Cleanup>;
    (capability: string, input?: unknown, options?: DeferOptions): Promise<Cleanup>;
  };
  /**
   * Starts a conversation turn with a message that is hidden from the end user. The `instruction` argument is that
   * message, such as "Tell the user that the report is ready". The end user sees only the answer.
   *
   * By default, `task.post` adds the new turn to this task's conversation. In a child task, it uses the root task's
   * conversation. Pass `conversation` to choose a different conversation.
   *
   * Unless you pass `budget`, the new turn gets a fresh budget of the same size as this task's.
   */
  post: {
    <In extends Schema, Out extends Schema>(
      input: Accepted<In>,
      options: PostOptions & { target: TaskType<In, Out> },
    ): Promise<void>;
    (instruction: unknown, options?: PostOptions & { target?: string }): Promise<void>;
  };
  /**
   * Sets the title of this task's conversation. If you call this method in a child task, the method uses the root
   * task's conversation. Surrounding whitespace is removed, and the title is truncated to 200 characters.
   */
  setTitle: (title: string) => Promise<void>;
  /**
   * Creates or replaces a schedule for this task's end user. By default, each scheduled run adds a turn to this task's
   * conversation. Pass `conversation: null` to create standalone tasks instead.
   *
   * A schedule for a conversation is named within that conversation, so it never replaces another conversation's.
   *
   * Unless you pass `budget`, each run gets a fresh budget of the same size as this task's.
   */
  schedule: {
    <In extends Schema, Out extends Schema>(
      name: string,
      target: TaskType<In, Out>,
      input: Accepted<In>,
      terms: ScheduleTerms,
    ): Promise<ScheduleView>;
    (name: string, target: string, input: unknown, terms: ScheduleTerms): Promise<ScheduleView>;
  };
  /** Returns the schedules of this task's end user, sorted by name. */
  schedules: () => Promise<ScheduleView[]>;
  /**
   * Deletes a schedule of this task's end user, and returns whether the schedule existed. In a conversation, a name
   * never selects another conversation's schedule. Pass that schedule's `id` instead.
   */
  deleteSchedule: (name: string) => Promise<boolean>;
  /**
   * Runs several named operations concurrently, and returns the name and result of the first to finish. Each operation
   * is called a branch. For example, one branch can wait for an approval while another branch sleeps for an hour. As
   * soon as one branch finishes, the other branches stop waiting: Muster cancels their open questions, child tasks and
   * sleeps. An event that a losing branch has received goes back to the next `receive`.
   */
  race: <Branches extends Record<string, () => unknown>>(
    branches: Branches,
    options?: { id?: string },
  ) => Promise<
    { [Name in keyof Branches]: { name: Name; value: Stored<Awaited<ReturnType<Branches[Name]>>> } }[keyof Branches]
  >;
  /**
   * Pauses the task for `ms` milliseconds. During a long sleep, the task is parked and does not occupy a worker.
   *
   * ```ts
   * worker.task("remind", async (task) => {
   *   await task.sleep(3 * 24 * 60 * 60 * 1000);
   *   return `Reminder: ${task.text}`;
   * });
   * ```
   */
  sleep: (ms: number) => Promise<void>;
  /**
   * Waits for the next event with this name, and returns it. Events that arrived before this call are also delivered.
   *
   * If no event arrives within `timeoutMs`, `task.receive` throws `TimedOut`. To get a fallback value instead of the
   * error, set the `default` option.
   *
   * Without `timeoutMs`, the wait lasts until the task's deadline.
   */
  receive: {
    <Body = Json, Default = null>(
      name: string,
      options: { timeoutMs: number; default: Default },
    ): Promise<TaskEvent<Body> | Default>;
    <Body = Json>(name: string, options?: { timeoutMs?: number }): Promise<TaskEvent<Body>>;
  };
  /**
   * Returns a secret callback URL. When another system sends a POST request to the URL, this task receives an event
   * with the given name. Wait for the event with `task.receive(name)`.
   */
  url: (name: string) => Promise<string>;
  /**
   * Yields steering messages, which users send while the task is running. With `wait: false`, the method yields only
   * the messages that have already arrived, and then stops.
   */
  messages: (options?: { wait?: boolean }) => AsyncGenerator<string, void>;
  /**
   * Returns the agents that have this capability and match the filters. The search is recorded as a step, so a replay
   * returns the same list.
   *
   * ```ts
   * worker.task("find-writers", async (task) => {
   *   const writers = await task.discover("write", { online: true, maxPrice: "5" });
   *   return writers.map((writer) => writer.name);
   * });
   * ```
   */
  discover: (capability: string, filters?: DiscoverOptions) => Promise<DiscoveredAgent[]>;
  /**
   * Sends a message to an agent exactly once, and returns the message id. A string payload is sent as
   * `{"text": payload}`.
   *
   * ```ts
   * worker.task("thank", async (task) => {
   *   await task.send(task.input.agentId, "note", "Thank you!");
   * });
   * ```
   */
  send: (agent: AgentTarget, type: string, payload?: unknown) => Promise<string>;
  /**
   * Returns money to the buyer of an ended task that this agent has run, exactly once. Pass a `key` if several tasks
   * might make the same refund.
   */
  refund: (taskId: string, options?: RefundOptions) => Promise<Refund>;
  /** Accepts the result of a task that this agent has bought, which pays the seller before `review_ms` is over. */
  accept: (taskId: string) => Promise<void>;
  /** Disputes the result of a task that this agent has bought. See `Client.dispute`. */
  dispute: (taskId: string, reason: string) => Promise<Dispute>;
  /** Withdraws the dispute of a task, which pays the seller immediately. */
  withdrawDispute: (taskId: string) => Promise<Dispute>;
  /**
   * Publishes data to a realtime channel. The worker's agent needs access to the app that owns the channel. To grant
   * access, run `muster app bind`.
   *
   * A crash of the worker does not repeat the message.
   */
  publish: (channel: string, data: unknown) => Promise<void>;
  /**
   * Sends a direct message to one peer of the realtime channels, such as `task.peer`. The step fails with the code
   * `peer_not_found` if the peer is not connected, unless it is an agent.
   *
   * A crash of the worker does not repeat the message.
   */
  sendToPeer: (peerId: string | null, data: unknown) => Promise<void>;
  /** Returns the peers that are subscribed to a realtime channel. A replay returns the same list. */
  peers: (channel: string) => Promise<Peer[]>;
  /**
   * Negotiates a price with an agent, and returns the signed deal. Throws `NoDeal` if the seller will not deal for any
   * reason, or if there is no agreement within `timeoutMs`.
   *
   * The `offer` option of `task.negotiate` is the first price to propose, and the `limit` option is the highest price
   * to accept. By default, `limit` equals `offer`. To hire the agent, pass the returned deal to `task.call`.
   *
   * ```ts
   * worker.task("hire-writer", async (task) => {
   *   const [writer] = await task.discover("write", { online: true });
   *   const deal = await task.negotiate(writer, { offer: "2", limit: "3" });
   *   return task.call(deal, task.text);
   * });
   * ```
   */
  negotiate: (agent: AgentTarget, options: NegotiateOptions) => Promise<NegotiatedDeal>;
  /**
   * Asks a team to vote, and returns the option with the most votes. Returns null if there is a tie or all abstain.
   *
   * The `team` argument of `task.vote` is the name or id of the team. The vote ends when all members have voted or the
   * timeout expires. The default timeout is one day.
   *
   * If ballots are missing that could have changed the result, the call throws `Fatal` with the code `vote_incomplete`,
   * whose `cause.details` have the `tally`. With `quorum`, that many ballots are enough for a result.
   */
  vote: <const Option extends string>(
    team: string,
    question: string,
    options: readonly Option[],
    settings?: VoteOptions,
  ) => Promise<Option | null>;
  /**
   * Transfers the amount from the task's client to the worker's agent. A replay does not charge again. If it passes a
   * different amount, it does not match, and goes no further.
   *
   * The client limits the total of a task's charges with the `up_to` option. `task.charge` throws `Fatal` if a charge
   * would exceed that limit.
   *
   * ```ts
   * worker.task("count-words", async (task) => {
   *   await task.charge("0.10");
   *   return task.text.split(" ").length;
   * });
   * ```
   */
  charge: (amount: Amount) => Promise<void>;
}

function checkedPart(value: unknown): Part {
  const part = checkedJson("a part", value);
  if (!isFields(part) || typeof part.type !== "string" || part.type === "step") {
    throw libraryFatal(
      "a part must be an object with a `type` field. The type must not be 'step', because that type is " +
        "reserved for task.step()",
    );
  }

  if (part.type === "text" || part.type === "reasoning") part.text = checkedString("a text", part.text ?? "");
  part.arguments &&= asText(part.arguments);
  return checkedDepth("a part", part as Part);
}

/**
 * Lets the framework integrations find the attempt (the current run of the handler) behind a task object. The key is
 * the task's abort signal.
 * @internal
 */
export const attempts = new WeakMap<object, Attempt>();

/** @internal */
export const attemptOf = ({ signal }: WorkerTask): Attempt => attempts.get(signal) as Attempt;

/** @internal */
export function attachmentsOf(attempt: Attempt, options?: HistoryFiles): Attachments {
  return new Attachments(transfersOf(attempt), options, listFormatFor(attempt.replay.records.lowestFormat));
}

/**
 * `editTurns` runs before the files are loaded, so the files that it removes use none of the size limit.
 * @internal
 */
export async function readHistory(
  attempt: Attempt,
  { after, last }: { after?: string | undefined; last?: number | undefined },
  attachments: Attachments,
  editTurns = (turns: Turn[]): Turn[] => turns,
): Promise<History> {
  const { api } = attempt;
  const { id } = attempt.task;
  const bounds = { ...(after && { after }), ...(last !== undefined && { last: String(last) }) };
  const query = new URLSearchParams({ ...bounds, ...attachments.query });
  const storedTurns = await api.turns(`${pathOf("tasks", id)}/history?${String(query)}`);
  const turns = await attachments.loadTurns(editTurns(storedTurns));
  const history = historyOf(
    turns.map((turn) => (turn.id === id ? { ...turn, parts: [] } : turn)),
    attachments.format,
  );

  const warn = (): void => attempt.warn("history_shortened");
  for (const message of history) {
    shorteningListeners.set(message, warn);
    if (attachments.wantsReferences) referenceOnlyMessages.add(message);
  }
  return history;
}

/** @internal */
export function createWorkerTask(attempt: Attempt): WorkerTask<unknown> {
  // Use the signal as the key instead of the task object. The lookup then also works for a copy of the task object,
  // which has the same signal.
  attempts.set(attempt.signal, attempt);
  const { id, input, external_client, claims, metadata, tags, is_instruction, schedule: startedBy } = attempt.task;
  const { client_agent_id, price, up_to, trigger } = attempt.task;
  const fields = isFields(input) ? input : { text: input };
  const clientUser = { client: client_agent_id ?? "", id: external_client ?? null, claims: claims ?? {} };

  const task: WorkerTask<unknown> = {
    id,
    workId: earlierIdsOf(attempt.task)[0] ?? id,
    input,
    text: typeof fields.text === "string" ? fields.text : "",
    options: fields.options ?? {},
    files: filesOf(input),
    get attempt() {
      return attempt.claim.attempt;
    },
    user: attempt.hasUntrustedUser ? null : clientUser.id,
    claims: attempt.hasUntrustedUser ? {} : clientUser.claims,
    clientUser: external_client || claims ? clientUser : null,
    metadata: metadata ?? {},
    tags: tags ?? {},
    conversation: attempt.conversation,
    isInstruction: is_instruction ?? false,
    scheduledBy: startedBy ? { name: startedBy.name, dueAt: new Date(startedBy.due_at) } : null,
    client: client_agent_id ?? "",
    price: price ?? null,
    upTo: up_to ?? null,
    ...senderOf(attempt),
    messageId: trigger?.message_id ?? null,
    signal: attempt.signal,
    get stopReason() {
      return attempt.stopReason;
    },
    moved: attempt.hasMoved,
    outcome: outcomeOf(attempt.task),
    undoing: undoingOf(attempt.task),
    write: (text) =>
      (text ?? "") === "" ? Promise.resolve() : attempt.write({ type: "text", text: checkedString("a text", text) }),
    part: (part: unknown) => attempt.write(checkedPart(part)),
    history: async (options = {}) => {
      checkOptions(attempt, "task.history()", options, ["after", "last", "files"]);
      return readHistory(attempt, options, attachmentsOf(attempt, options));
    },
    read: (file) => transfersOf(attempt).read(file),
    readStream: (file) => transfersOf(attempt).readStream(file),
    download: (file, path) => transfersOf(attempt).download(file, path),
    file: (data, options = {}) => awaitedLater(upload(attempt, data, options, true)),
    upload: (data, options = {}) => awaitedLater(upload(attempt, data, options, false)),
    fileUrl: (file, options) => {
      checkOptions(attempt, "task.fileUrl()", options, FILE_URL_OPTIONS);
      return transfersOf(attempt).url(file, options);
    },
    state: (name = "") => readState(attempt, name),
    keep: (state, name = "") => keepState(attempt, state, name),
    step: (name: string | StepOptions, work: (...args: unknown[]) => unknown, ...args: unknown[]) => {
      const options = (isFields(name) ? name : { name }) as StepOptions;
      if (typeof work !== "function") {
        // Do not reword this message. A task that is still waiting may have used the message in the input of a child
        // task. When the waiting task is replayed, it must build the same input again.
        throw libraryFatal(`step "${options.name}" needs a function, not the result of calling it`);
      }
      return awaitedLater<never>(
        handlerStep(attempt, options, attempt.transport.stepMocks?.get(options.name) ?? work, args),
      );
    },
    idempotencyKey: () => idempotencyKey(attempt),
    use: (amounts) => useFromApplication(attempt, amounts),
    acquire: (amounts) => awaitedLater(acquire(attempt, amounts)),
    stepSignal: () => attempt.signalOf(currentStep(attempt, "stepSignal")),
    approve: (prompt, options) => {
      checkOptions(attempt, "task.approve()", options, [...QUESTION_OPTIONS, "call"]);
      return awaitedLater(ask(attempt, { ...options, kind: "approval", prompt }));
    },
    ask: (prompt, options) => {
      checkOptions(attempt, "task.ask()", options, [...QUESTION_OPTIONS, "schema"]);
      return awaitedLater(ask(attempt, { ...options, kind: "input", prompt }));
    },
    call: (target: Target | TaskType, value?: unknown, options: CallOptions = {}) =>
      awaitedLater<never>(call(attempt, target, value, options)),
    map: (target: Target | TaskType, inputs: Iterable<unknown>, options: MapOptions = {}) =>
      map(attempt, target, inputs, options),
    start: (target: Target | TaskType, value?: unknown, options: CallOptions = {}) =>
      awaitedLater<string>(start(attempt, target, value, options)),
    defer: (target: string | TaskType, value?: unknown, options?: DeferOptions) =>
      awaitedLater<Cleanup>(defer(attempt, target, value, options ?? {})),
    post: (instruction: unknown, options: Parameters<typeof post>[2] = {}) =>
      awaitedLater<void>(post(attempt, instruction, options)),
    setTitle: (title) => awaitedLater(setTitle(attempt, title)),
    schedule: (name: string, target: string | TaskType, value: unknown, terms: ScheduleTerms = {}) =>
      awaitedLater<ScheduleView>(schedule(attempt, name, target, value, terms)),
    schedules: () => awaitedLater(schedules(attempt)),
    deleteSchedule: (name) => awaitedLater(deleteSchedule(attempt, name)),
    race: (branches, options) => {
      checkOptions(attempt, "task.race()", options, ["id"]);
      return awaitedLater(race(attempt, branches, options?.id));
    },
    sleep: (ms) => awaitedLater(sleep(attempt, ms)),
    receive: (name: string, options: ReceiveOptions = {}) => {
      checkOptions(attempt, "task.receive()", options, ["timeoutMs", "default"]);
      return awaitedLater<never>(receive(attempt, name, options));
    },
    url: (name) => awaitedLater(url(attempt, name)),
    messages: (options) => {
      checkOptions(attempt, "task.messages()", options, ["wait"]);
      return messages(attempt, options?.wait ?? true);
    },
    discover: (capability, filters = {}) => awaitedLater(discover(attempt, capability, filters)),
    send: (agent, type, payload) => awaitedLater(send(attempt, agent, type, payload)),
    refund: (taskId, options = {}) => awaitedLater(refund(attempt, taskId, options)),
    accept: (taskId) => awaitedLater(accept(attempt, taskId)),
    dispute: (taskId, reason) => awaitedLater(dispute(attempt, taskId, reason)),
    withdrawDispute: (taskId) => awaitedLater(withdrawDispute(attempt, taskId)),
    publish: (channel, data) => awaitedLater(publish(attempt, channel, data)),
    sendToPeer: (peerId, data) => awaitedLater(sendToPeer(attempt, peerId, data)),
    peers: (channel) => awaitedLater(peers(attempt, channel)),
    negotiate: (agent, options) => {
      checkOptions(attempt, "task.negotiate()", options, ["offer", "limit", "capability", "timeoutMs"]);
      return awaitedLater(negotiate(attempt, agent, options));
    },
    vote: (team, question, options, settings = {}) => {
      checkOptions(attempt, "task.vote()", settings, ["timeoutMs", "quorum"]);
      return awaitedLater(vote(attempt, team, question, options, settings));
    },
    charge: (amount) => awaitedLater(charge(attempt, amount)),
  };
  return task;
}

/**
 * Returns a handler's result. If the handler is a generator, this function also writes each item that it yields. The
 * loop cannot use `for await`, because that would drop the generator's return value.
 * @internal
 */
export async function outputOf(
  result: unknown,
  signal: AbortSignal,
  write: (item: unknown) => Promise<void>,
): Promise<unknown> {
  const isGenerator = Object.prototype.toString.call(result) === "[object Generator]";
  const iterator = isGenerator
    ? (result as Iterator<unknown>)
    : (result as Partial<AsyncIterable<unknown>> | null)?.[Symbol.asyncIterator]?.();
  if (!iterator) return result;

  try {
    for (;;) {
      signal.throwIfAborted();
      const next = await iterator.next();
      if (next.done) return next.value;
      await write(next.value);
    }
  } finally {
    await iterator.return?.();
  }
}
