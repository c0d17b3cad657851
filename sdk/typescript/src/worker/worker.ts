// The `Worker` class, which registers handlers, connects to the server, and shuts down gracefully on a signal.
//
// The worker receives tasks through `Consumer` objects. Each consumer is one connection, and serves one capability (a
// named kind of task). If a handler blocks the event loop, a background thread (the `Watchdog`) answers the health
// probes, and tells the server that the worker is still running its tasks.

import { setTimeout as sleep } from "node:timers/promises";
import { Api, CONNECTION_OPTIONS } from "../client/http/api.js";
import { MusterError, Unauthorized } from "../client/errors.js";
import { checkOptionNames } from "../client/option-names.js";
import type { Amount } from "../client/tasks/options.js";
import type { Schema } from "../client/typed/schema.js";
import {
  type AnySchema,
  inputSchemaOf,
  splitTarget,
  SCHEMA_OPTIONS,
  type TaskSchemas,
  type TaskType,
  taskType,
} from "../client/typed/task-type.js";
import type { Json } from "../client/values.js";
import {
  Consumer,
  type Handler,
  type HandlerOptions,
  type Registration,
  type TypedHandler,
  withType,
} from "./runtime/consumer.js";
import type { Middleware } from "./runtime/middleware.js";
import { Notifier } from "./notifier.js";
import { type WorkerSettings, settingsOf, type WorkerOptions } from "./runtime/settings.js";
import { Signer } from "../client/agents/signing.js";
import type { WorkerTask } from "./task.js";
import {
  canonicalName,
  type CapabilityOptions,
  declareHandlers,
  withFixedPrices,
  withPricing,
} from "./runtime/pricing.js";
import {
  answersOffers,
  asTrigger,
  type MessageHandlerOptions,
  type OfferInput,
  withPeers,
} from "./runtime/triggers.js";
import { containUncaught } from "./runtime/uncaught.js";
import { unregisterHandlers } from "./runtime/unregistering.js";
import { InterruptedHandlers } from "./runtime/interrupted-handlers.js";
import type { VoteInput } from "./deals/votes.js";
import { Watchdog } from "./runtime/watchdog.js";

/** The server's limit on the slots of one connection. */
const SLOTS_MAX = 100;
const STICKY_MS_MAX = 3_600_000;
const RELEASE_MS = 3_000;
const SIGNALS = ["SIGINT", "SIGTERM"] as const;
/**
 * `muster-agents check` sets this environment variable, so that no worker takes real tasks during a check. The variable
 * also reaches any worker process that the checked program spawns.
 */
export const CHECKING = "MUSTER_CHECKING";
const WORKER_OPTIONS = [...CONNECTION_OPTIONS, "drainTimeoutMs", "signingKey", "name", "probePort", "strict"];
const HANDLER_OPTIONS = ["slots", "version", "continues", "timeoutMs", "sticky", ...SCHEMA_OPTIONS];
const TRIGGER_OPTIONS = [...HANDLER_OPTIONS, "peers"];
const CAPABILITY_OPTIONS = [...HANDLER_OPTIONS, "price", "floor", "metered", "dealLifetimeMs", "disputes", "handoffs"];

/**
 * Handler options that have no `input` or `output` schema. TypeScript uses this type to choose the right overload of
 * `worker.task` and `worker.on`.
 */
type NoSchemas = { input?: undefined; output?: undefined };
type AnyHandler = (task: Json, input?: Json) => unknown;
type Arguments<Options> = [AnyHandler] | [Options & TaskSchemas, AnyHandler];
/**
 * A handler for `worker.on("vote")` or `worker.on("offer")`. It returns your agent's vote, or its response to a price
 * offer.
 */
type Deciding<Input, Decision> = (task: WorkerTask<Input>) => Decision | null | void | Promise<Decision | null | void>;

