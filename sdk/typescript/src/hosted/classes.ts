// Validates the agent classes of a host and their options, and builds the description that the host sends to Muster.
//
// A host is a process that runs agent instances. The `marketplace` option names the one instance that receives the
// tasks and notifications of the host's agent account.

import { checkOptionNames } from "../client/option-names.js";
import { Agent, type AgentOptions } from "./agent.js";
import type { AgentContext } from "./agent-context.js";
import { checkFetchHook } from "./fetch-hook.js";
import type { HostOptions } from "./host.js";
import { toKebabCase } from "./names.js";
import { RETRY_OPTION_NAMES } from "./retry.js";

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
    if ("access" in Class || "option" in Class) {
      throw new TypeError(`${className} has a misplaced option: write \`static options = { access: … }\``);
    }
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
 * Returns an error if an agent has `onTask` or `onNotice` as a class field that would not be called. The host tells
 * Muster about these hooks before it constructs any instance, and then sees only the methods.
 */
export function findUncalledHook({ Class, className, options }: HostedClass, agent: Agent): TypeError | undefined {
  if (options.marketplace === false) return undefined;
  const getsNotices = marketplaceInstance(Class, options) !== undefined;
  const getsTasks = getsNotices && ("onTask" in Class.prototype || options.taskSlots !== undefined);

  const problem = (hook: string) =>
    new TypeError(
      `${className}.${hook} is a class field, which Muster does not call. Write it as a method: ${hook}(…) { … }`,
    );
  if ("onTask" in agent && !getsTasks) return problem("onTask");
  if ("onNotice" in agent && !getsNotices) return problem("onNotice");
  return undefined;
}

/**
 * Returns the access rule of a class, or `undefined` if nobody has chosen one, in which case Muster rejects the host.
 *
 * One routing function is not enough, because each checks only WebSockets or only HTTP requests. A default export does
 * not count, because many only call `routeAgentRequest`, and check nothing.
 */
function accessOf({ Class, options }: HostedClass, hostOptions: HostOptions): string | undefined {
  const hasOwnFetch = (Class.prototype as Agent).fetch !== Agent.prototype.fetch;
  const hasGuards = Boolean(hostOptions.onBeforeConnect && hostOptions.onBeforeRequest);
  return options.access ?? (hostOptions.public === true || hasOwnFetch || hasGuards ? "anyone" : undefined);
}

// Describes a class to Muster. `again` asks Muster to redeliver a client's message if the host dies while handling it.
// `raw` turns off the automatic messages to clients. `records` says that the host supports stored step results.
export function announcementOf(hosted: HostedClass, hostOptions: HostOptions): object {
  const { Class, name, marketplace, options } = hosted;
  const { again, raw, sendIdentityOnConnect, taskSlots = "onTask" in Class.prototype ? TASK_SLOTS : 0 } = options;

  return {
    class: name,
    again,
    raw,
    access: accessOf(hosted, hostOptions),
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

/** The limits of Cloudflare's SDK for features that this library lacks, so there is nothing that they could limit. */
const CLOUDFLARE_LIMITS = [
  "fiberRecoveryHookTimeoutMs",
  "fiberRecoveryScanDeadlineMs",
  "fiberRecoveryMaxAgeMs",
  "agentToolReattachNoProgressTimeoutMs",
  "agentToolReattachMaxWindowMs",
  "detachedMaxBudgetMs",
  "detachedNoProgressBudgetMs",
  "maxAlarmMemoryLimitStrikes",
];

function checkOptions(className: string, options: AgentOptions): void {
  const ownOptions = Object.entries(options).filter(([name]) => !CLOUDFLARE_LIMITS.includes(name));
  checkOptionNames(`the class ${className}`, Object.fromEntries(ownOptions), OPTION_NAMES);
  checkOptionNames(`${className}.options.retry`, options.retry, RETRY_OPTION_NAMES);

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
