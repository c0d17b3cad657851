// A host is a process that runs agent instances. It connects to Muster, which tells it which instances to start.
//
// The host and the server exchange JSON messages, called frames, over one WebSocket (the `Link`). This module passes
// each incoming frame to the instance that it is meant for. `frames.ts` describes the fields of a frame.

import { type AgentClass, announcementOf, hostedClasses } from "./classes.js";
import { Api } from "../client/http/api.js";
import { type KeyFunction, setting } from "../client/http/settings.js";
import { VERSION } from "../client/http/version.js";
import { checkOptionNames } from "../client/option-names.js";
import { json } from "./encoding.js";
import type { CountedFrame, Frame } from "./frames.js";
import { Instance } from "./instance.js";
import { Link } from "./link.js";
import { packageNameOf } from "./location.js";
import { ServerRequests } from "./server-requests.js";
import { Namespace, setDefaultRequests } from "./remote.js";
import type { Guard } from "./routing.js";
import type { InstanceRun, HostServices } from "./run.js";
import { loadEngine } from "./sql/engine.js";
import { containUncaughtErrors } from "./uncaught.js";
import { Tunnels } from "./tunnels.js";
import { withoutMusterVariables } from "./variables.js";

const IDLE_CHECK_MS = 500;

/** The options of `host`. */
export interface HostOptions {
  /** The URL of the Muster server. The default is `MUSTER_URL`. */
  url?: string;
  /**
   * An agent key, or a function that returns the key. The host calls the function each time it connects to Muster. The
   * default is `MUSTER_KEY`.
   */
  key?: string | KeyFunction;
  /**
   * The maximum number of instances that this host keeps in memory. The default is 10,000, which is also the highest
   * allowed value.
   */
  slots?: number;
  /** If true, anyone can access the classes that have no `access` option. The command's flag `--public` sets this. */
  public?: boolean;
  /** Additional values for `this.env` in every agent. */
  env?: object;
  /**
   * The default argument for the `onStart` hook of every instance. To start one instance with a different value, call
   * `getAgentByName(env.Counter, name, { props })`.
   */
  props?: unknown;
  /**
   * Checks each new WebSocket connection before the client receives any data. If this function returns a 4xx response,
   * the WebSocket is closed with a code of 4000 plus the HTTP status. For example, status 403 becomes close code 4403.
   */
  onBeforeConnect?: Guard;
  /**
   * Checks each HTTP request before `onRequest` runs. The check is skipped when your own code calls an instance
   * directly, as in `env.Room.getByName("lobby").fetch(request)`.
   */
  onBeforeRequest?: Guard;
  /**
   * The default export's `fetch`, if clients' requests must pass through it.
   *
   * @internal
   */
  router?: ((request: Request) => Promise<Response>) | undefined;
  /**
   * The file that defines the classes. The default is the process's main script.
   *
   * @internal
   */
  entryPoint?: string;
  /**
   * The stored names of the classes that a project's migrations have deleted.
   *
   * @internal
   */
  deletedClasses?: string[];
}

const OPTION_NAMES = [
  "url",
  "key",
  "slots",
  "public",
  "env",
  "props",
  "onBeforeConnect",
  "onBeforeRequest",
  "router",
  "entryPoint",
  "deletedClasses",
] satisfies (keyof HostOptions)[];

/** Maps class names to agent classes. */
type Classes = Record<string, AgentClass>;

/** A hosted class, which is either an `Agent` or a Durable Object. */
export interface DeclaredClass {
  /** The description of the class in the `hello` frame, which the host sends when it connects. */
  announcement: object;
  start: (services: HostServices, start: Frame<"start">) => InstanceRun;
}

/** Connects this process to Muster and runs agent instances. Create this object with the `host()` function. */
export class Host<C extends Classes = Classes> {
  /**
   * The object that agents see as `this.env`. It contains the environment variables except `MUSTER_*`, and one
   * `Namespace` object for each hosted class. For example, `env.Counter` gives access to the instances of the class
   * `Counter`.
   */
  readonly env: { [Name in keyof C]: Namespace<InstanceType<C[Name]>> } & Record<string, unknown>;
  /** @internal */
  readonly tunnels: Tunnels;
  readonly #classes: Map<string, DeclaredClass>;
  readonly #instances = new Map<number, InstanceRun>();
  readonly #services: HostServices;