function registrationOf(
  target: string | TaskType,
  options: HandlerOptions & TaskSchemas,
  handler: AnyHandler,
): Registration {
  const [capability, sharedType] = splitTarget(target);
  const { slots = 10, version = 0, continues = [], timeoutMs = 1, sticky = false } = options;
  if (typeof handler !== "function") {
    throw new TypeError('pass a capability and its handler, as in worker.task("support", handler)');
  }
  if (!Number.isInteger(slots) || slots < 1) throw new RangeError("`slots` must be a positive integer");
  if (![version, ...continues].every((number) => Number.isInteger(number) && number >= 0)) {
    throw new RangeError("`version` and the items of `continues` must be non-negative integers");
  }
  if (!(timeoutMs > 0)) throw new RangeError("`timeoutMs` must be positive");
  if (typeof sticky !== "boolean" && !(sticky >= 0 && sticky <= STICKY_MS_MAX)) {
    throw new RangeError("`sticky` must be a boolean, or a number of milliseconds up to an hour");
  }

  const { input = sharedType?.input, output = sharedType?.output, inputSchema = sharedType?.inputSchema } = options;
  const type = taskType(capability, { input, output, inputSchema });
  return {
    ...options,
    capability,
    slots,
    handler: sharedType || input || output ? withType(handler, type) : handler,
    ownHandler: handler,
    inputSchema: inputSchemaOf(type),
  };
}

/** Claims tasks from Muster and runs their handlers. */
export class Worker {
  readonly #options: WorkerOptions;
  readonly #registrations = new Map<string, Registration>();
  readonly #unregistered = new Set<string>();
  readonly #middleware: Middleware[] = [];
  readonly #stopped = new Notifier();
  #stopRequests = 0;

  /** By default, the worker reads `MUSTER_URL` and `MUSTER_KEY` from the environment or from `./.env`. */
  constructor(options: WorkerOptions = {}) {
    checkOptionNames("a worker", options, WORKER_OPTIONS);
    this.#options = options;
  }

  /**
   * Registers the handler of a capability. The worker runs up to `slots` tasks of this capability at the same time (10
   * by default).
   *
   * ```ts
   * worker.task("shout", { slots: 5 }, async (task) => {
   *   await task.write(task.text.toUpperCase());
   * });
   * ```
   */
  task<Input = Json>(capability: string, handler: Handler<Input>): this;
  task<Input = Json>(capability: string, options: CapabilityOptions & NoSchemas, handler: Handler<Input>): this;
  /**
   * If you pass schemas to `worker.task`, the handler receives the parsed input as its second argument. A task with an
   * invalid input fails without retrying.
   */
  task<In extends Schema = AnySchema, Out extends Schema = AnySchema>(
    capability: string,
    options: CapabilityOptions & TaskSchemas<In, Out>,
    handler: TypedHandler<In, Out>,
  ): this;
  task<In extends Schema, Out extends Schema>(type: TaskType<In, Out>, handler: TypedHandler<In, Out>): this;
  task<In extends Schema, Out extends Schema>(
    type: TaskType<In, Out>,
    options: CapabilityOptions,
    handler: TypedHandler<In, Out>,
  ): this;
  task(target: string | TaskType, ...rest: Arguments<CapabilityOptions>): this {
    const [options, handler] = rest.length === 1 ? [{}, ...rest] : rest;
    const registration = registrationOf(target, options, handler);
    checkOptionNames("a handler", options, CAPABILITY_OPTIONS);
    return this.add(withPricing(registration, options));
  }

