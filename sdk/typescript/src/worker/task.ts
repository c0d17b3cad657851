// The task that a handler gets.

import { pathOf } from "../client/api.js";
import { Attachments, type HistoryFiles } from "../client/attachments.js";
import type { DiscoveredAgent, DiscoverOptions } from "../client/discovery.js";
import { type FileLike, filesOf, type StoredFile, type TaskFile } from "../client/file-values.js";
import { type History, historyOf } from "../client/history.js";
import type { Amount } from "../client/options.js";
import type { WorkerPart } from "../client/parts.js";
import type { ScheduleTerms, ScheduleView } from "../client/schedules.js";
import type { Accepted, Parsed, Schema } from "../client/schema.js";
import type { AgentTarget, Deal, Target } from "../client/targets.js";
import type { TaskType } from "../client/task-type.js";
import type { FileData, FileUrlOptions, UploadOptions } from "../client/transfers.js";
import { asText, type Fields, isFields, type Json, type Part } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import { deleteSchedule, post, type PostOptions, schedule, schedules, setTitle, start } from "./background.js";
import { call, type CallOptions, map, type MapOptions, type MapResult } from "./calls.js";
import { charge } from "./charges.js";
import { type Cleanup, defer, type DeferOptions, outcomeOf, type TaskOutcome } from "./cleanups.js";
import { checkedDepth, checkedJson, checkedString } from "./encoding.js";
import { awaitedLater, Fatal } from "./errors.js";
import { receive, type ReceiveOptions, type TaskEvent, url } from "./events.js";
import { discover, publish, send } from "./messaging.js";
import { negotiate, type NegotiateOptions } from "./negotiations.js";
import { ask } from "./questions.js";
import { acquire, use, type UsedAmounts } from "./meters.js";
import { race } from "./races.js";
import { keepState, readState } from "./states.js";
import { currentStep, idempotencyKey, step, type StepOptions } from "./steps.js";
import type { StopReason } from "./stop-reason.js";
import { transfersOf, upload } from "./uploads.js";
import { vote, type VoteOptions } from "./votes.js";
import { messages, sleep } from "./waits.js";

/** The options of `ask` and `approve`. */
export interface QuestionOptions<Answer> {
  /** The id under which the question is answered. By default it is derived from the question's content. */
  id?: string;
  /** Who may answer. `owner` excludes the end user. */
  to?: "client" | "owner";
  /** The answer after `timeoutMs`, which is 7 days by default. Without one the task fails then. */
  default?: Answer;
  timeoutMs?: number;
}

/** A value as it comes back from a record: a `Date`, for one, is a string. */
export type Stored<T> = 0 extends 1 & T
  ? T
  : T extends ArrayBufferView | ArrayBuffer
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
 * What a handler gets: the task's input, and the means to answer, ask and wait. After a wait or a lost worker the
 * handler runs again from its top, so code outside `step` may run twice.
 */
