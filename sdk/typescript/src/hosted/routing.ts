// Passes a client's request or WebSocket handshake through the application's access checks to the agent's `fetch`.
//
// On Cloudflare, a request reaches the module's default export, which calls `routeAgentRequest` to choose an instance.
// Muster has already chosen the instance when the host gets the request. If the module routes in Cloudflare's way, the
// host runs the default export all the same, because applications check access there.

import { checkOptionNames, inapplicableOption } from "../client/option-names.js";
import { warnOnce } from "../client/warn-once.js";
import { type EventContext, eventContexts } from "./context.js";
import { checkFetchHook } from "./fetch-hook.js";
import type { Instance } from "./instance.js";
import { toKebabCase } from "./names.js";

/**
 * Checks a request before it reaches an instance. To reject the request, return a `Response`. To send the instance a
 * modified request, return a new `Request`. Return nothing to allow the request unchanged.
 */
export type Guard = (
  request: Request,
  target: { className: string; name: string },
) => Response | Request | void | Promise<Response | Request | void>;

export type GuardName = "onBeforeConnect" | "onBeforeRequest";

type RoutingOptions = Partial<Record<GuardName, Guard>> & { prefix?: string; props?: unknown; jurisdiction?: string };

/** The options that Cloudflare's Agents SDK has for `routeAgentRequest`. */
const ROUTING_OPTION_NAMES = [
  "onBeforeConnect",
  "onBeforeRequest",
  "prefix",
  "cors",
  "props",
  "routingRetry",
  "jurisdiction",
  "locationHint",
];

/** Whether clients' requests pass through a default export in this process. */
let hasRouter = false;

export function markRouterInUse(): void {
  hasRouter = true;
}

function warnAboutSkippedChecks(): void {
  warnOnce(
    "routeAgentRequest() was called, but clients' requests to agents do not pass through that code. If it checks " +
      "access, move the checks to the options `onBeforeConnect` and `onBeforeRequest` of the host",
  );
}

/** Returns the request to pass on, or the response that rejects it. */
async function runGuard(guard: Guard | undefined, request: Request, instance: Instance): Promise<Request | Response> {
  // Checks that were written for older versions of Cloudflare's SDK read the class from `party`.
  const target = { className: instance.hosted.className, name: instance.name };
  const result: unknown = await guard?.(request, Object.defineProperty(target, "party", { value: instance.className }));
  // Rejecting the client would break a guard such as `!isValid && new Response(…)`.
  if (result === false) {
    warnOnce(
      "onBeforeConnect or onBeforeRequest has returned false, which lets the client in. To reject a client, return a " +
        "Response. To let it in, return nothing",
    );
  }

  return result instanceof Response || result instanceof Request ? result : request;
}

export function fetchFromAgent(scope: EventContext, request: Request): Promise<Response> {
  const { agent } = scope.instance;
  // The host has checked the class, but an instance may have a field named `fetch`.
  checkFetchHook(agent);
  scope.request = request;
  return agent.fetch(request);
}

async function fetchThroughHostGuard(scope: EventContext, guardName: GuardName, request: Request): Promise<Response> {
  const { instance } = scope;
  const checked = await runGuard(instance.services.options[guardName], request, instance);
  return checked instanceof Response ? checked : fetchFromAgent(scope, checked);
}

export async function serveClient(scope: EventContext, guardName: GuardName, request: Request): Promise<Response> {
  const { instance } = scope;
  const { router } = instance.services.options;
  if (!router) return fetchThroughHostGuard(scope, guardName, request);

  scope.pendingGuard = guardName;
  try {
    const canonical = new Request(canonicalUrl(request.url, instance), request);
    // Muster ignores the case of this header, so a check for `=== "websocket"` must not miss a handshake.
    if (guardName === "onBeforeConnect") canonical.headers.set("upgrade", "websocket");
    return await router(canonical);
  } finally {
    scope.pendingGuard = undefined;
  }
}

/**
 * Spells the class and the instance in a URL as clients do. Muster accepts other spellings, such as `/agents/Admin/%61`,
 * which must not get past a check that compares the path with `/agents/admin/a`.
 */
function canonicalUrl(address: string, { className, name }: Instance): URL {
  const url = new URL(address);
  const rest = url.pathname.split("/").slice(4);
  const escapedName = name.replaceAll(/[/\\]|%(?=[\da-f]{2})/gi, encodeURIComponent);
  url.pathname = ["", "agents", className, escapedName, ...rest].join("/");
  return url;
}

function decodeSegment(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    // Clients do not escape a literal %.
    return segment;
  }
}

/** Returns the class and the instance that a URL names after one of the prefixes. */
function targetOf(url: string, prefixes: string[]): { className: string; name: string } | undefined {
  const { pathname } = new URL(url);
  for (const prefix of prefixes) {
    if (!pathname.startsWith(`/${prefix}/`)) continue;
    const [className, name] = pathname.slice(prefix.length + 2).split("/");
    if (className && name) return { className: toKebabCase(decodeSegment(className)), name: decodeSegment(name) };
  }
  return undefined;
}

/**
 * Passes a client's request from your default export's `fetch` to the instance, as in Cloudflare's Agents SDK. The
 * options `onBeforeConnect` and `onBeforeRequest` can reject the request.
 *
 * Only the `muster-agents` command sends clients' requests through the default export. For any other request, such as
 * one to the port of `--listen`, the function resolves to `null`.
 */
export async function routeAgentRequest(request: Request, _env?: unknown, options?: unknown): Promise<Response | null> {
  const routing = (options ?? {}) as RoutingOptions;
  checkRoutingOptions(routing);

  const scope = eventContexts.getStore();
  const guardName = scope?.pendingGuard;
  if (!scope || !guardName) {
    if (!hasRouter) warnAboutSkippedChecks();
    return null;
  }

  const { instance } = scope;
  const target = targetOf(request.url, [routing.prefix ?? "agents", "agents"]);
  if (!target) return null;
  if (target.className !== instance.className || target.name !== instance.name) {
    throw new Error(
      `routeAgentRequest() cannot send a request for ${instance.className}/${instance.name} to another instance. ` +
        "Let the client name that instance, or run this code as a Cloudflare project",
    );
  }

  const checked = await runGuard(routing[guardName], request, instance);
  return checked instanceof Response ? checked : fetchThroughHostGuard(scope, guardName, checked);
}

function checkRoutingOptions(options: RoutingOptions): void {
  checkOptionNames("routeAgentRequest()", options, ROUTING_OPTION_NAMES);
  const { prefix = "agents", props, jurisdiction } = options;
  rejectJurisdiction(jurisdiction);
  if (props !== undefined) {
    throw inapplicableOption("props", "the instance has already started with the `props` of `hostOptions`");
  }

  if (prefix !== "agents") {
    warnOnce(
      `routeAgentRequest() has the prefix "${prefix}", but the paths of clients' requests begin with /agents/. An ` +
        `access check that looks for /${prefix}/ does not apply to them`,
    );
  }
}

export function rejectJurisdiction(jurisdiction: string | undefined): void {
  if (jurisdiction === undefined) return;
  throw inapplicableOption("jurisdiction", "instances are stored in Muster's database, and run on any of your hosts");
}
