// Keeps clients' requests away from a method that is named `fetch` by accident.
//
// An agent's `fetch` receives every request, and its result goes to the client. A helper of that name, such as one that
// calls an API with a secret key, would be open to all clients. Skipping a doubtful method is no safer, because the
// method may be an access check.

import { callableOptions, findMethod } from "./callable.js";

/** Minifiers rename the parameter, so the usual statements of a request handler count too. */
const HANDLES_REQUESTS = /^[^(=]*\(\s*_?req|super\.fetch|\.onRequest\b|new Response\b|Response\.(json|redirect)/;

/** Throws unless the `fetch` method of an agent or its prototype is meant to handle requests. */
export function checkFetchHook(agent: object): void {
  const method = findMethod(agent, "fetch");
  if (!callableOptions(method) && HANDLES_REQUESTS.test(String(method))) return;

  throw new TypeError(
    `${agent.constructor.name}.fetch() would receive all requests of clients. If it is meant to, name its parameter ` +
      "`request`, and do not mark it @callable(). Otherwise, rename the method",
  );
}
