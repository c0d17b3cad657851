// Whether a class's own `fetch` is the hook for requests. Before there was such a hook, a program could give that name to any
// method, such as one that sends its key to a URL. A client's request must not become that method's argument.

import { Agent } from "./agent.js";
import { callableOptions, findMethod } from "./callable.js";

const HANDLES_REQUESTS = /super\.fetch|\.onRequest\b|new Response\b|Response\.(json|redirect)|^[^(=]*\(\s*_?req/;

const reported = new WeakSet<object>();

/** Logs once if it is not. */
export function hasFetchHook(agent: object): boolean {
  const method = findMethod(agent, "fetch");
  if (!callableOptions(method) && HANDLES_REQUESTS.test(String(method))) return true;
  const Class = agent.constructor;
  if (!reported.has(Class))
    console.error(
      `muster-agents: ${Class.name}.fetch() is not run for requests unless its parameter is named ` +
        "`request`. The method must also have no @callable() decorator.",
    );
  reported.add(Class);
  return false;
}

export function fetchOf(agent: Agent): (request: Request) => Promise<Response> {
  return (agent.fetch === Agent.prototype.fetch || hasFetchHook(agent) ? agent : Agent.prototype).fetch.bind(agent);
}
