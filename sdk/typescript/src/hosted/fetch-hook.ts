// Decides whether an agent class's `fetch` method is meant to handle HTTP requests. In earlier releases, `fetch` was
// not a hook, so a class may use the name for something else, such as calling an API with a secret key. Passing a
// client's request to that method would be unsafe, so the method's source code is checked for signs of a request
// handler.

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