  /** @hidden @param objects The classes of a project's Durable Objects, by their names in URLs. */
  constructor(classes: C, options: HostOptions = {}, objects = new Map<string, DeclaredClass>()) {
    checkOptionNames("a host", options, OPTION_NAMES);
    const { url = setting(["MUSTER_URL"]), slots } = options;
    const configuredKey = options.key ?? setting(["MUSTER_KEY"]);

    // A pasted key often has spaces or quotes around it.
    const key = typeof configuredKey === "function" ? configuredKey : configuredKey?.replaceAll(/^\W+|\W+$/g, "");

    if (!url?.trim()) throw new TypeError("Set MUSTER_URL to Muster's address");
    if (!key) throw new TypeError("Set MUSTER_KEY to the key of an agent");
    if (slots !== undefined && !(Number.isInteger(slots) && slots > 0)) {
      throw new RangeError("`slots` must be a positive integer");
    }

    this.#classes = new Map(objects);
    for (const [name, hosted] of hostedClasses(classes)) {
      this.#classes.set(name, {
        announcement: announcementOf(hosted, options),
        start: (services, start) => new Instance(services, hosted, start),
      });
    }

    const packageName = packageNameOf(options.entryPoint ?? process.argv[1] ?? ".");
    const socketUrl = linkUrl(url.trim());
    const api = new Api({ url, key }, "MUSTER_KEY");
    const link = new Link({
      url: socketUrl,
      api,
      hello: {
        library: `ts/${VERSION}`,
        classes: [...this.#classes.values()].map(({ announcement }) => ({ ...announcement, package: packageName })),
        slots,
        deleted_classes: options.deletedClasses,
      },
      onFrame: (frame) => this.#receive(frame),
      onLost: () => this.#onSessionLost(),
    });

    this.tunnels = new Tunnels(link);
    const requests = new ServerRequests(link);
    const namespaces = Object.fromEntries(Object.keys(classes).map((name) => [name, new Namespace(requests, name)]));
    this.env = { ...withoutMusterVariables(process.env), ...options.env, ...namespaces } as typeof this.env;

    this.#services = {
      link,
      api,
      requests,
      env: this.env,
      options,
      onEnded: (runNumber) => this.#instances.delete(runNumber),
    };

    setDefaultRequests(requests);
    this.#run().catch((error: Error) => link.end(error));
  }

  /**
   * Resolves when Muster accepts the host. If Muster permanently denies the connection, the promise rejects with a
   * `Refused` error.
   */
  get ready(): Promise<void> {
    return this.#services.link.ready;
  }

  /**
   * Resolves after `close()` finishes. The promise rejects with a `Refused` error if Muster denies the connection, for
   * example because the host's key was revoked.
   */
  get closed(): Promise<void> {
    return this.#services.link.closed;
  }

  /** The names of the hosted classes as they appear in URLs, such as "chat-agent" for the class `ChatAgent`. */
  get classes(): string[] {
    return [...this.#classes.keys()];
  }

  /**
   * Waits for the instances to finish their running hooks and method calls, and then disconnects the host. Clients stay
   * connected, and the instances move to other hosts.
   */
  async close(): Promise<void> {
    this.#services.link.drain();
    // Return the running tasks to their queues, so that other hosts can continue them. Muster may send such a task back
    // to an instance on this host that has not stopped yet. The task then runs here until that instance stops.
    for (const instance of this.#instances.values()) {
      if (instance instanceof Instance) instance.handOverTasks();
    }
    await Promise.allSettled([this.closed]);
  }

  async #run(): Promise<void> {
    if (this.#classes.size > 0) {
      containUncaughtErrors();
      await loadEngine();
    }

    this.#services.link.open();
    const timer = setInterval(() => {
      const now = performance.now();
      for (const instance of this.#instances.values()) instance.checkIdle(now);
    }, IDLE_CHECK_MS);
    await this.closed.finally(() => clearInterval(timer));
  }

  #receive(frame: CountedFrame): void {
    if (frame.t === "start") this.#start(frame);
    else if (frame.t === "answer") this.#services.requests.onResponse(frame);
    else if ("s" in frame) this.tunnels.receive(frame);
    else this.#instances.get(frame.i)?.receive(frame);
  }

  #start(start: Frame<"start">): void {
    const hosted = this.#classes.get(start.class);
    if (!hosted) {
      // Event number 0 stands for the start of the instance, so this frame reports that the start has failed.
      return this.#services.link.send(
        json({ t: "done", i: start.i, n: 0, error: `This host has no class ${start.class}` }),
      );
    }
    const instance = hosted.start(this.#services, start);
    this.#instances.set(start.i, instance);
    // An instance starts when the last of its stored connections and database pages arrives. An instance with nothing
    // to load would wait forever, so `loaded(0)` starts it right away.
    instance.loaded(0);
  }

  #onSessionLost(): void {
    for (const instance of this.#instances.values()) instance.end("the connection to Muster was lost");
    this.#services.requests.abandon(undefined, "The host is not connected to Muster");
    this.tunnels.closeAll();
  }
}

function linkUrl(address: string): string {
  if (!/^(http|ws)s?:\/\//i.test(address) || !URL.canParse(address)) {
    throw new TypeError(`Muster's address must be an http, https, ws or wss URL, not ${address}`);
  }
  const { protocol, host: authority, pathname } = new URL(address);
  return `${protocol.replace("http", "ws")}//${authority}${pathname.replace(/\/+$/, "")}/socket/host`;
}

/**
 * Connects to Muster and hosts the given classes. If your process only needs to call instances that run elsewhere, call
 * `host()` with no arguments. Then use `getAgentByName` to reach an instance.
 */
export function host<C extends Classes>(classes: C = {} as C, options: HostOptions = {}): Host<C> {
  return new Host(classes, options);
}
