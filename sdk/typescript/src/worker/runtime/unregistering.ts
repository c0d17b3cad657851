// Tells the server which handlers of earlier deployments the agent no longer has. A worker cannot infer this from its
// own handlers, because another worker of the agent may serve the rest.

import { MusterError } from "../../client/errors.js";
import type { Api } from "../../client/http/api.js";
import type { Registration } from "./consumer.js";
import { canonicalName } from "./pricing.js";

/**
 * Removes these capabilities and `on:` handlers from the agent. The names must be canonical.
 * @internal
 */
export async function unregisterHandlers(api: Api, names: Set<string>, served: Registration[]): Promise<void> {
  if (names.size === 0) return;

  const conflict = served.find(({ capability }) => names.has(canonicalName(capability)));
  if (conflict) {
    throw new MusterError(
      `the worker has a handler for '${conflict.capability}', and also unregisters it: remove one of the two.`,
      "invalid_option",
    );
  }

  const triggers = [...names].filter((name) => name.startsWith("on:"));
  await api.request("PUT", "/api/v1/agents/me", {
    remove_capabilities: [...names].filter((name) => !triggers.includes(name)),
    handlers: Object.fromEntries(triggers.map((name) => [name, null])),
  });
}
