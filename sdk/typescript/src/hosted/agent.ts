// The `Agent` base class that applications extend. Each `Agent` object is one instance, with its own name, state and
// clients.
//
// Instances are loaded into memory on demand, in a process called the host. Clients do not connect to the host. They
// connect to the Muster server, which forwards their messages.

import { checkOptionNames } from "../client/option-names.js";
import { AgentContext } from "./agent-context.js";
import { callableMethods, type CallableOptions } from "./callable.js";
import type { Connection, ConnectionContext } from "./connection.js";
import { eventContexts } from "./context.js";
import type { WSMessage } from "./encoding.js";
import type { Instance } from "./instance.js";
import type { Task } from "./marketplace.js";
import { retry, type RetryOptions, type RetryPolicy } from "./retry.js";
import {
  matches,
  type QueueItem,
  type Schedule,
  type ScheduleCriteria,
  type ScheduleOptions,
  timingOf,
  toQueueItem,
  toSchedule,
} from "./schedule.js";
import type { SqlBinding, SqlRow } from "./sql/cursor.js";

/** The settings of an agent class. Declare them as `static options`. */
export interface AgentOptions {
  /**
   * Specifies who can access the instances. With "credential", clients must authenticate with a Muster key, a token or
   * a login session. With "owner", the credential must also belong to the account that owns the class. With "anyone",
   * clients need no credential. Except on `muster dev`, a class needs this option, a routing check or `--public`.
   */
  // The type allows any string, because TypeScript infers `string` for the value in a subclass's `static options`.
  // Other values are rejected at run time.
  access?: "anyone" | "credential" | "owner" | (string & {});
  /**
   * Controls what happens if a host dies while an instance is handling a client's WebSocket message. If true, Muster
   * delivers the message again after the instance has restarted on another host. If false (the default), Muster does
   * not deliver the message again, and closes the sender's WebSocket with code 1012.
   */
  again?: boolean;
  /**
   * If true, connections behave as plain WebSockets. Your `onMessage` hook receives every text message, and Muster
   * sends clients no automatic messages, such as state updates.
   */
  raw?: boolean;
  /**
   * The name of the instance that handles tasks and notifications. All instances on a host share one agent account, so
   * you choose one instance to receive everything that is sent to that account. For example, with
   * `marketplace: "desk"`, Muster calls the `onTask` and `onNotice` hooks of the instance named "desk". If you define
   * either hook but omit this option, Muster uses the instance named "default". Pass `false` to receive no tasks or
   * notifications.
   */
  marketplace?: string | boolean;
  /**
   * Limits how many tasks from capability queues the instance runs at once. Further tasks stay queued. The default is
   * 10. With `taskSlots: 0`, the instance takes no tasks from those queues. It still receives tasks that clients address
   * by agent id instead of by capability.
   */
  taskSlots?: number;
  /**
   * If a replay of `onTask` does not match its task's records, Muster holds the task until a host with matching code
   * takes it. With this option, the task fails instead, which suits tests.
   */
  strict?: boolean;
  /** Whether the instance name is sent to clients when they connect. The default is true. */
  sendIdentityOnConnect?: boolean;
  /** How long an idle instance stays in memory, in milliseconds. The default is 30,000. */
  sleepAfterMs?: number;
  /** The default retry options for scheduled method calls, queued method calls and `this.retry()`. */
  retry?: RetryOptions;
  /** If false, an idle instance stays in memory for as long as a client is connected. */
  hibernate?: boolean;
  /** Accepted for compatibility with Cloudflare's Agents SDK. Muster needs no heartbeat to keep an instance alive. */
  keepAliveIntervalMs?: number;
  /**
   * After this time, the host logs that a scheduled method is still running. The default is 15 minutes. Unlike on
   * Cloudflare, the next call still waits for the method, so the host also warns at startup if you set this option.
   */
  hungScheduleTimeoutSeconds?: number;
}

/**
 * The base class of a hosted agent. Each instance has a name, a state, a database and connected clients. Override the
 * hooks that your agent needs.
 */
export class Agent<Env = unknown, State = unknown, Props = unknown> {
  static options: AgentOptions = {};

