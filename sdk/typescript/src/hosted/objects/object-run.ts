// A running instance of a Cloudflare project's class. Requests from clients go to the project's default export. The
// Durable Object itself is constructed only when a call through a stub or an alarm reaches it.
//
// The constructed object is held in an `Actor`. If the object is reset, the instance keeps running and creates a new
// `Actor` when it next needs one.

import { setMaxListeners } from "node:events";
import { rejectAgentData } from "../foreign-data.js";
import type { Frame, InstanceEvent, ListedConnection, TimerEntry } from "../frames.js";
import { requestOf, respond } from "../http.js";
import type { Reply } from "../reply.js";
import { InstanceRun, type HostServices, SLEEP_AFTER_MS } from "../run.js";
import { AcceptedSockets } from "./accepted-sockets.js";
import { Actor, type ObjectClass } from "./actor.js";
import { Alarm } from "./alarm.js";
import { Connections } from "./connections.js";
import { type Deliver, localEndpoint } from "./endpoint.js";
import { idOfInstance } from "./ids.js";
import { enter } from "./scope.js";

/** How long a pending timer or an unawaited request keeps an otherwise idle instance in memory. */
const BACKGROUND_MS_MAX = 15 * 60_000;

export interface ObjectOptions {
  /**
   * The Durable Object class. It is undefined if this instance only routes requests and holds no object. For example,
   * suppose that the binding `ROOMS` refers to the class `Chat`. Clients can connect to "rooms", but the objects are
   * stored under "chat", so "rooms" has no class.
   */
  Class: ObjectClass | undefined;
  /** The `fetch` handler of the project's default export. */
  fetch: (request: Request) => Promise<Response>;
  sleepAfterMs: number | undefined;
}

export class ObjectRun extends InstanceRun {
  readonly sockets = new AcceptedSockets(() => this.actor);
  readonly deliver: Deliver = (event) => this.actor.deliver(event);
  readonly endpoint = localEndpoint(this.deliver);
  readonly #options: ObjectOptions;
  readonly #controller = new AbortController();
  readonly #connections = new Connections(this);
  readonly #alarm = new Alarm(this);
  #actor: Actor | undefined;
  #backgroundCount = 0;
  /**
   * Muster limits how many events an instance may have open at once, and `checkIdle` exempts long-running events from
   * that limit. This is the number of the last event that was exempted.
   */
  #lastReleasedEvent = 0;

  constructor(services: HostServices, options: ObjectOptions, start: Frame<"start">) {
    super(services, start, "object");
    this.#options = options;
    setMaxListeners(0, this.signal);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get actor(): Actor {
    if (this.#actor && !this.#actor.signal.aborted) return this.#actor;
    const { Class } = this.#options;
    if (!Class) throw new Error(`This host has no class ${this.className}`);

    const id = idOfInstance(this.className, this.name);
    this.#actor = new Actor(this, {
      Class,
      id,
      database: this.database,
      path: "",
      alarm: this.#alarm,
      sockets: this.sockets,
      onAbort: () => this.#discardUnsentWrites(),
    });

    return this.#actor;
  }

  #discardUnsentWrites(): void {
    if (this.hasEnded) return;
    this.discardUnsentChanges();
    this.#alarm.updateSoon();
  }

  /** Keeps the instance in memory for longer. The caller must call the returned function exactly once. */
  delaySleep(): () => void {
    this.#backgroundCount += 1;
    return () => void (this.#backgroundCount -= 1);
  }

  fetchFromClient(request: Request): Promise<Response> {
    // Remove the client IP header, because programs trust it and the client could have forged it. The real address is
    // not available here, because the request came through Muster.
    request.headers.delete("cf-connecting-ip");
    return enter({ run: this }, () => this.#options.fetch(request));
  }

  /**
   * Checks whether the instance is idle, and exempts unfinished events from Muster's limit on concurrent events.
   * Sending an empty `part` frame is what exempts an event. Without the exemption, handlers that wait for a later event
   * could use up the limit, and that later event would never arrive.
   */
  override checkIdle(now: number): void {
    for (const [eventNumber, reply] of this.replies) {
      if (eventNumber <= this.#lastReleasedEvent) continue;
      this.#lastReleasedEvent = eventNumber;
      reply.part({});
    }
    super.checkIdle(now);
  }

  protected get sleepAfterMs(): number {
    return this.#backgroundCount > 0 ? BACKGROUND_MS_MAX : (this.#options.sleepAfterMs ?? SLEEP_AFTER_MS);
  }

  protected restore(connections: ListedConnection[]): void {
    for (const listed of connections) this.#connections.restore(listed);
  }

  protected async start({ state, timers }: Frame<"start">): Promise<void> {
    const page = timers ? ((await this.ask({ what: "schedules", skip: 0 })) as { list: TimerEntry[] }) : { list: [] };
    try {
      rejectAgentData(this, state, page.list);
    } catch (error) {
      this.log(error);
      throw error;
    }
    this.#alarm.load(page.list[0]);
  }

  protected handle(event: InstanceEvent): void {
    void this.replyTo(event, (reply) => this.#handle(event, reply));
  }

  #handle(event: InstanceEvent, reply: Reply): unknown {
    switch (event.t) {
      case "connect":
        return this.#connections.connect(event);
      case "message":
        return this.#connections.message(event);
      case "closed":
        return this.#connections.closed(event);
      case "request":
        return this.fetchFromClient(requestOf(event, reply)).then((response) => respond(response, reply));
      case "timer":
        return this.#alarm.fire(event);
      default:
        throw new Error("A Durable Object can only be called by code in the same project");
    }
  }

  protected override beforeStopped(isAbortingWork: boolean): void {
    this.#connections.stop(isAbortingWork || this.#backgroundCount > 0);
  }

  protected onEnded(message: string): void {
    const reason = Object.assign(new Error(`${this.className}/${this.name}: ${message}`), { retryable: true });
    this.#controller.abort(reason);
    this.#actor?.abort(reason);
  }
}
