// A run is one period in which an instance is in memory on this host. It begins with Muster's `start` frame and ends
// with the host's `stopped` frame. This base class serves both agents and Durable Objects. It detects when the instance
// is idle. It also holds back each outgoing message until the database writes that came before the message have been
// sent.
//
// Each instance has a SQLite database in memory, and the Muster server stores its pages. Messages are held back so that
// a client never learns of a write that could still be lost in a crash.

import type { Api } from "../client/http/api.js";
import { errorText, json } from "./encoding.js";
import type { Frame, InstanceEvent, InstanceFrame, ListedConnection } from "./frames.js";
import type { HostOptions } from "./host.js";
import type { Link } from "./link.js";
import { AskError, type ServerRequest, type ServerRequests } from "./server-requests.js";
import { Reply } from "./reply.js";
import type { SizeLimits } from "./size-limits.js";
import { Database, type Dialect } from "./sql/database.js";

export const SLEEP_AFTER_MS = 30_000;

/** The objects that all instances of a host share. */
export interface HostServices {
  link: Link;
  api: Api;
  requests: ServerRequests;
  env: object;
  options: HostOptions;
  onEnded: (runNumber: number) => void;
}

export abstract class InstanceRun {
  readonly name: string;
  protected readonly replies = new Map<number, Reply>();
  readonly className: string;
  readonly #runNumber: number;
  readonly #dialect: Dialect;
  /** Set until all the instance's connections and database pages have arrived. */
  #loading: { start: Frame<"start">; missing: number } | undefined;
  #database: Database | undefined;
  /**
   * Outgoing frames that are held back until the changed database pages have been sent. Otherwise a client could learn
   * of a write that is then lost in a crash.
   */
  readonly #bufferedFrames: string[] = [];
  #outputHolds = 0;
  #hasUnconfirmedPages = false;
  #syncing: Promise<unknown> | undefined;
  /** The number of running handlers and tracked promises. A stopping instance waits for this count to reach zero. */
  #busyCount = 0;
  #keepAliveCount = 0;
  /**
   * The time at which `checkIdle` first found the instance idle. Any activity resets it to `undefined`. Recording the
   * time of the last activity instead would mean reading the clock for every message, which is slower.
   */
  #idleSince: number | undefined;
  #stopDeadline: NodeJS.Timeout | undefined;
  #ended = false;

  constructor(
    readonly services: HostServices,
    start: Frame<"start">,
    dialect: Dialect,
  ) {
    this.#runNumber = start.i;
    this.className = start.class;
    this.#dialect = dialect;
    this.name = start.name;
    this.#loading = { start, missing: (start.connections ?? 0) + (start.pages ?? 0) };
  }

  protected abstract get sleepAfterMs(): number;
  protected abstract restore(connections: ListedConnection[]): void;
  protected abstract start(start: Frame<"start">): Promise<void>;
  protected abstract handle(event: InstanceEvent): void;
  protected abstract onEnded(message: string): void;

  /** Called before the `stopped` frame, as the last chance to send something. */
  protected beforeStopped(_isAbortingWork: boolean): void {}

  protected cancel(eventNumber: number): void {
    this.replies.get(eventNumber)?.cancel();
  }

  get sizes(): SizeLimits {
    return this.services.link.sizes;
  }

  get hasEnded(): boolean {
    return this.#ended;
  }

  protected get isBusy(): boolean {
    return this.#busyCount > 0;
  }

  /** False once the instance can no longer store anything. */
  get isAlive(): boolean {
    return !this.#ended;
  }

