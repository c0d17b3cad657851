// A running instance of a class that extends this library's `Agent`. It dispatches Muster's events to the agent's
// hooks.
//
// An event is a message from the Muster server, such as a client's method call, an HTTP request or a timer that is due.
// `frames.ts` describes these messages.

import { warnOnce } from "../client/warn-once.js";
import type { Agent } from "./agent.js";
import { AgentContext } from "./agent-context.js";
import { handleCall } from "./calls.js";
import { findUncalledHook, type HostedClass } from "./classes.js";
import { Clients } from "./clients.js";
import type { Connection } from "./connection.js";
import { type EventContext, eventContexts } from "./context.js";
import { rejectProjectData } from "./foreign-data.js";
import type { Frame, InstanceEvent, InstanceFrame, ListedConnection } from "./frames.js";
import { handleRequest } from "./http.js";
import { handleNotice, handleTask } from "./marketplace.js";
import type { Reply } from "./reply.js";
import { InstanceRun, type HostServices, SLEEP_AFTER_MS } from "./run.js";
import { SharedState } from "./shared-state.js";
import { watchHook } from "./slow-timer.js";
import { Timers } from "./timers.js";
import type { Attempt } from "../worker/attempt/attempt.js";

export class Instance extends InstanceRun {
  readonly clients = new Clients(this);
  readonly timers = new Timers(this);
  readonly attempts = new Set<Attempt>();
  /** Those of the attempts whose tasks are parked, and stay in memory, by task id. */
  readonly keptAttempts = new Map<string, Attempt>();
  readonly state: SharedState;
  /**
   * The constructor of `Agent` sets this field early, so that a subclass's constructor can call the agent's methods.
   */
  agent!: Agent;
  /**
   * Whether Muster has told the instance to finish its work and stop, for example because its host is shutting down.
   */
  isStopping = false;
  readonly #controller = new AbortController();
  #waitingFrames = 0;
  #deletion: Promise<unknown> | undefined;

  constructor(
    services: HostServices,
    readonly hosted: HostedClass,
    start: Frame<"start">,
  ) {
    super(services, start, "agent");
    this.state = new SharedState(this, start.state);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  override get isAlive(): boolean {
    return !this.hasEnded && !this.isDestroyed;
  }

  /** True from the call of `destroy` onwards, unless that call fails. */
  get isDestroyed(): boolean {
    return this.#deletion !== undefined;
  }

  protected get sleepAfterMs(): number {
    const { hibernate, sleepAfterMs = SLEEP_AFTER_MS } = this.hosted.options;
    return hibernate === false && this.clients.hasAny ? Infinity : sleepAfterMs;
  }

  /** Throws if the instance has left this host's memory, so that Muster would not get its changes or messages. */
  checkAwake(): void {
    if (!this.hasEnded) return;
    throw new Error(
      "The agent has stopped, so it cannot change its state or send messages. Pass background promises to " +
        "this.ctx.waitUntil() to keep the agent running",
    );
  }

  /** Reports the changes that end with this run, because the agent's code has made them without `setState`. */
  #reportUnstoredChanges(): void {
    if (this.isDestroyed) return;
    const report = (what: string, method: string) =>
      warnOnce(`${this.hosted.className} has changed ${what} without calling ${method}, so the change is not stored`);

    if (this.state.hasUnstoredChange()) report("this.state", "this.setState()");
    if (this.clients.open().some((connection) => connection.hasUnstoredChange())) {
      report("connection.state", "connection.setState()");
    }
  }

  protected restore(connections: ListedConnection[]): void {
    this.clients.restore(connections);
  }

