// Loads a file, and hosts its exported classes that extend this library's `Agent`.
//
// Hosting a class means connecting this process to Muster and running the class's instances on demand.

import { existsSync } from "node:fs";
import { pathToFileURL } from "node:url";
import { inspect } from "node:util";
import { type AgentClass, isAgentClass } from "./classes.js";
import { type Host, host, type HostOptions } from "./host.js";
import { installLoader } from "./loader.js";
import { DurableObject, env, WorkerEntrypoint } from "./objects/workers.js";
import { usesRouteAgentRequest } from "./router-detection.js";
import { markRouterInUse } from "./routing.js";
import { withoutMusterVariables } from "./variables.js";

export type Exports = Record<string, unknown> & {
  hostOptions?: HostOptions;
  default?: { fetch?: unknown; prototype?: unknown };
};

/**
 * Imports the file and returns its exports. Returns `undefined` if the file needs Cloudflare's own classes. Such a file
 * must run as a Cloudflare project instead.
 */
export async function loadFile(file: string): Promise<Exports | undefined> {
  if (!existsSync(file)) throw new Error(`there is no file named ${file}: check the path`);
  installLoader();
  Object.assign(env, withoutMusterVariables(process.env));

  try {
    const exported = (await import(pathToFileURL(file).href)) as Exports;
    const classes = Object.values(exported).filter((value) => typeof value === "function");
    const hasOnlyDurableObjects =
      !classes.some(isAgentClass) && classes.some((Class) => Class.prototype instanceof DurableObject);
    return hasOnlyDurableObjects ? undefined : exported;
  } catch (error) {
    // This error means that a package such as @cloudflare/ai-chat imports something from `agents` that this library
    // does not export. A file that uses such a package must run as a Cloudflare project.
    if (
      error instanceof SyntaxError &&
      /^file:.*node_modules.*module 'agents' does not provide/s.test(inspect(error))
    ) {
      return undefined;
    }
    throw new Error(`${file} failed to load: ${inspect(error)}`, { cause: error });
  }
}

function classesOf(exported: Exports, aliases: string[]): Record<string, AgentClass> {
  const classes: Record<string, AgentClass> = {};
  for (const [name, value] of Object.entries(exported)) {
    if (isAgentClass(value)) classes[name === "default" ? value.name : name] = value;
  }

  if (Object.keys(classes).length === 0) {
    throw new Error("the file exports no class that extends Agent. Export your agent's class from the file");
  }

  for (const alias of aliases) {
    const [name, className = ""] = alias.split("=");
    const Class = classes[className];
    if (!name || !Class) {
      throw new Error(`--as ${alias}: expected NAME=CLASS, where CLASS is one of ${Object.keys(classes).join(", ")}`);
    }
    classes[name] = Class;
  }

  return classes;
}

/** Returns the default export's `fetch` if that function routes the requests for agents. */
async function routerOf(file: string, exported: Exports): Promise<HostOptions["router"]> {
  const entrypoint = exported.default;
  const isClass = entrypoint?.prototype instanceof WorkerEntrypoint;
  if (!isClass && !entrypoint?.fetch) return undefined;

  if (await usesRouteAgentRequest(file, entrypoint?.fetch)) {
    markRouterInUse();
    // Routers such as Hono copy the response to a handshake, which Node's own `Response` does not allow.
    (await import("./objects/messages.js")).installMessageClasses();
    const { entrypointOf } = await import("./project/exports.js");
    return async (request) => (await entrypointOf(entrypoint).fetch?.(request)) as Response;
  }

  console.error(
    "muster-agents: the default export's fetch() is not run for requests to agents, because it does not use " +
      "routeAgentRequest(). If your fetch() checks access, move those checks to `onBeforeConnect` and " +
      "`onBeforeRequest`. Export these hooks in an object named `hostOptions`. If this is a Cloudflare project, run " +
      "muster-agents without a file argument.",
  );
  return undefined;
}

/** `flags` has the options from the command line, which override the file's `hostOptions`. */
export async function hostFile(
  file: string,
  exported: Exports,
  aliases: string[],
  flags: Pick<HostOptions, "slots" | "public">,
): Promise<Host> {
  const running = host(classesOf(exported, aliases), {
    ...exported.hostOptions,
    entryPoint: file,
    router: await routerOf(file, exported),
    ...flags,
  });
  Object.assign(env, running.env);
  return running;
}
