// Decides whether a class's own `fetch` method is the hook for HTTP requests. Before that hook existed, a program could
// give this name to any method, such as one that sends its key to a URL. A client's request must not be passed to such
// a method.

import { Agent } from "./agent.js";
import { callableOptions, findMethod } from "./callable.js";

const HANDLES_REQUESTS = /super\.fetch|\.onRequest\b|new Response\b|Response\.(json|redirect)|^[^(=]*\(\s*_?req/;

const warnedClasses = new WeakSet<object>();

/** Returns whether `fetch` looks like the request hook, and warns once per class if it does not. */
export function hasFetchHook(agent: object): boolean {
  const method = findMethod(agent, "fetch");
  if (!callableOptions(method) && HANDLES_REQUESTS.test(String(method))) return true;
  const Class = agent.constructor;
  if (!warnedClasses.has(Class)) {
    console.error(
      `muster-agents: ${Class.name}.fetch() is not run for requests unless its parameter is named ` +
        "`request`. The method must also have no @callable() decorator.",
    );
  }

  warnedClasses.add(Class);
  return false;
}

export function fetchOf(agent: Agent): (request: Request) => Promise<Response> {
  const usesOwnFetch = agent.fetch === Agent.prototype.fetch || hasFetchHook(agent);
  const owner = usesOwnFetch ? agent : Agent.prototype;
  return owner.fetch.bind(agent);
}
