// Receives the tasks of one capability on one connection, and runs an attempt (one run of the handler) for each. With
// each task, the worker gets a claim, which is the exclusive right to run the task. The worker must keep renewing its
// claims. A connection has a fixed number of slots, and each running task occupies one.
//
// A capability is a named kind of task, such as "translate". The consumer asks for tasks with a `work.ready` message,
// which says how many slots the connection has and which claims the worker still holds.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import type { Api } from "../../client/http/api.js";
import type { WorkerPart } from "../../client/tasks/parts.js";
import type { Accepted, Parsed, Schema } from "../../client/typed/schema.js";
import type { TaskType } from "../../client/typed/task-type.js";
import { type Fields, isFields, type Json, type TaskView } from "../../client/values.js";
import { Attempt } from "../attempt/attempt.js";
import { now } from "../attempt/clock.js";
import { KEPT_MAX } from "../attempt/keeping.js";
import { Channel, type ChannelListener, SILENCE_MS } from "./channel.js";
import { checkedJson } from "../replay/encoding.js";
import { isMismatch } from "../stops.js";
import { type Middleware, withMiddleware } from "./middleware.js";
import { Notifier } from "../notifier.js";
import { recipientTaskId, type AgentEvent } from "../attempt/outcomes.js";
import type { Signer } from "../../client/agents/signing.js";
import { reasonOfRevocation } from "../attempt/stop-reason.js";
import { supervise } from "../attempt/supervisor.js";
import { logIfCleanupHasMoved } from "../operations/cleanup-notices.js";
import { inputSchemaOf, typedInput, undoInput } from "../attempt/typed-input.js";
import { typedOutput } from "../attempt/typed-output.js";
import { attemptOf, outputOf, createWorkerTask, type WorkerTask } from "../task.js";
import { type Action, type Claim, sendByRest, type Transport } from "../attempt/transport.js";
import type { InterruptedHandlers } from "./interrupted-handlers.js";
import type { Watchdog } from "./watchdog.js";

/**
 * A message larger than this is sent over REST. If the server finds a WebSocket message too large, it closes the socket
 * for all tasks, whereas over REST it rejects only that request.
 */
const FRAME_BYTES_MAX = 256 * 1024;
/**
 * A message can itself make the server close the socket, for example if its JSON nests too deeply. So after the socket
 * has closed this many times during one message, the message is sent over REST, which returns a proper error.
 */
const DISCONNECTS_MAX = 2;
/**
 * The interval for renewing claims. Without a renewal, a claim lasts for the task's `quiet_ms`. This interval is well
 * below the lowest `quiet_ms` that is allowed.
 */
const RENEW_MS = 3_000;
/** How long a stopping worker waits for a reply from a server that may have stopped too. */
const SHUTDOWN_REPLY_MS = 1_000;
const REJOIN_POLL_MS = 100;
const STICKY_MS = 30_000;

/**
 * A function that processes a task. The return value becomes the result of the task. If the function is a generator,
 * each yielded value is written to the task's stream.
 */
export type Handler<Input = Json> = (task: WorkerTask<Input>) => unknown;

/**
 * The return type of a handler that has an output schema. The handler can return its result directly, as a promise, or
 * from a generator.
 */
type Returning<Output> =
  Output | PromiseLike<Output> | Generator<string | WorkerPart, Output> | AsyncGenerator<string | WorkerPart, Output>;

/**
 * A handler that has input and output schemas. Its second argument is the parsed input. `task.input` still contains the
 * original input.
 */
export type TypedHandler<In extends Schema, Out extends Schema> = (
  task: WorkerTask<unknown>,
  input: Parsed<In>,
) => Returning<Accepted<Out>>;

/** The options that control how a worker runs a handler. */
export interface HandlerOptions {
  /**
   * The maximum number of tasks that this handler runs at the same time in one worker. Further tasks wait in the queue.
   * The default is 10.
   */
  slots?: number;
  /**
   * The version of the handler. Increase the version when your new code cannot replay existing tasks. For example, once
   * a task has recorded a step on version 1, the task resumes only on version 1 handlers. To let version 2 resume the
   * task too, give the new handler the option `continues: [1]`. A task that no connected worker can continue shows the
   * warning `no_worker_version`.
   */
  version?: number;
  /**
   * Lets this handler resume tasks that were started by the listed versions of the handler. For example, a handler with
   * `{ version: 2, continues: [1] }` also continues tasks that started on version 1.
   */
  continues?: number[];
  /**
   * The time limit for each attempt. An attempt that takes longer fails with `TimedOut` and counts as a failed try.
   * Without a limit, a handler that does nothing for an hour causes the warning `no_progress`.
   */
  timeoutMs?: number;
  /**
   * Set this option if the handler relies on local data, such as files. A parked task then resumes on the same worker,
   * and a conversation's next turn also goes to that worker. If that worker is connected but busy, the task waits for
   * it. With `sticky: true`, the task waits up to 30 seconds. For a different time limit, pass a number of milliseconds
   * (at most one hour). Any worker can claim the task after that time, or as soon as the original worker disconnects.
   * `task.moved` is true if the task runs on a different worker.
   */
  sticky?: boolean | number | undefined;
}