  /** The state to use when the instance has no stored state yet. */
  declare initialState: State;
  readonly ctx: AgentContext;
  readonly env: Env;
  readonly #instance: Instance;

  constructor(ctx: AgentContext, env: Env) {
    if (!(ctx instanceof AgentContext)) {
      throw new TypeError(
        "Only a host can create an agent, so do not call `new` on an agent class. If your class has a " +
          "constructor, it must call super(ctx, env)",
      );
    }

    if (
      this.onStateChanged !== Agent.prototype.onStateChanged &&
      this.onStateUpdate !== Agent.prototype.onStateUpdate
    ) {
      throw new TypeError("Define onStateChanged or onStateUpdate, not both");
    }

    this.ctx = ctx;
    this.env = env;
    this.#instance = ctx.instance;
    this.#instance.agent = this;
  }

  /** The instance's name. */
  get name(): string {
    return this.#instance.name;
  }

  /**
   * Aborted when the instance is unloaded from memory or moves to another host process. Your code may still be running
   * in the old copy of the instance, but that copy throws an error if it writes or sends anything.
   */
  get signal(): AbortSignal {
    return this.#instance.signal;
  }

  get state(): State {
    return this.#instance.state.get() as State;
  }

  /** Validates the state, stores it and sends it to all clients. */
  setState(state: State): void {
    this.#instance.state.set(state);
  }

  /** Queries the instance's own SQLite database. Interpolated values are bound as parameters. */
  sql<Row = SqlRow>(strings: TemplateStringsArray, ...values: SqlBinding[]): Row[] {
    return this.#instance.database.exec<Row>(strings.join("?"), values).toArray();
  }

  // Hooks

  /**
   * Receives every HTTP request and WebSocket handshake. Override this method to check requests, and call `super.fetch`
   * to continue normal handling.
   */
  async fetch(request: Request): Promise<Response> {
    const { accept, connection } = eventContexts.getStore() ?? {};
    if (!accept) return this.onRequest(request);
    await accept(request);
    // The `Response` constructor rejects the status 101. Code for Cloudflare recognizes an accepted client by `webSocket`.
    return Object.defineProperties(new Response(), { status: { value: 101 }, webSocket: { value: connection } });
  }

  /**
   * Called each time the instance is loaded into memory. No other event is handled until this hook finishes. The host
   * logs a warning if the hook is still running after 15 minutes.
   */
  onStart(_props?: Props): void | Promise<void> {}

  /** Returns the tags for a new connection. You can filter by these tags in `getConnections`. */
  getConnectionTags(_connection: Connection, _ctx: ConnectionContext): string[] | Promise<string[]> {
    return [];
  }

  /** Return `true` to prevent the new client from changing the state. */
  shouldConnectionBeReadonly(_connection: Connection, _ctx: ConnectionContext): boolean | Promise<boolean> {
    return false;
  }

  /**
   * By default, each client automatically receives the instance's name and state. Return `false` to turn off those
   * messages for the new client.
   */
  shouldSendProtocolMessages(_connection: Connection, _ctx: ConnectionContext): boolean | Promise<boolean> {
    return true;
  }

  /**
   * Called when a client connects, after Muster has sent the instance's state to that client. Messages from that client
   * are delivered after this hook finishes. The host logs a warning if this hook rejects a client that already has the
   * state.
   */
  onConnect(_connection: Connection, _ctx: ConnectionContext): void | Promise<void> {}

  /** Called when a client sends a message. The next message can be delivered before this hook finishes. */
  onMessage(_connection: Connection, _message: WSMessage): void | Promise<void> {}

  /**
   * Called when a client's connection closes. If a client reconnects with the same id, its old connection closes with
   * code 4409. This hook then finishes before `onConnect` is called for the new connection.
   */
  onClose(_connection: Connection, _code: number, _reason: string, _wasClean: boolean): void | Promise<void> {}

  /**
   * Called when an error occurs. The arguments are `(connection, error)` if the error belongs to a connection, and
   * `(error)` otherwise. Errors thrown by this hook are logged.
   */
  onError(connectionOrError: unknown, error?: unknown): void | Promise<void> {
    throw error ?? connectionOrError;
  }