  protected start({ state, pages, timers, props = this.services.options.props }: Frame<"start">): Promise<void> {
    return eventContexts.run({ instance: this }, async () => {
      const stopWatching = watchHook(this, "onStart", "The instance's clients and scheduled calls");
      try {
        if (timers) await this.timers.load();
        if (pages) rejectProjectData(this, state, this.timers.list("schedule"));

        const agent = new this.hosted.Class(new AgentContext(this), this.services.env as never);
        const mistake = findUncalledHook(this.hosted, agent);
        if (mistake) return this.services.link.end(mistake);

        await agent.onStart(props);
        this.timers.finishStart().catch((error: unknown) => this.log(error));
      } catch (error) {
        await this.report(error);
        throw error;
      } finally {
        stopWatching();
      }
    });
  }

  /**
   * Handles a frame from the server. While the instance is busy, each frame is deferred to its own tick of the event
   * loop. The reason is that two handlers that start in the same tick would interleave their `ctx.storage` calls.
   */
  override receive(frame: InstanceFrame): void {
    if (frame.t === "stop") {
      this.isStopping = true;
      this.handOverTasks();
    }
    if (!this.isBusy && this.#waitingFrames === 0) return super.receive(frame);
    this.#waitingFrames += 1;
    setImmediate(() => {
      this.#waitingFrames -= 1;
      if (!this.hasEnded) super.receive(frame);
    });
  }

  /**
   * Makes each running task stop before its next step and go back to the queue, so that another host can continue it.
   */
  handOverTasks(): void {
    for (const attempt of this.keptAttempts.values()) attempt.interrupt("shutdown", { isLost: true });
    for (const attempt of this.attempts) {
      attempt.isDraining = true;
      attempt.changed.notify();
    }
  }

  protected handle(event: InstanceEvent): void {
    if (event.t === "message") return this.clients.message(event);
    const scope: EventContext = {
      instance: this,
      connection: this.clients.get("c" in event ? event.c : undefined),
      level: "level" in event ? event.level : 0,
    };
    const replied = this.replyTo(event, (reply) => eventContexts.run(scope, () => this.#handle(event, reply, scope)));
    // After the reply, no caller is waiting for this code. Reset the call depth, so that later calls do not count as
    // nested.
    if (scope.level) void replied.then(() => (scope.level = 0));
  }

  #handle(event: InstanceEvent, reply: Reply, scope: EventContext): void | Promise<void> {
    switch (event.t) {
      case "connect":
        return this.clients.connect(event, scope);
      case "closed":
        for (const other of this.replies.values()) {
          if (other.client === event.c) other.cancel();
        }
        return this.clients.closed(event);
      // A client asks to change the agent's state.
      case "write":
        return this.state.write(event.value, scope.connection, reply);
      case "call":
        return handleCall(event, reply, scope);
      case "request":
        return handleRequest(event, reply, scope);
      case "timer":
        return this.timers.run(event);
      case "task":
        return handleTask(event, reply, this);
      // A notification for the host's agent account, for example about a new message.
      case "notice":
        return handleNotice(event, this);
      default:
        throw new Error(`This host does not support the event ${event.t}: upgrade muster-agents`);
    }
  }

  protected override cancel(eventNumber: number): void {
    eventContexts.run({ instance: this }, () => super.cancel(eventNumber));
  }

  /** Passes an error to `onError`, and logs any error that the hook throws. */
  async report(error: unknown, connection?: Connection): Promise<void> {
    if (this.hasEnded || !this.agent) return this.log(error);
    try {
      // A hook that is declared as `onError(error)` does not expect a connection as its first argument.
      if (connection && this.agent.onError.length !== 1) await this.agent.onError(connection, error);
      else await this.agent.onError(error);
    } catch (unhandled) {
      this.log(unhandled);
    }
  }

  async destroy(): Promise<void> {
    this.#deletion ??= this.ask({ what: "delete" }).catch((error: unknown) => {
      this.#deletion = undefined;
      throw error;
    });
    await this.#deletion;
  }

  protected onEnded(message: string): void {
    this.#reportUnstoredChanges();
    for (const attempt of this.keptAttempts.values()) attempt.interrupt("lost", { isLost: true });
    eventContexts.run({ instance: this }, () => this.#controller.abort(new DOMException(message, "AbortError")));
  }
}