  /**
   * `worker.on("vote", handler)` registers the handler for team votes. `task.text` contains the question. Return one of
   * `task.options`, or return nothing to abstain.
   */
  on(type: "vote", handler: Deciding<VoteInput, string>): this;
  on(type: "vote", options: HandlerOptions, handler: Deciding<VoteInput, string>): this;
  /**
   * `worker.on("offer", handler)` registers the handler for price offers. Return `true` to accept `task.input.price`,
   * `false` to reject the offer, or an amount to make a counter-offer.
   */
  on(type: "offer", handler: Deciding<OfferInput, boolean | Amount>): this;
  on(type: "offer", options: HandlerOptions, handler: Deciding<OfferInput, boolean | Amount>): this;
  /**
   * `worker.on(type, handler)` registers the handler for messages of the given type, such as "note". Each message runs
   * as a task, with the payload in `task.input`. If the task completes, Muster marks the message as acknowledged. If
   * the task fails, Muster marks the message as rejected.
   *
   * The handler for "direct" receives the direct messages that other agents send through realtime channels. With
   * `{ peers: true }`, it also receives those of other peers, such as a browser's reply to `task.publish`. The data is
   * in `task.input.data`, and the sender is in `task.peer`.
   *
   * ```ts
   * worker.on("note", (task) => {
   *   console.log("Received:", task.text);
   * });
   * ```
   */
  on<Input = Json>(type: string, handler: Handler<Input>): this;
  on<Input = Json>(type: string, options: MessageHandlerOptions & NoSchemas, handler: Handler<Input>): this;
  on<In extends Schema>(
    type: string,
    options: MessageHandlerOptions & { input: In },
    handler: TypedHandler<In, AnySchema>,
  ): this;
  on(type: string, ...rest: Arguments<MessageHandlerOptions>): this {
    const [options, handler] = rest.length === 1 ? [{}, ...rest] : rest;
    if (typeof type !== "string" || !type || typeof handler !== "function") {
      throw new TypeError('pass a message type and its handler, as in worker.on("note", handler)');
    }
    checkOptionNames("a handler for messages, offers or votes", options, TRIGGER_OPTIONS);

    const trigger = asTrigger(registrationOf(`on:${type}`, options, handler));
    return this.add(options.peers ? withPeers(trigger) : [trigger]);
  }

  /**
   * Removes handlers that an earlier deployment registered. The removal happens when the worker starts.
   *
   * Each name is a capability, or `on:` followed by a message type, `vote` or `offer`. The removal applies to all
   * workers of the agent. Muster cancels and refunds other owners' open tasks for a removed capability, and returns the
   * messages of a removed handler to the mailbox. If the handler had begun a message, that message's next task fails with
   * `handler_restarted`.
   *
   * Deleting a handler from your code does not unregister it, because another worker may still serve it. If none does,
   * its tasks stay queued with the warning `no_worker`.
   *
   * ```ts
   * worker.unregister("proofread", "on:reminder");
   * ```
   */
  unregister(...names: string[]): this {
    if (!names.every((name) => typeof name === "string" && name.trim())) {
      throw new TypeError('pass the names of handlers, as in worker.unregister("proofread", "on:reminder")');
    }
    for (const name of names) this.#unregistered.add(canonicalName(name));
    return this;
  }

  /**
   * Registers a function that wraps every run of a handler and every try of a step. During a replay, middleware is not
   * called for steps that have already finished. If you register several functions, the first function wraps the
   * second, and so on.
   */
  middleware(middleware: Middleware): this {
    if (typeof middleware !== "function") {
      throw new TypeError("a middleware must be a function, as in worker.middleware((call, next) => next())");
    }
    this.#middleware.push(middleware);
    return this;
  }