export interface Registration extends HandlerOptions {
  capability: string;
  slots: number;
  handler: Handler;
  /** The function that the application has registered, without the library's wrappers. */
  ownHandler?: unknown;
  inputSchema?: object | undefined;
  // Whether to tell the server that the agent accepts direct messages from peers that are not agents.
  acceptsPeers?: boolean;
  // The handler's price, and whether the handler accepts tasks that other agents offer in `task_handoff` messages.
  terms?:
    | { price?: string; metered?: boolean; agreement_ms?: number; disputes?: boolean; handoffs: boolean }
    | undefined;
  /**
   * True for a `worker.on` handler, which handles messages, offers or votes. `capability` is then a name such as
   * `on:vote`.
   */
  isTrigger?: boolean | undefined;
  /** The worker's `strict` option, for `muster-agents check`. */
  isStrict?: boolean | undefined;
  /** The worker's own list, not a copy, so that it includes middleware that is added later. */
  middleware?: readonly Middleware[] | undefined;
}

/** Several processes can have the same name, so the console tells them apart by this id. */
const PROCESS_ID = randomUUID();
/**
 * The attempts that this process keeps while their tasks are parked, by task id. The server gives such a task back to
 * any consumer of the process.
 */
const keptAttempts = new Map<string | undefined, Attempt>();

interface ReadyReply {
  /** The tasks whose claims the worker has lost, with the reasons for some of them. */
  lost: string[];
  reasons?: Fields;
  /** The parked tasks that the process should no longer keep. */
  dropped: string[];
  connection: string;
  now: string;
}

/** The objects that all consumers of one worker share. */
export interface WorkerContext {
  api: Api;
  agent: string;
  name: string;
  isStrict: boolean;
  signer: Signer;
  watchdog: Watchdog;
  unwinding: InterruptedHandlers;
  onReadinessChange: () => void;
}

/** Writes the items that a handler yields to the stream, and returns the handler's result as JSON. */
async function collectOutput(result: unknown, task: WorkerTask): Promise<unknown> {
  const write = (item: unknown): Promise<void> =>
    isFields(item) ? task.part(item as WorkerPart) : task.write(item as string);
  return checkedJson("the handler's result", await outputOf(result, task.signal, write));
}

/** Wraps a typed handler, so that its input is parsed and its output is checked against the schemas. */
export function withType(handler: (task: WorkerTask, input: unknown) => unknown, type: TaskType): Handler {
  const schema = inputSchemaOf(type);
  return async (task) => {
    let input: unknown;
    if (!task.undoing) input = await typedInput(attemptOf(task), type, schema, task.input);
    else if (task.undoing.finished) input = await undoInput(type, task.undoing.result);
    return typedOutput(type, await collectOutput(await handler(task, input), task));
  };
}

/** A kept attempt may move to another consumer. */
const consumerOf = ({ transport }: Attempt): Consumer => transport as Consumer;

export class Consumer implements Transport, ChannelListener {
  readonly channel: Channel;
  readonly api: Api;
  readonly signer: Signer;
  readonly containsUncaught = true;
  clockLeadMs = 0;
  readonly #id = randomUUID();
  readonly #registration: Registration;
  readonly #context: WorkerContext;
  /** The attempts that have a claim, each with the function that ends the watchdog's care for that claim. */
  readonly #attempts = new Map<Attempt, () => void>();
  /** The attempts whose tasks are parked, and stay in memory. They have no claim and no slot. */
  readonly #kept = new Set<Attempt>();
  /** The attempts whose handler has started. The other attempts are waiting for an interrupted handler to return. */
  readonly #startedAttempts = new Set<Attempt>();
  /** The newest attempt at each task. */
  readonly #attemptsByTaskId = new Map<string | undefined, Attempt>();
  readonly #changed = new Notifier();
  #slots: number;
  /** The server's name for the latest connection. */
  #connection: string | undefined;
  /** The watchdog's `releaseCount` when the server last confirmed this consumer's claims. */
  #confirmedReleaseCount = 0;