export interface WorkerTask<Input = Json> {
  id: string;
  /** What the caller has sent. */
  input: Input;
  /** `input.text`, or the input if that is a string. */
  text: string;
  /** The `options` that the caller has sent. */
  options: Json;
  /** The files of the turn's message, or those anywhere in a plain task's input. */
  files: TaskFile[];
  /** Counts the runs of the handler from 1, also those after a wait. */
  attempt: number;
  /** The end user that the task is for. */
  user: string | null;
  /** What the end user's token says. Unlike `input`, the user cannot forge it. */
  claims: Fields;
  /** What the client has attached to the task. */
  metadata: Json;
  /** The tags that its client, its parent or its end user's token has given it. */
  tags: Record<string, string>;
  /** The name of the conversation that this task is a turn of. */
  conversation: string | null;
  /** Whether its message is an instruction, which the end user has neither written nor seen. */
  isInstruction: boolean;
  /** The schedule that has started it, and the time that it is for. */
  scheduledBy: { name: string; dueAt: Date } | null;
  /** The id of the agent that submitted the task. In a handler of `worker.on`, it is the worker's own. */
  client: string;
  /** What the task pays when it completes, as a decimal string. */
  price: string | null;
  /** The most that `charge` can take in this task, as a decimal string. */
  upTo: string | null;
  /** In a handler of `worker.on`: the id of the agent that sent the message, made the offer or opened the vote. */
  sender: string | null;
  /** In a handler for messages: the message's id. */
  messageId: string | null;
  /** Aborted when the task is cancelled, parked or taken over. */
  signal: AbortSignal;
  /** Why `signal` was aborted, or null until then. Read it from the task when you need it, because it changes. */
  readonly stopReason: StopReason | null;
  /** Whether the last attempt or the previous turn ran on a worker with another name, which has its local files. */
  moved: boolean;
  /** In a cleanup: how the task ended that deferred it. */
  outcome: TaskOutcome | null;
  /** Adds text to the answer. It waits only if much is unsent. */
  write: (text: string | null | undefined) => Promise<void>;
  /** Adds a part such as `{type: "reasoning", text}`. */
  part: {
    (part: WorkerPart): Promise<void>;
    /** A part whose `type` the compiler does not know. */
    <const Unknown extends { type: string }>(
      part: Unknown & (Part["type"] extends Unknown["type"] ? unknown : never),
    ): Promise<void>;
  };
  /** The earlier turns and this turn's message; or only those after the turn with this id, or the last few. */
  history: (options?: { after?: string | undefined; last?: number | undefined } & HistoryFiles) => Promise<History>;
  /** The content of a stored file, or of one in a `data:` URL. A link is refused. */
  read: (file: FileLike) => Promise<Uint8Array<ArrayBuffer>>;
  /** Like `read`, but in pieces. */
  readStream: (file: FileLike) => AsyncGenerator<Uint8Array, void>;
  /** Writes a file to a path, which gets all of it or nothing. */
  download: (file: FileLike, path: string) => Promise<void>;
  /** Stores a file, and adds it to the answer. It is a step, so a replay gets the first file. */
  file: (data: FileData, options?: UploadOptions) => Promise<StoredFile>;
  /** Like `file`, but it adds nothing to the answer. */
  upload: (data: FileData, options?: UploadOptions) => Promise<StoredFile>;
  /** A signed address, which needs no key. */
  fileUrl: (file: FileLike, options?: FileUrlOptions) => Promise<string>;
  /** What the nearest completed turn before this one has kept, or else `{}`. */
  state: <State = Fields>(name?: string) => Promise<Partial<State>>;
  /** Gives JSON to later turns. It is stored when this turn completes, and only then. */
  keep: (state: unknown, name?: string) => void;
  /** Runs a function once; a replay gets its result. With a `schema`, both get what that makes of the result. */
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
  /** Within a step: a key for its payment, which is the same in all attempts and retries. */
  idempotencyKey: () => Promise<string>;
  /** Counts what was used, as in `use({ tokens: 1840, cost: "0.012" })`. Call it in the step that has paid for it. */
  use: (amounts: UsedAmounts) => Promise<void>;
  /** Waits until the rules allow these amounts, and counts them. Call it first in a step: a long wait parks the task. */
  acquire: (amounts: UsedAmounts) => Promise<void>;
  /** Within a step: like `signal`, and also aborted when the step's try has timed out or has lost a race. */
  stepSignal: () => AbortSignal;
  /** Asks a person for consent: to the tool call whose id is `call`, or else to one that this writes. */
  approve: (prompt: string, options?: QuestionOptions<boolean> & { call?: string }) => Promise<boolean>;
  /** Asks a person for any JSON, which you must check. `schema` is a JSON Schema of the answer. */
  ask: <Answer = Json>(prompt: string, options?: QuestionOptions<Answer> & { schema?: object }) => Promise<Answer>;
  /** Runs a child task. Returns its output, or else the text that it wrote. Throws `TaskFailed`. */
  call: {
    <In extends Schema, Out extends Schema>(
      target: TaskType<In, Out>,
      input: Accepted<In>,
      options?: CallOptions,
    ): Promise<Parsed<Out>>;
    <Output = Json>(target: Target, input?: unknown, options?: CallOptions): Promise<Output>;
  };
  /** Runs a child for each input, `limit` at a time, and yields their results or errors as they end. */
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
  /** Starts a child as `call` does, and returns its id at once. It goes on after this task has completed. */
  start: {
    <In extends Schema, Out extends Schema>(
      target: TaskType<In, Out>,
      input: Accepted<In>,
      options?: CallOptions,
    ): Promise<string>;
    (target: Target, input?: unknown, options?: CallOptions): Promise<string>;
  };
  /** Registers a task that the server submits when this one ends, even while parked. Several run in reverse order. */
  defer: {
    <In extends Schema, Out extends Schema>(
      target: TaskType<In, Out>,
      input: Accepted<In>,
      options?: DeferOptions,
    ): Promise<Cleanup>;
    (capability: string, input?: unknown, options?: DeferOptions): Promise<Cleanup>;
  };
  /** Adds a turn with this instruction to the conversation of this task or its root. */
  post: {
    <In extends Schema, Out extends Schema>(
      input: Accepted<In>,
      options: PostOptions & { target: TaskType<In, Out> },
    ): Promise<void>;
    (instruction: unknown, options?: PostOptions & { target?: string }): Promise<void>;
  };
  /** Sets the title of the conversation of this task or its root. It is trimmed, and cut to 200 characters. */
  setTitle: (title: string) => Promise<void>;
  /** Declares a schedule for this task's end user, in its conversation. With `conversation: null`, runs are plain tasks. */
  schedule: {
    <In extends Schema, Out extends Schema>(
      name: string,
      target: TaskType<In, Out>,
      input: Accepted<In>,
      terms: ScheduleTerms,
    ): Promise<ScheduleView>;
    (name: string, target: string, input: unknown, terms: ScheduleTerms): Promise<ScheduleView>;
  };
  /** The schedules of this task's end user, sorted by name. */
  schedules: () => Promise<ScheduleView[]>;
  /** Deletes a schedule of this task's end user. Returns whether there was one. */
  deleteSchedule: (name: string) => Promise<boolean>;
  /** Waits for the first of several branches, and withdraws the questions, children and sleeps of the others. */
  race: <Branches extends Record<string, () => unknown>>(
    branches: Branches,
    options?: { id?: string },
  ) => Promise<
    { [Name in keyof Branches]: { name: Name; value: Stored<Awaited<ReturnType<Branches[Name]>>> } }[keyof Branches]
  >;
  /** Waits for so many milliseconds. A long sleep holds no worker. */
  sleep: (ms: number) => Promise<void>;
  /** The next event of this name, whenever it came. After `timeoutMs` it is `default`, or else throws `TimedOut`. */
  receive: {
    <Body = Json, Default = null>(
      name: string,
      options: { timeoutMs: number; default: Default },
    ): Promise<TaskEvent<Body> | Default>;
    <Body = Json>(name: string, options?: { timeoutMs?: number }): Promise<TaskEvent<Body>>;
  };
  /** A secret URL. Each POST to it becomes an event of this name. */
  url: (name: string) => Promise<string>;
  /** Steering messages as they come, or with `wait: false` only those that have come. */
  messages: (options?: { wait?: boolean }) => AsyncGenerator<string, void>;
  /** Finds the agents with this capability. It is a step, so a replay gets the same agents. */
  discover: (capability: string, filters?: DiscoverOptions) => Promise<DiscoveredAgent[]>;
  /** Sends an agent a message exactly once, and returns its id. A string is sent as `{text}`. */
  send: (agent: AgentTarget, type: string, payload?: unknown) => Promise<string>;
  /** Publishes to a channel of the app that this agent is bound to. A crash can repeat it, unless the channel has history. */
  publish: (channel: string, data: unknown) => Promise<void>;
  /** Agrees on a price of at most `limit`, or throws `NoDeal`. Give the deal to `call` as its target. */
  negotiate: (agent: AgentTarget, options: NegotiateOptions) => Promise<Deal>;
  /** Puts a question to a team, by its name or id. Returns the winning option, or null on a tie or without ballots. */
  vote: <const Option extends string>(
    team: string,
    question: string,
    options: readonly Option[],
    settings?: VoteOptions,
  ) => Promise<Option | null>;
  /** Takes an amount out of the client's `up_to`, exactly once. Throws `Fatal` if less than that is left. */
  charge: (amount: Amount) => Promise<void>;
}

