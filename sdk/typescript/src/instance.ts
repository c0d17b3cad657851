// One start of an instance in this process, from `start` to `stopped`.

import type { Agent } from "./agent.js";
import { AgentContext } from "./agent-context.js";
import { handleCall } from "./calls.js";
import type { HostedClass } from "./classes.js";
import type { Api } from "./client/api.js";
import { Clients } from "./clients.js";
import type { Connection } from "./connection.js";
import { type Scope, scopes } from "./context.js";
import { errorText, json } from "./encoding.js";
import type { Frame, InstanceEvent, InstanceFrame } from "./frames.js";
import type { HostOptions } from "./host.js";
import { handleRequest } from "./http.js";
import type { Link } from "./link.js";
import { handleNotice, handleTask } from "./marketplace.js";
import { AskError, type Question, type Questions } from "./questions.js";
import { Reply } from "./reply.js";
import { SharedState } from "./shared-state.js";
import { Database } from "./sql/database.js";
import { Timers } from "./timers.js";
import type { Attempt } from "./worker/attempt.js";

const SLEEP_AFTER_MS = 30_000;

/** What the instances of a host share. */
export interface Services {
  link: Link;
  /** Made on demand, since most hosts need only the link. */
  api: () => Api;
  questions: Questions;
  env: object;
  options: HostOptions;
  onEnded: (i: number) => void;
}

export class Instance {
  readonly name: string;
  readonly clients = new Clients(this);
  readonly timers = new Timers(this);
  readonly attempts = new Set<Attempt>();
  readonly state: SharedState;
  /** Set by the constructor of `Agent`, so that those of its subclasses can use all of it. */
  agent!: Agent;
  readonly #i: number;
  readonly #replies = new Map<number, Reply>();
  readonly #controller = new AbortController();
  /** Until all its connections and pages have come. */
  #loading: { start: Frame<"start">; missing: number } | undefined;
  #database: Database | undefined;
  /** Work that a stop waits for. */
  #busy = 0;
  #keptAlive = 0;
  /** `undefined` after any activity: the clock is read by `checkIdle`, not for each message. */
  #quietSince: number | undefined;
  #stopDeadline: NodeJS.Timeout | undefined;
  #deletion: Promise<unknown> | undefined;
  #ended = false;