  /** Handles an HTTP request to the instance. */
  onRequest(_request: Request): Response | Promise<Response> {
    return new Response("Not implemented", { status: 404 });
  }

  /** Validates a state change. Throw an error to reject the change. This hook must be synchronous. */
  validateStateChange(_next: State, _source: Connection | "server"): void {}

  /**
   * Called after your code or a client has changed the state. If your code made the change, the `source` argument is
   * the string "server".
   */
  onStateChanged(state: State, source: Connection | "server"): void | Promise<void> {
    return this.onStateUpdate(state, source);
  }

  /** Another name for `onStateChanged`, which code for Cloudflare's Agents SDK may use. */
  onStateUpdate(_state: State, _source: Connection | "server"): void | Promise<void> {}

  /**
   * Handles a task for the agent account whose key you passed to `host()`. Return a value to complete the task, or
   * throw an error to fail it. If the method is an async generator, the yielded values are streamed to the client.
   */
  onTask?(task: Task): unknown;

  /**
   * Called when the host's agent account receives a notification, for example about a new mailbox message. The key that
   * you pass to `host()` determines the account. If `event` is "new_message", Muster marks the message as acknowledged
   * after this hook returns.
   */
  onNotice?(event: string, payload: unknown): void | Promise<void>;

  // Connections

  /**
   * Sends a message to all clients. To exclude some clients, pass their `Connection` objects or connection ids in the
   * `without` argument. Prefer `Connection` objects, because clients choose their own ids and two callers can use the
   * same id.
   */
  broadcast(message: WSMessage, without: readonly (string | Connection)[] = []): void {
    this.#instance.clients.broadcast(message, without);
  }

  /** Returns the open connections. Pass `tag` to get only the connections that have that tag. */
  getConnections<T = unknown>(tag?: string): Iterable<Connection<T>> {
    const all = this.#instance.clients.open() as Connection<T>[];
    return tag === undefined ? all : all.filter(({ tags }) => tags.includes(tag));
  }

  /** Returns the open connection with this id. Throws an error if several connections have the id. */
  getConnection<T = unknown>(id: string): Connection<T> | undefined {
    const found = this.#instance.clients.open().filter((connection) => connection.id === id);
    if (found.length > 1) throw new Error(`More than one connection has the id ${id}`);
    return found[0] as Connection<T> | undefined;
  }

  /** Prevents a client from changing the state. Pass `false` to allow changes again. */
  setConnectionReadonly(connection: Connection, readonly = true): void {
    connection.setReadonly(readonly);
  }

  /** Returns whether the client is prevented from changing the state. */
  isConnectionReadonly(connection: Connection): boolean {
    return connection.readonly;
  }

  /**
   * Returns whether the client automatically receives the instance's name and state. See `shouldSendProtocolMessages`.
   */
  isConnectionProtocolEnabled(connection: Connection): boolean {
    return connection.protocol;
  }

  /** Returns the methods that clients can call, keyed by name. */
  getCallableMethods(): Map<string, CallableOptions> {
    return callableMethods(this);
  }

  // Schedules

