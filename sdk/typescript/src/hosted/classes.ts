// Validates the agent classes of a host and their options, and builds the description that the host sends to Muster.
//
// A host is a process that runs agent instances. The `marketplace` option names the one instance that receives the
// tasks and notifications of the host's agent account.

import { Agent, type AgentOptions } from "./agent.js";
import type { AgentContext } from "./agent-context.js";
import { checkFetchHook } from "./fetch-hook.js";
import type { HostOptions } from "./host.js";
import { toKebabCase } from "./names.js";

/** A class that extends `Agent`. */
export interface AgentClass {
  new (ctx: AgentContext, env: never): Agent;
  options?: AgentOptions;
}

export interface HostedClass {
  Class: AgentClass;
  /** The class's name in `env`. */
  className: string;
  /** The class's name in URLs. */
  name: string;
  options: AgentOptions;
  /** The name of the instance that receives tasks and notifications. */
  marketplace: string | undefined;
}

export const TASK_SLOTS = 10;

export const isAgentClass = (value: unknown): value is AgentClass =>
  typeof value === "function" && value.prototype instanceof Agent;

/**
 * Merges a class's options with the options of its base classes. Without the merge, a subclass that declares any option
 * would lose the inherited `access` restriction.
 */
function optionsOf(Class: unknown): AgentOptions {
  return isAgentClass(Class) ? { ...optionsOf(Object.getPrototypeOf(Class)), ...Class.options } : {};
}

function marketplaceInstance(Class: AgentClass, options: AgentOptions): string | undefined {
  const { marketplace = "onTask" in Class.prototype || "onNotice" in Class.prototype } = options;
  return marketplace === true ? "default" : marketplace || undefined;
}

export function hostedClasses(classes: Record<string, AgentClass>): Map<string, HostedClass> {
  const hosted = new Map<string, HostedClass>();
  let taskHandler: HostedClass | undefined;
  for (const [className, Class] of Object.entries(classes)) {
    if (!isAgentClass(Class)) {
      throw new TypeError(
        `${className} does not extend Agent. Import \`Agent\` from muster-agents, and use it as the base class`,
      );
    }

    const name = toKebabCase(className);
    const existing = hosted.get(name);
    if (existing?.Class === Class) continue;
    if (existing) {
      throw new TypeError(
        `${existing.className} and ${className} have the same name in URLs (${name}): rename one of the classes`,
      );
    }

    const options = optionsOf(Class);
    checkOptions(className, options);
    checkFetchHook(Class.prototype as object);

    // A class that is exported under two names receives tasks under the first name.
    const entry = {
      Class,
      className,
      name,
      options,
      marketplace: taskHandler?.Class === Class ? undefined : marketplaceInstance(Class, options),
    };

    if (entry.marketplace !== undefined) {
      if (taskHandler) {
        throw new TypeError(
          `${taskHandler.className} and ${className} both handle tasks, but a host allows only one such class. To ` +
            "turn off tasks for one class, add `static options = { marketplace: false }` to that class",
        );
      }
      taskHandler = entry;
    }

    hosted.set(name, entry);
  }

  return hosted;
}

/**
 * Warns about the classes that anyone can access, unless their code shows that somebody has thought about access.
 * `onBeforeConnect` protects only WebSockets, and `onBeforeRequest` protects only HTTP requests.
 */
export function warnIfPublicByDefault(classes: HostedClass[], hostOptions: HostOptions): void {
  const { onBeforeConnect, onBeforeRequest, router } = hostOptions;

  const names: string[] = [];
  for (const { Class, className, options } of classes) {
    const prototype = Class.prototype as Agent;
    const checksRequests = prototype.fetch !== Agent.prototype.fetch;
    const isOpenToHttp = !onBeforeRequest && prototype.onRequest !== Agent.prototype.onRequest;
    if (options.access === undefined && !checksRequests && (!onBeforeConnect || isOpenToHttp)) names.push(className);
  }
  if (names.length === 0) return;

  // Many default exports only call `routeAgentRequest`, and check nothing.
  const who = router ? "anyone whom the default export lets through" : "anyone who can reach Muster";
  const action = onBeforeConnect ? "send HTTP requests to" : "read and change";
  let missingGuard = "";
  if (onBeforeConnect) missingGuard = " `onBeforeConnect` checks only WebSockets, and `onBeforeRequest` is not set.";
  if (onBeforeRequest) missingGuard = " `onBeforeRequest` does not check WebSockets, and `onBeforeConnect` is not set.";
  console.error(
    `muster-agents: ${who} can ${action} the instances of ${names.join(", ")}.${missingGuard} Add ` +
      '`static options = { access: "owner" }` to the class, or `access: "anyone"` if it needs no Muster credential.',
  );
}

// Describes a class to Muster. `again` asks Muster to redeliver a client's message if the host dies while handling it.
// `raw` turns off the automatic messages to clients. `records` says that the host supports stored step results.
export function announcementOf({ Class, name, marketplace, options }: HostedClass): object {
  const {
    again,
    raw,
    access,
    sendIdentityOnConnect,
    taskSlots = "onTask" in Class.prototype ? TASK_SLOTS : 0,
  } = options;

  return {
    class: name,
    again,
    raw,
    access,
    identity: sendIdentityOnConnect,
    marketplace,
    task_slots: taskSlots,
    records: true,
    reports_stops: true,
    strict: options.strict || undefined,
  };
}

const OPTION_NAMES: string[] = [
  "access",
  "again",
  "raw",
  "marketplace",
  "taskSlots",
  "strict",
  "sendIdentityOnConnect",
  "sleepAfterMs",
  "retry",
  "hibernate",
  "keepAliveIntervalMs",
  "hungScheduleTimeoutSeconds",
] satisfies (keyof AgentOptions)[];

/**
 * Validates a class's options. An invalid `access` value throws, because a typo there would otherwise leave the class
 * open to everyone. An unknown option name causes only a warning, because code written for Cloudflare may use options
 * that Muster lacks.
 */
function checkOptions(className: string, options: AgentOptions): void {
  for (const name of Object.keys(options)) {
    if (!OPTION_NAMES.includes(name)) {
      console.error(`muster-agents: ${className}.options.${name} is unknown and has no effect`);
    }
  }
  if (options.hungScheduleTimeoutSeconds !== undefined) {
    console.error(
      `muster-agents: ${className}.options.hungScheduleTimeoutSeconds has no effect except on the log. The next ` +
        "scheduled call waits until the previous one has ended, so give the method a timeout of its own",
    );
  }
  if (![undefined, "anyone", "credential", "owner"].includes(options.access)) {
    throw new TypeError(`${className}.options.access must be "anyone", "credential" or "owner"`);
  }
}