function checkedPart(given: unknown): Part {
  const part = checkedJson("a part", given);
  if (!isFields(part) || typeof part.type !== "string" || part.type === "step") {
    throw new Fatal("a part is an object with a type other than 'step', which task.step() writes");
  }
  if (part.type === "text" || part.type === "reasoning") part.text = checkedString("a text", part.text ?? "");
  part.arguments &&= asText(part.arguments);
  return checkedDepth("a part", part as Part);
}

/**
 * For the modules of frameworks.
 * @internal
 */
export const attempts = new WeakMap<object, Attempt>();

/** @internal */
export const attemptOf = ({ signal }: WorkerTask): Attempt => attempts.get(signal) as Attempt;

/** @internal */
export async function readHistory(
  { api, replay, task: { id } }: Attempt,
  { after, last }: { after?: string | undefined; last?: number | undefined },
  attachments: Attachments,
): Promise<History> {
  const bounds = { ...(after && { after }), ...(last !== undefined && { last: String(last) }) };
  const query = new URLSearchParams({ ...bounds, files: "reference" });
  const turns = await attachments.loadTurns(await api.turns(`${pathOf("tasks", id)}/history?${String(query)}`));
  return historyOf(
    turns.map((turn) => (turn.id === id ? { ...turn, parts: [] } : turn)),
    replay.records.olderKeys.size > 0,
  );
}