  /** @internal */
  add(registrations: Registration[]): this {
    const duplicate = registrations.find(({ capability }) => this.#registrations.has(capability));
    if (duplicate) {
      throw new TypeError(`"${duplicate.capability}" already has a handler: register only one handler for each name`);
    }
    for (const registration of registrations) {
      this.#registrations.set(registration.capability, {
        ...registration,
        middleware: this.#middleware,
        isStrict: this.#options.strict,
      });
    }
    return this;
  }

  /**
   * Runs the worker until the process receives SIGTERM or Ctrl-C. Exits the process if the server rejects the worker.
   * To run a worker inside a larger program, use `serve` instead.
   */
  async run(): Promise<void> {
    let wasSignalled = false;
    const onSignal = (): void => {
      wasSignalled = true;
      this.stop();
    };
    for (const signal of SIGNALS) process.on(signal, onSignal);

    try {
      await this.#serve((text) => console.error(text));
    } catch (error) {
      if (!(error instanceof MusterError)) throw error;
      console.error(error.message);
      process.exit(1);
    } finally {
      for (const signal of SIGNALS) process.off(signal, onSignal);
    }

    // Force an exit after a short delay, because a handler that ignores its abort signal would keep the process alive.
    if (wasSignalled) setTimeout(() => process.exit(), RELEASE_MS).unref();
  }

  /**
   * Runs the worker until `stop` is called. This method does not install signal handlers. It throws an error if the
   * server rejects the worker.
   */
  serve(): Promise<void> {
    return this.#serve(() => {});
  }

  /**
   * Starts a graceful shutdown.
   *
   * After you call `worker.stop()`, the worker claims no more tasks. Each running task finishes its current step, and
   * then goes back to the queue. Handlers that are still running after `drainTimeoutMs` are interrupted. To interrupt
   * them sooner, call `stop` again. Interrupted handlers have five seconds to clean up.
   */
  stop(): void {
    this.#stopRequests += 1;
    this.#stopped.notify();
  }

  /** @internal */
  get options(): WorkerOptions {
    return this.#options;
  }

  /** @internal */
  get registrations(): Map<string, Registration> {
    return this.#registrations;
  }

  /** @internal */
  protected consumer(...args: ConstructorParameters<typeof Consumer>): Consumer {
    return new Consumer(...args);
  }

  /** @internal */
  protected settings(): WorkerSettings {
    return settingsOf(this.#options);
  }

  async #serve(log: (text: string) => void): Promise<void> {
    if (process.env[CHECKING]) {
      throw new MusterError("A worker cannot be started during `muster-agents check`.", "checking");
    }

    const api = new Api(this.#options, "MUSTER_KEY");
    const signer = new Signer(api, this.#options.signingKey);
    const { name, drainMs, probe } = this.settings();

    const watchdog = await Watchdog.start(api, probe);
    const unwinding = new InterruptedHandlers();
    const consumers: Consumer[] = [];
    const onReadinessChange = (): void =>
      watchdog.setReady(this.#stopRequests === 0 && consumers.every(({ channel }) => channel.isReady));

    try {
      const agent = await Promise.race([this.#register(api, signer), this.#untilStop(1)]);
      if (!agent) return;
      watchdog.renewKey(api);
      containUncaught();

      const isStrict = Boolean(this.#options.strict);
      const context = { api, agent, name, isStrict, signer, watchdog, unwinding, onReadinessChange };
      for (const registration of withFixedPrices([...this.#registrations.values()])) {
        for (let remainingSlots = registration.slots; remainingSlots > 0; remainingSlots -= SLOTS_MAX) {
          consumers.push(this.consumer(context, { ...registration, slots: Math.min(remainingSlots, SLOTS_MAX) }));
        }
      }

      const ready = Promise.all(consumers.map(({ channel }) => channel.ready()));
      void ready.then(() => log(`Serving ${[...this.#registrations.keys()].join(", ")} for ${api.url}`));
      void this.#untilStop(1).then(onReadinessChange);
      await Promise.race([...consumers.map((consumer) => consumer.run()), this.#drainWhenStopped(consumers, drainMs)]);
    } finally {
      await Promise.all(consumers.map((consumer) => consumer.close()));
      await unwinding.awaitAll();
      await watchdog.close();
    }
  }

  /** Returns the agent's id. */
  async #register(api: Api, signer: Signer): Promise<string> {
    if (this.#registrations.size === 0) {
      throw new MusterError("Add a handler with worker.task(…) before the worker runs.", "no_handler");
    }

    const registrations = [...this.#registrations.values()];
    try {
      // Load the signing key before declaring the handlers. If the key is unusable, the worker then fails before buyers
      // can send it offers.
      if (registrations.some(answersOffers)) await signer.identity();
      const agentId = await declareHandlers(api, withFixedPrices(registrations));
      await unregisterHandlers(api, this.#unregistered, registrations);
      return agentId;
    } catch (error) {
      if (!(error instanceof MusterError && ["not_found", "forbidden"].includes(error.code))) throw error;
      throw new Unauthorized(
        "This key is not allowed to register the worker's handlers. Set MUSTER_KEY to an agent key that has " +
          "the default scopes, such as the key that `muster init` creates.",
        error.code,
      );
    }
  }

  /** Resolves once `stop` has been called `count` times. */
  #untilStop(count: number): Promise<void> {
    return this.#stopped.until(() => this.#stopRequests >= count);
  }

  async #drainWhenStopped(consumers: Consumer[], drainMs: number): Promise<void> {
    await this.#untilStop(1);
    const drained = Promise.all(consumers.map((consumer) => consumer.drain()));
    await Promise.race([drained, this.#untilStop(2), sleep(drainMs, undefined, { ref: false })]);
    for (const consumer of consumers) consumer.releaseAll();
    await Promise.race([drained, sleep(RELEASE_MS, undefined, { ref: false })]);
  }
}