  constructor(
    readonly services: Services,
    readonly hosted: HostedClass,
    start: Frame<"start">,
  ) {
    this.#i = start.i;
    this.name = start.name;
    this.state = new SharedState(this, start.state);
    this.#loading = { start, missing: (start.connections ?? 0) + (start.pages ?? 0) };
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** False once nothing may be stored any more. */
  get isAlive(): boolean {
    return !this.#ended && !this.isDestroyed;
  }

  /** From the call of `destroy` on, unless that fails. */
  get isDestroyed(): boolean {
    return this.#deletion !== undefined;
  }

  get database(): Database {
    if (!this.isAlive) throw new Error("The agent has stopped");
    return (this.#database ??= new Database(() => this.#sendPages()));
  }

  receive(frame: InstanceFrame): void {
    switch (frame.t) {
      case "message":
        return this.clients.message(frame);
      case "connections":
        this.clients.restore(frame.list);
        return this.loaded(frame.list.length);
      case "pages":
        return this.loaded(this.database.file.load(frame.size, frame.put));
      case "cancel":
        return scopes.run({ instance: this }, () => this.#replies.get(frame.n)?.cancel());
      case "taken":
        return this.#replies.get(frame.n)?.taken(frame.bytes);
      case "stop":
        return this.#stop(frame.ms);
      default:
        if ("n" in frame) void this.#run(frame);
    }
  }

  /** Counts connections and pages. The code starts when it has all, as it reads both synchronously. */
  loaded(count: number): void {
    if (!this.#loading || (this.#loading.missing -= count) > 0) return;
    const { start } = this.#loading;
    this.#loading = undefined;
    void scopes.run({ instance: this }, () => this.track(this.#start(start)));
  }

  async #start({ timers, props = this.services.options.props }: Frame<"start">): Promise<void> {
    try {
      if (timers) await this.timers.load();
      await new this.hosted.Class(new AgentContext(this), this.services.env as never).onStart(props);
      this.send("done", { n: 0 });
    } catch (error) {
      await this.report(error);
      this.send("done", { n: 0, error: errorText(error) });
      this.end("its start failed");
    }
  }

  async #run(event: InstanceEvent): Promise<void> {
    const client = "c" in event ? event.c : undefined;
    const reply = new Reply(this, event.n, client);
    const scope: Scope = { instance: this, connection: this.clients.get(client), level: "level" in event ? event.level : 0 };
    this.#replies.set(event.n, reply);
    this.enter();
    try {
      await scopes.run(scope, () => this.#handle(event, reply, scope));
      reply.done();
    } catch (error) {
      reply.fail(error);
    }
    this.#replies.delete(event.n);
    this.leave();
  }

  #handle(event: InstanceEvent, reply: Reply, scope: Scope): void | Promise<void> {
    switch (event.t) {
      case "connect":
        return this.clients.connect(event, scope);
      case "closed":
        for (const other of this.#replies.values()) if (other.client === event.c) other.cancel();
        return this.clients.closed(event);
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
      case "notice":
        return handleNotice(event, this);
      default:
        throw new Error(`This host does not know the event ${event.t}`);
    }
  }

  send(type: string, fields: object): void {
    this.#emit(json({ t: type, i: this.#i, ...fields }));
  }

  /** For fields that are JSON already. */
  sendFields(type: string, fields: string): void {
    this.#emit(`{"t":"${type}","i":${this.#i},${fields}}`);
  }

  #emit(frame: string): void {
    if (this.#ended) return;
    this.#sendPages();
    this.#quietSince = undefined;
    this.services.link.send(frame);
  }

  /** Before any other frame, so that nobody hears of a row that a crash could take back. */
  #sendPages(): void {
    if (!this.#database?.file.isChanged || !this.isAlive) return;
    for (const change of this.#database.file.takeChanges()) this.send("pages", change);
  }

  ask(question: Question): Promise<unknown> {
    if (this.#ended) return Promise.reject(new AskError("The agent has stopped", true));
    this.#sendPages();
    return this.track(this.services.questions.ask(question, this.#i));
  }

  enter(): void {
    this.#busy += 1;
  }

  leave(): void {
    this.#busy -= 1;
    this.#quietSince = undefined;
    if (this.#stopDeadline) this.#stopIfDone();
  }

  async track<T>(work: T | Promise<T>): Promise<T> {
    this.enter();
    try {
      return await work;
    } finally {
      this.leave();
    }
  }

  /** Prevents sleep, but does not delay a host that shuts down. */
  keepAlive(): () => void {
    let released = false;
    this.#keptAlive += 1;
    return () => {
      if (!released) this.#keptAlive -= 1;
      released = true;
    };
  }

  checkIdle(now: number): void {
    if (this.#busy > 0 || this.#keptAlive > 0 || this.#loading) this.#quietSince = undefined;
    else if (now - (this.#quietSince ??= now) >= (this.hosted.options.sleepAfterMs ?? SLEEP_AFTER_MS)) this.send("idle", {});
  }

  /** Gives an error to `onError`, and logs what that throws. */
  async report(error: unknown, connection?: Connection): Promise<void> {
    if (this.#ended || !this.agent) return this.log(error);
    try {
      // Who declares `onError(error)` expects no connection in its place.
      await (connection && this.agent.onError.length !== 1 ? this.agent.onError(connection, error) : this.agent.onError(error));
    } catch (unhandled) {
      this.log(unhandled);
    }
  }

  log(error: unknown): void {
    console.error("%s/%s:", this.hosted.name, this.name, error);
  }

  async destroy(): Promise<void> {
    await (this.#deletion ??= this.ask({ what: "delete" }).catch((error: unknown) => {
      this.#deletion = undefined;
      throw error;
    }));
  }

  #stop(withinMs: number): void {
    if (this.#loading || withinMs === 0) return this.#stopped();
    this.#stopDeadline ??= setTimeout(() => this.#stopped(), withinMs);
    this.#stopIfDone();
  }

  /** A turn later, as code that awaited the last piece of work may begin the next. */
  #stopIfDone(): void {
    setImmediate(() => {
      if (this.#busy === 0) this.#stopped();
    });
  }

  #stopped(): void {
    this.send("stopped", {});
    this.end("Muster stopped it");
  }

  /** Nothing that the code does from here on reaches Muster. */
  end(why: string): void {
    if (this.#ended) return;
    this.#ended = true;
    clearTimeout(this.#stopDeadline);
    this.#database?.close();
    this.#database = undefined;
    this.services.onEnded(this.#i);
    const message = `The agent has stopped: ${why}`;
    this.services.questions.abandon(this.#i, message);
    scopes.run({ instance: this }, () => {
      this.#controller.abort(new DOMException(message, "AbortError"));
      for (const reply of this.#replies.values()) reply.cancel();
    });
  }
}