  get database(): Database {
    if (!this.isAlive) throw new Error("The agent has stopped");
    if (this.#database) return this.#database;

    // The flush runs after all microtasks, so that the writes of one tick are stored together.
    const flushSoon = () => queueMicrotask(() => process.nextTick(() => this.#flush()));
    this.#database = new Database(this.#dialect, this.sizes.databaseBytesMax, flushSoon);
    return this.#database;
  }

  receive(frame: InstanceFrame): void {
    switch (frame.t) {
      case "connections":
        this.restore(frame.list);
        return this.loaded(frame.list.length);
      case "pages":
        return this.loaded(this.database.file.load(frame.size, frame.put));
      case "cancel":
        return this.cancel(frame.n);
      // The reader of a streamed reply has consumed this many bytes.
      case "taken":
        return this.replies.get(frame.n)?.acknowledge(frame.bytes);
      case "stop":
        return this.#stop(frame.ms);
      default:
        if ("n" in frame) this.handle(frame);
    }
  }

  /**
   * Records that `count` more connections or database pages have arrived, and starts the instance once all have
   * arrived. The instance cannot start earlier, because the agent's code reads this data synchronously.
   */
  loaded(count: number): void {
    if (!this.#loading) return;
    this.#loading.missing -= count;
    if (this.#loading.missing > 0) return;

    const { start } = this.#loading;
    this.#loading = undefined;
    void this.track(this.#start(start));
  }

  async #start(start: Frame<"start">): Promise<void> {
    try {
      await this.start(start);
      // Event number 0 stands for the start of the instance.
      this.send("done", { n: 0 });
    } catch (error) {
      this.send("done", { n: 0, error: errorText(error) });
      this.#flush();
      this.end("the instance failed to start");
    }
  }

  /** Runs `work` for an event, and ends the event's reply when it has settled. */
  protected async replyTo(event: InstanceEvent, work: (reply: Reply) => unknown): Promise<void> {
    const reply = new Reply(this, event.n, "c" in event ? event.c : undefined);
    this.replies.set(event.n, reply);
    this.enter();

    try {
      await work(reply);
      reply.done();
    } catch (error) {
      reply.fail(error);
    }

    this.replies.delete(event.n);
    this.leave();
  }

  send(type: string, fields: object): void {
    if (!this.#ended) this.#emit(json({ t: type, i: this.#runNumber, ...fields }));
  }

  /** Like `send`, for fields that are already encoded as JSON. */
  sendFields(type: string, fields: string): void {
    if (!this.#ended) this.#emit(`{"t":"${type}","i":${this.#runNumber},${fields}}`);
  }

  readonly #emit = (frame: string): void => {
    this.#idleSince = undefined;
    if (this.#hasUnsentPages || this.#bufferedFrames.length > 0) {
      this.#bufferedFrames.push(this.services.link.checkFrameSize(frame));
    } else {
      this.services.link.send(frame);
    }
  };

  get #hasUnsentPages(): boolean {
    return this.#outputHolds > 0 || this.#database?.file.isChanged === true;
  }

  #flush(): void {
    if (this.#ended || this.#outputHolds > 0) return;
    const { link } = this.services;
    if (this.#database?.file.isChanged) {
      for (const fields of this.#database.file.takeFrames()) {
        link.send(`{"t":"pages","i":${this.#runNumber},${fields}}`);
      }
      this.#hasUnconfirmedPages = true;
      this.#idleSince = undefined;
    }
    for (const frame of this.#bufferedFrames.splice(0)) link.send(frame);
  }

  /**
   * Holds back all outgoing messages until the returned function is called. Use it while a change is still waiting to
   * be written to the database file.
   */
  holdOutput(): () => void {
    this.#outputHolds += 1;
    return () => {
      this.#outputHolds -= 1;
      this.#flush();
    };
  }

  /** Returns a promise that resolves once all changes so far are stored, or `undefined` if they already are. */
  sync(): Promise<unknown> | undefined {
    if (this.#hasUnsentPages || this.#hasUnconfirmedPages) {
      this.#hasUnconfirmedPages = false;
      const syncing = this.ask({ what: "sync" }).then(() => {
        if (this.#syncing === syncing) this.#syncing = undefined;
      });
      this.#syncing = syncing;
    }
    return this.#syncing;
  }

  /** Sends a request to Muster. With `skipsQueue`, it goes out before database changes that have not been sent yet. */
  ask(request: ServerRequest, skipsQueue = false): Promise<unknown> {
    if (this.#ended) return Promise.reject(new AskError("The agent has stopped", true));
    return this.track(this.services.requests.ask(request, this.#runNumber, skipsQueue ? undefined : this.#emit));
  }

  // Marks the instance as busy until the matching call of `leave`.
  enter(): void {
    this.#busyCount += 1;
  }

  leave(): void {
    this.#busyCount -= 1;
    this.#idleSince = undefined;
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

  /** Keeps an idle instance in memory until the returned function is called. It does not delay the host's shutdown. */
  keepAlive(): () => void {
    let released = false;
    this.#keepAliveCount += 1;
    return () => {
      if (!released) this.#keepAliveCount -= 1;
      released = true;
    };
  }

  checkIdle(now: number): void {
    if (this.#busyCount > 0 || this.#keepAliveCount > 0 || this.#loading) {
      this.#idleSince = undefined;
      return;
    }

    this.#idleSince ??= now;
    if (now - this.#idleSince >= this.sleepAfterMs) this.send("idle", {});
  }

  log(error: unknown): void {
    console.error("%s/%s:", this.className, this.name, error);
  }

  #stop(withinMs: number): void {
    if (this.#loading || withinMs === 0) return this.#reportStopped();
    this.#stopDeadline ??= setTimeout(() => this.#reportStopped(), withinMs);
    this.#stopIfDone();
  }

  /**
   * Tells Muster that the instance has stopped, if no work is left. The check is delayed by one tick, because code that
   * awaited the last promise may still start more work.
   */
  #stopIfDone(): void {
    setImmediate(() => {
      if (this.#busyCount === 0) this.#reportStopped();
    });
  }

  #reportStopped(isAbortingWork = this.#busyCount > 0): void {
    if (this.#ended) return;
    this.beforeStopped(isAbortingWork);
    this.send("stopped", {});
    this.#flush();
    this.end("Muster stopped the instance");
  }

  /**
   * Discards the unsent database changes. If there is buffered output, the run fails, because that output may depend on
   * the discarded changes. Close the database before calling this.
   */
  protected discardUnsentChanges(): void {
    if (this.#database?.file.discardChanges() && this.#bufferedFrames.length > 0) {
      this.fail("The instance was reset, so its uncommitted storage writes and unsent messages were discarded.");
    }
  }

  /** Stops immediately, and discards the database changes and the output that have not been sent. */
  fail(error: unknown): void {
    this.log(error);
    this.#database?.file.takeChanges();
    this.#bufferedFrames.length = 0;
    this.#outputHolds = 0;
    this.#reportStopped(true);
  }

  /** Ends the run. Nothing that the instance's code does afterwards reaches Muster. */
  end(reason: string): void {
    if (this.#ended) return;
    this.#ended = true;
    clearTimeout(this.#stopDeadline);
    this.#database?.close();
    this.#database = undefined;

    this.services.onEnded(this.#runNumber);
    const message = `The agent has stopped: ${reason}`;
    this.services.requests.abandon(this.#runNumber, message);
    this.onEnded(message);
    for (const eventNumber of this.replies.keys()) this.cancel(eventNumber);
  }
}
