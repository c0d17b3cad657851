// The CopilotKit backend of docs/endpoints/ag-ui.md, in this process.

import { registerHooks } from "node:module";
import { codeBlocks } from "../../harness/manual.mjs";

const asModule = (code) => `data:text/javascript,${encodeURIComponent(code)}`;
const AUTH = asModule(`export function signedInUser(request) {
  const [, id] = /user=([\\w-]+)/.exec(request.headers.get("cookie"));
  return { id, name: id };
}`);

// The manual's code has no folder, and the library is a link that would not find its peers.
registerHooks({
  resolve(name, context, next) {
    if (name === "./auth.js" && context.parentURL.startsWith("data:")) return next(AUTH, context);
    const isLost = /^data:|\/sdk\/typescript\/dist\/copilotkit\//.test(context.parentURL) && !name.startsWith(".");
    return next(name, isLost ? { ...context, parentURL: import.meta.url } : context);
  },
});

/** Gives a listener for `node:http`. */
export async function startBackend(fleet) {
  Object.assign(process.env, {
    COPILOTKIT_TELEMETRY_DISABLED: "true",
    MUSTER_URL: fleet.node.url,
    MUSTER_CLIENT_KEY: fleet.client.key,
  });
  const [{ code }] = await codeBlocks("docs/endpoints/ag-ui.md", "CopilotKit");
  const { createCopilotNodeHandler } = await import("@copilotkit/runtime/v2/node");
  return createCopilotNodeHandler((await import(asModule(code))).handler);
}
