// The classes of a host, with their options, as they are announced to Muster.

import { Agent, type AgentOptions } from "./agent.js";
import type { AgentContext } from "./agent-context.js";
import { hasFetchHook } from "./fetch-hook.js";
import { kebab } from "./names.js";

/** A class that extends `Agent`. */
export interface AgentClass {
  new (ctx: AgentContext, env: never): Agent;
  options?: AgentOptions;
}

export interface HostedClass {
  Class: AgentClass;
  /** As in `env`. */
  className: string;
  /** As in URLs. */
  name: string;
  options: AgentOptions;
  /** The instance that gets tasks and notices. */
  marketplace: string | undefined;
}

export const TASK_SLOTS = 10;

export const isAgentClass = (value: unknown): value is AgentClass =>
  typeof value === "function" && value.prototype instanceof Agent;

/** Merged with those of its base classes: a subclass that sets one option must not lose `access`. */
function optionsOf(Class: unknown): AgentOptions {
  return isAgentClass(Class) ? { ...optionsOf(Object.getPrototypeOf(Class)), ...Class.options } : {};
}

function marketplaceInstance(Class: AgentClass, options: AgentOptions): string | undefined {
  const { marketplace = "onTask" in Class.prototype || "onNotice" in Class.prototype } = options;
  return marketplace === true ? "default" : marketplace || undefined;
}

export function hostedClasses(classes: Record<string, AgentClass>): Map<string, HostedClass> {
  const hosted = new Map<string, HostedClass>();
  let provider: HostedClass | undefined;
  for (const [className, Class] of Object.entries(classes)) {
    if (!isAgentClass(Class))
      throw new TypeError(
        `${className} does not extend Agent. Import \`Agent\` from muster-agents, and use it as the base class`,
      );
    const name = kebab(className);
    const namesake = hosted.get(name);
    if (namesake?.Class === Class) continue;
    if (namesake)
      throw new TypeError(
        `${namesake.className} and ${className} have the same name in URLs (${name}): rename one of the classes`,
      );
    const options = optionsOf(Class);
    checkOptions(className, options);
    hasFetchHook(Class.prototype as object);
    // A class with two names gets tasks under the first.
    const entry = {
      Class,
      className,
      name,
      options,
      marketplace: provider?.Class === Class ? undefined : marketplaceInstance(Class, options),
    };
    if (entry.marketplace !== undefined) {
      if (provider)
        throw new TypeError(
          `${provider.className} and ${className} both handle tasks, but a host allows only one such class. To ` +
            "turn off tasks for one class, add `static options = { marketplace: false }` to that class",
        );
      provider = entry;
    }
    hosted.set(name, entry);
  }
  return hosted;
}

export function announce({ Class, name, marketplace, options }: HostedClass): object {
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
  };
}

const OPTION_NAMES: string[] = [
  "access",
  "again",
  "raw",
  "marketplace",
  "taskSlots",
  "sendIdentityOnConnect",
  "sleepAfterMs",
  "retry",
  "hibernate",
  "keepAliveIntervalMs",
  "hungScheduleTimeoutSeconds",
] satisfies (keyof AgentOptions)[];

/** A misspelt `access` leaves a class open to all. Unknown names are no error, as the hosted platform has more. */
function checkOptions(className: string, options: AgentOptions): void {
  for (const name of Object.keys(options)) {
    if (!OPTION_NAMES.includes(name))
      console.error(`muster-agents: ${className}.options.${name} is unknown and has no effect`);
  }
  if (![undefined, "anyone", "credential", "owner"].includes(options.access))
    throw new TypeError(`${className}.options.access must be "anyone", "credential" or "owner"`);
}