/** @internal */
export function taskOf(attempt: Attempt): WorkerTask<unknown> {
  // By its signal, which a copy of the task has too.
  attempts.set(attempt.signal, attempt);
  const { id, input, external_client, claims, metadata, tags, is_instruction, schedule: by } = attempt.task;
  const { client_agent_id, price, up_to, trigger } = attempt.task;
  const fields = isFields(input) ? input : { text: input };
  return {
    id,
    input,
    text: typeof fields.text === "string" ? fields.text : "",
    options: fields.options ?? {},
    files: filesOf(input),
    attempt: attempt.claim.attempt ?? 1,
    user: external_client ?? null,
    claims: claims ?? {},
    metadata: metadata ?? {},
    tags: tags ?? {},
    conversation: attempt.conversation,
    isInstruction: is_instruction ?? false,
    scheduledBy: by ? { name: by.name, dueAt: new Date(by.due_at) } : null,
    client: client_agent_id ?? "",
    price: price ?? null,
    upTo: up_to ?? null,
    sender: trigger?.from_agent_id ?? null,
    messageId: trigger?.message_id ?? null,
    signal: attempt.signal,
    get stopReason() {
      return attempt.stopReason;
    },
    moved: attempt.hasMoved,
    outcome: outcomeOf(attempt.task),
    write: (text) =>
      (text ?? "") === "" ? Promise.resolve() : attempt.write({ type: "text", text: checkedString("a text", text) }),
    part: (part: unknown) => attempt.write(checkedPart(part)),
    history: async (options = {}) => readHistory(attempt, options, new Attachments(transfersOf(attempt), options)),
    read: (file) => transfersOf(attempt).read(file),
    readStream: (file) => transfersOf(attempt).readStream(file),
    download: (file, path) => transfersOf(attempt).download(file, path),
    file: (data, options = {}) => awaitedLater(upload(attempt, data, options, true)),
    upload: (data, options = {}) => awaitedLater(upload(attempt, data, options, false)),
    fileUrl: (file, options) => transfersOf(attempt).url(file, options),
    state: (name = "") => readState(attempt, name),
    keep: (state, name = "") => keepState(attempt, state, name),
    step: (name: string | StepOptions, work: (...args: unknown[]) => unknown, ...args: unknown[]) => {
      const options = (isFields(name) ? name : { name }) as StepOptions;
      if (typeof work !== "function")
        throw new Fatal(`step "${options.name}" needs a function, not the result of calling it`);
      return awaitedLater<never>(step(attempt, options, attempt.transport.standIns?.get(options.name) ?? work, args));
    },
    idempotencyKey: () => idempotencyKey(attempt),
    use: (amounts) => use(attempt, amounts),
    acquire: (amounts) => awaitedLater(acquire(attempt, amounts)),
    stepSignal: () => attempt.signalOf(currentStep(attempt, "stepSignal")),
    approve: (prompt, options) => awaitedLater(ask(attempt, { ...options, kind: "approval", prompt })),
    ask: (prompt, options) => awaitedLater(ask(attempt, { ...options, kind: "input", prompt })),
    call: (target: Target | TaskType, given?: unknown, options: CallOptions = {}) =>
      awaitedLater<never>(call(attempt, target, given, options)),
    map: (target: Target | TaskType, inputs: Iterable<unknown>, options: MapOptions = {}) =>
      map(attempt, target, inputs, options),
    start: (target: Target | TaskType, given?: unknown, options: CallOptions = {}) =>
      awaitedLater<string>(start(attempt, target, given, options)),
    defer: (target: string | TaskType, given?: unknown, options?: DeferOptions) =>
      awaitedLater<Cleanup>(defer(attempt, target, given, options ?? {})),
    post: (instruction: unknown, options: Parameters<typeof post>[2] = {}) =>
      awaitedLater<void>(post(attempt, instruction, options)),
    setTitle: (title) => awaitedLater(setTitle(attempt, title)),
    schedule: (name: string, target: string | TaskType, given: unknown, terms: ScheduleTerms = {}) =>
      awaitedLater<ScheduleView>(schedule(attempt, name, target, given, terms)),
    schedules: () => awaitedLater(schedules(attempt)),
    deleteSchedule: (name) => awaitedLater(deleteSchedule(attempt, name)),
    race: (branches, options) => awaitedLater(race(attempt, branches, options?.id)),
    sleep: (ms) => awaitedLater(sleep(attempt, ms)),
    receive: (name: string, options: ReceiveOptions = {}) => awaitedLater<never>(receive(attempt, name, options)),
    url: (name) => awaitedLater(url(attempt, name)),
    messages: ({ wait = true } = {}) => messages(attempt, wait),
    discover: (capability, filters = {}) => awaitedLater(discover(attempt, capability, filters)),
    send: (agent, type, payload) => awaitedLater(send(attempt, agent, type, payload)),
    publish: (channel, data) => awaitedLater(publish(attempt, channel, data)),
    negotiate: (agent, options) => awaitedLater(negotiate(attempt, agent, options)),
    vote: (team, question, options, settings = {}) => awaitedLater(vote(attempt, team, question, options, settings)),
    charge: (amount) => awaitedLater(charge(attempt, amount)),
  };
}

/**
 * A handler's output. If it yields, each item is written. Not `for await`, which drops what a generator returns.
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