  constructor(context: WorkerContext, registration: Registration) {
    this.api = context.api;
    this.signer = context.signer;
    this.channel = new Channel(context.api, context.agent, registration.capability, this);
    this.#registration = registration;
    this.#context = context;
    this.#slots = registration.slots;
  }

  get claimedTasks(): TaskView[] {
    return [...this.#attempts.keys()].map(({ task }) => task);
  }

  get needsSlot(): boolean {
    return this.#attempts.size >= this.#slots;
  }

  get canKeep(): boolean {
    return this.#kept.size < KEPT_MAX;
  }

  async run(): Promise<void> {
    const renewTimer = setInterval(() => {
      for (const attempt of this.#attempts.keys()) {
        attempt.reportProgress();
        if (this.#registration.timeoutMs === undefined) attempt.warnIfHung();
      }

      const dueForRenewal = [...this.#attempts.keys()].filter(
        ({ sentAt }) => this.channel.isReady && sentAt + RENEW_MS < performance.now(),
      );

      void Promise.allSettled(dueForRenewal.map((attempt) => attempt.send("renew")));
    }, RENEW_MS);

    try {
      await this.channel.run();
    } finally {
      clearInterval(renewTimer);
    }
  }

  /** Disconnects, and interrupts the handlers that are left. */
  async close(): Promise<void> {
    // An assignment may have been lost with the socket. Without this request, that task would lose a try.
    const releasing = this.channel.isReady ? undefined : this.#releaseOthers([...this.#startedAttempts]);
    this.channel.close();
    for (const attempt of [...this.#attempts.keys(), ...this.#kept]) attempt.interrupt("lost", { isLost: true });
    await Promise.race([releasing, sleep(SHUTDOWN_REPLY_MS, undefined, { ref: false })]);
  }

  /**
   * Returns all tasks of the latest connection to the queue, except those of the given attempts. The other tasks'
   * handlers never began, so the tasks keep their tries. If the request fails, their claims expire instead.
   */
  async #releaseOthers(attempts: Attempt[]): Promise<void> {
    if (!this.#connection) return;
    const body = { connection: this.#connection, holding: attempts.map(({ claim }) => claim) };
    await this.api.requestOnce("POST", "/api/v1/unbegun-work", body).catch(() => {});
  }

  /**
   * Keeps a handler from beginning if the watchdog may have returned its task, because another worker may be running
   * the task by now. Joining again shows which claims this consumer still holds.
   */
  admit(attempt: Attempt): Promise<unknown> | undefined {
    const { watchdog } = this.#context;
    const { timeoutMs } = this.#registration;
    watchdog.begin(attempt.claim);
    if (timeoutMs !== undefined) watchdog.startTimeout(attempt.claim, timeoutMs);
    if (watchdog.releaseCount === this.#confirmedReleaseCount) return undefined;
    if (this.channel.isReady) this.channel.reconnect();
    return attempt.changed.wait(REJOIN_POLL_MS);
  }

  async keep(attempt: Attempt, release: Fields): Promise<void> {
    const { claim } = attempt;
    this.#freeSlot(attempt);
    this.#kept.add(attempt);
    keptAttempts.set(claim.task_id, attempt);

    try {
      await this.send("release", { ...claim, ...release, keep: true });
    } catch (error) {
      // The next claim can arrive before the reply, and then a repeated request is rejected.
      if (attempt.claim === claim) attempt.interruptIfClaimLost(error);
    }

    await attempt.changed.until(() => attempt.claim !== claim || attempt.isLost);
    await consumerOf(attempt).#awaitSlot(attempt);
  }

  /** Stops taking tasks, and resolves when all claimed tasks have ended or been released. */
  async drain(): Promise<void> {
    this.#slots = 0;
    for (const attempt of this.#kept) attempt.interrupt("shutdown", { isLost: true });
    for (const attempt of this.#attempts.keys()) {
      attempt.isDraining = true;
      if (!this.#startedAttempts.has(attempt)) attempt.interrupt("shutdown");
    }

    if (this.#attempts.size === 0 && !this.channel.isReady) return;

    await this.#closeSlots();
    // Wait briefly, because the server may have assigned another task just before it learned that this worker takes no
    // more.
    await sleep(200);
    await this.#changed.until(() => this.#attempts.size === 0);
    await this.#closeSlots({ holding: [] });
  }

  async #closeSlots(fields: Fields = {}): Promise<void> {
    const ready = JSON.stringify({ slots: 0, name: this.#context.name, ...fields });
    await Promise.race([this.channel.push("work.ready", ready), sleep(SHUTDOWN_REPLY_MS, undefined, { ref: false })]);
  }

  releaseAll(): void {
    for (const attempt of this.#attempts.keys()) attempt.interrupt("shutdown");
  }

  async send(action: Action, payload: Fields): Promise<unknown> {
    const encoded = JSON.stringify(payload);
    const fits = Buffer.byteLength(encoded) <= FRAME_BYTES_MAX;
    if (fits) {
      const reply = await this.channel.push(`task.${action}`, encoded, DISCONNECTS_MAX);
      if (reply) return reply;
    }
    return sendByRest(this.api, action, payload);
  }

  protected attemptAt(task: string): Attempt | undefined {
    return this.#attemptsByTaskId.get(task);
  }

  reportFailure({ claim }: Attempt, error: unknown): void {
    const outcome = isMismatch(error) ? "does not match its records" : "failed";
    console.error(`task ${claim.task_id} ${outcome} in attempt ${claim.attempt}:`, error);
  }

  onReadinessChange(): void {
    this.#context.onReadinessChange();
  }

  async onJoin(): Promise<void> {
    const claimedAttempts = [...this.#attempts.keys()];
    const keptClaims = new Map([...this.#kept].map((attempt) => [attempt, attempt.claim]));
    const { capability, version, continues, sticky } = this.#registration;
    const stickyMs = sticky === true ? STICKY_MS : Math.ceil(sticky || 0);

    const ready = {
      slots: this.#slots,
      name: this.#context.name,
      process_id: PROCESS_ID,
      sticky_ms: this.#slots > 0 && stickyMs > 0 ? stickyMs : undefined,
      silence_ms: SILENCE_MS,
      capabilities: [capability],
      records: { version, continues, strict: this.#context.isStrict || undefined, reports_stops: true },
      holding: claimedAttempts.map(({ claim, seen }) => ({ ...claim, seen })),
      keeping: [...this.#kept].map(({ task }) => task.id),
    };

    const { watchdog } = this.#context;
    const { releaseCount } = watchdog;
    const sentMs = now();
    const reply = (await this.channel.pushOnce("work.ready", JSON.stringify(ready))) as unknown as ReadyReply;
    const { lost, dropped, reasons, connection } = reply;
    this.clockLeadMs = Math.max(0, sentMs - Date.parse(reply.now));

    for (const [attempt, claim] of keptClaims) {
      if (attempt.claim === claim && dropped.includes(claim.task_id)) attempt.interrupt("lost", { isLost: true });
    }

    // Assignments may have been lost with the previous connection.
    void this.#releaseOthers([...this.#attempts.keys()]);
    this.#connection = connection;
    watchdog.setConnection(this.#id, connection);
    this.#confirmedReleaseCount = releaseCount;

    // Notifications may have been lost while the socket was down, so each attempt fetches its messages, events and
    // outcomes again.
    for (const attempt of claimedAttempts) {
      attempt.outcomes.signalMessages();
      attempt.outcomes.signalEvents();
      attempt.outcomes.refreshSoon();
      if (lost.includes(attempt.task.id)) {
        attempt.interrupt(reasonOfRevocation(reasons?.[attempt.task.id]), { isLost: true });
      }
    }
  }

  onEvent(event: string, payload: AgentEvent & Partial<Claim> & { reason?: string }): void {
    this.#attemptsByTaskId.get(recipientTaskId(event, payload))?.onEvent(event, payload);

    // The server sends `work.verify` after a database failover, which may have lost recent writes. Each attempt replies
    // with the latest data that it knows was stored (`seen`). If any of that data is missing from the database, the
    // server ends the attempt's claim.
    if (event === "work.verify") {
      void Promise.allSettled(
        [...this.#attempts.keys()].map((attempt) => attempt.send("renew", { seen: attempt.seen })),
      );
    }

    if (event === "task.revoked") this.#revoke(payload.task_id, payload.attempt, payload.reason);
    if (event === "task.assigned") this.#takeClaim(payload as Claim);
  }

  #revoke(taskId: string | undefined, lastAttempt: number | undefined, reason?: string): void {
    const attempt = this.#attemptsByTaskId.get(taskId) ?? keptAttempts.get(taskId);
    if (!attempt || attempt.claim.attempt > Number(lastAttempt)) return;
    attempt.interrupt(reasonOfRevocation(reason), { isLost: true });
    consumerOf(attempt).#freeSlot(attempt);
  }

  #takeClaim(claim: Claim): void {
    const kept = keptAttempts.get(claim.task.id);
    if (!kept || kept.isLost || !claim.is_kept) {
      // A new assignment of a task also ends this worker's earlier claim on that task.
      this.#revoke(claim.task.id, claim.attempt);
      return void this.#runAttempt(new Attempt(this, claim));
    }

    consumerOf(kept).#forget(kept);
    kept.transport = this;
    kept.takeClaim(claim);
    this.#add(kept);
    kept.changed.notify();
  }

  #add(attempt: Attempt): void {
    this.#attempts.set(attempt, this.#context.watchdog.watch(attempt.claim));
    this.#attemptsByTaskId.set(attempt.task.id, attempt);
    if (this.#slots === 0) attempt.interrupt("shutdown");
  }

  #freeSlot(attempt: Attempt): void {
    this.#attempts.get(attempt)?.();
    this.#attempts.delete(attempt);
    this.#startedAttempts.delete(attempt);
    this.#changed.notify();
    this.#context.unwinding.changed.notify();
  }

  #forget(attempt: Attempt): void {
    const { id } = attempt.task;
    if (this.#attemptsByTaskId.get(id) === attempt) this.#attemptsByTaskId.delete(id);
    if (keptAttempts.get(id) === attempt) keptAttempts.delete(id);
    this.#kept.delete(attempt);
    this.#freeSlot(attempt);
  }

  /**
   * Whether an attempt can start its handler now. The server assigns a new task as soon as a claim ends, but the
   * interrupted handler may still be cleaning up. That handler keeps its slot until it has returned.
   */
  #mayStart(attempt: Attempt): boolean {
    const { unwinding } = this.#context;
    if (unwinding.isEmpty || attempt.hasEnded) return true;
    const usedSlots = unwinding.countOf(this) + [...this.#startedAttempts].filter(({ hasEnded }) => !hasEnded).length;
    return usedSlots < this.#registration.slots && !unwinding.conflictsWith(attempt);
  }

  async #awaitSlot(attempt: Attempt): Promise<void> {
    while (!this.#mayStart(attempt)) await this.#context.unwinding.changed.wait();
    this.#startedAttempts.add(attempt);
  }

  async #runAttempt(attempt: Attempt): Promise<void> {
    const { watchdog, unwinding } = this.#context;
    attempt.signal.addEventListener("abort", () => void unwinding.add(attempt), { once: true });
    this.#add(attempt);

    const handler = (): Promise<unknown> => {
      attempt.handler = this.#registration.ownHandler;
      return callHandler(this.#registration, createWorkerTask(attempt));
    };

    try {
      // A handler may block the event loop. Yield once, so that all claims which arrived together are registered with
      // the watchdog before any handler starts.
      await Promise.resolve();
      // If the event loop was blocked, another worker may have the task by now. Renew the claim to find out.
      if (watchdog.wasBlocked) await attempt.send("renew");
      await this.#awaitSlot(attempt);
      await supervise(attempt, handler, this.#registration.timeoutMs);
    } catch (error) {
      console.error(`task ${attempt.task.id}: cannot tell the server that the attempt has ended:`, error);
      consumerOf(attempt).#forgetConnection();
    }

    unwinding.addReport(attempt.stopReports.reportStopped());
    consumerOf(attempt).#forget(attempt);
  }

  /** The server may still count a task as this connection's, and must not take it for one that never began. */
  #forgetConnection(): void {
    this.#connection = undefined;
    this.#context.watchdog.setConnection(this.#id, undefined);
  }
}

export function callHandler(registration: Registration, task: WorkerTask): Promise<unknown> {
  const { handler, capability, middleware, sticky } = registration;
  if (sticky) logIfCleanupHasMoved(attemptOf(task));

  const run = async (): Promise<unknown> => collectOutput(await handler(task), task);
  if (!middleware?.length) return run();
  const attempt = attemptOf(task);
  attempt.wrapStep = (name, work) => withMiddleware(attempt, middleware, { kind: "step", name, task }, work);
  const result = withMiddleware(attempt, middleware, { kind: "handler", name: capability, task }, run);
  return result.then((output) => checkedJson("a middleware's result", output));
}