  /**
   * Schedules a method call. Pass a date, a delay in seconds, or a cron expression in UTC. The promise resolves when
   * the schedule is stored.
   */
  async schedule<T = unknown>(
    when: Date | number | string,
    method: keyof this,
    payload?: T,
    options?: ScheduleOptions,
  ): Promise<Schedule<T>> {
    return toSchedule(await this.#instance.timers.add(timingOf(when), String(method), payload, options));
  }

  /**
   * Schedules a method call that repeats at an interval, which is given in seconds. The promise resolves when the
   * schedule is stored.
   */
  async scheduleEvery<T = unknown>(
    seconds: number,
    method: keyof this,
    payload?: T,
    options?: ScheduleOptions,
  ): Promise<Schedule<T>> {
    return toSchedule(await this.#instance.timers.add({ every_s: seconds }, String(method), payload, options));
  }

  /** Deletes a schedule. Resolves to `true` if the schedule existed. */
  cancelSchedule(id: string): Promise<boolean> {
    return this.#instance.timers.cancel(id);
  }

  /**
   * Returns the schedules that match the criteria. A new schedule appears in the list only after
   * `await this.schedule(...)` has finished.
   */
  getSchedules<T = unknown>(criteria: ScheduleCriteria = {}): Schedule<T>[] {
    return this.#schedules(criteria);
  }

  /** Returns the schedule with this id. */
  getSchedule<T = unknown>(id: string): Schedule<T> | undefined {
    return this.#schedules<T>({}).find((schedule) => schedule.id === id);
  }

  /** The asynchronous version of `getSchedules`. */
  async listSchedules<T = unknown>(criteria: ScheduleCriteria = {}): Promise<Schedule<T>[]> {
    await this.#instance.timers.settled();
    return this.#schedules(criteria);
  }

  /** The asynchronous version of `getSchedule`. */
  async getScheduleById<T = unknown>(id: string): Promise<Schedule<T> | undefined> {
    await this.#instance.timers.settled();
    return this.#schedules<T>({}).find((schedule) => schedule.id === id);
  }

  /**
   * The public methods that list schedules all use this private method, instead of calling each other. If public method
   * A called public method B, a subclass that overrides B to call A would recurse forever.
   */
  #schedules<T>(criteria: ScheduleCriteria): Schedule<T>[] {
    checkOptionNames("a filter for schedules", criteria, ["id", "type", "timeRange"]);
    checkOptionNames("`timeRange`", criteria.timeRange, ["start", "end"]);
    const all = this.#instance.timers.list("schedule").map(toSchedule<T>);
    return all.filter((schedule) => matches(schedule, criteria));
  }

  // The queue

  /**
   * Adds a method call to the instance's queue. Queued calls run in order. Resolves to the item id when the item is
   * stored.
   */
  async queue<T = unknown>(
    method: keyof this,
    payload?: T,
    options?: Omit<ScheduleOptions, "idempotent">,
  ): Promise<string> {
    return (await this.#instance.timers.add({ queue: true }, String(method), payload, options)).id;
  }

  /** Removes an item from the queue. Resolves to `true` if the item existed. */
  dequeue(id: string): Promise<boolean> {
    return this.#instance.timers.cancel(id);
  }

  /** Empties the queue. Resolves to the number of items removed. */
  dequeueAll(): Promise<number> {
    return this.#instance.timers.dequeueWhere(() => true);
  }

  /** Removes all queued calls of this method. Resolves to the number of items removed. */
  dequeueAllByCallback(method: string): Promise<number> {
    return this.#instance.timers.dequeueWhere(({ call }) => call === method);
  }

  /** Returns the queued item with this id. */
  getQueue<T = unknown>(id: string): QueueItem<T> | undefined {
    const found = this.#instance.timers.list("queue").find((entry) => entry.id === id);
    return found && toQueueItem(found);
  }

  /**
   * Returns the method calls that `this.queue()` has queued. To filter by a field of the payload, pass the field's name
   * and value, as in `getQueues("room", "lobby")`.
   */
  getQueues<T = unknown>(key?: string, value?: unknown): QueueItem<T>[] {
    const all = this.#instance.timers.list("queue").map(toQueueItem<T>);
    return key === undefined
      ? all
      : all.filter(({ payload }) => (payload as Record<string, unknown> | null)?.[key] === value);
  }

  // Life cycle

  /**
   * Keeps the instance in memory. The promise resolves to a function. Call that function when you no longer need the
   * instance to stay in memory.
   */
  keepAlive(): Promise<() => void> {
    return Promise.resolve(this.#instance.keepAlive());
  }

  /** Keeps the instance in memory while `work` runs. */
  async keepAliveWhile<T>(work: () => Promise<T>): Promise<T> {
    return this.#instance.track(work());
  }

  /**
   * Calls the function `work`, and retries it with increasing delays until it succeeds. If all attempts fail, the last
   * error is thrown.
   */
  retry<T>(work: (attempt: number) => T | Promise<T>, options?: RetryPolicy): Promise<T> {
    return retry(work, { ...this.#instance.hosted.options.retry, ...options }, this.#instance.signal);
  }

  /** Deletes the state, database and timers of the instance, and closes all its connections with code 1001. */
  destroy(): Promise<void> {
    return this.#instance.destroy();
  }
}
