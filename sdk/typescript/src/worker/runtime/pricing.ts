// Adds pricing to a capability's registration, and declares a worker's handlers to the server.
//
// A registration is a handler together with its options. Handlers from `worker.on` are called triggers, and their names
// start with `on:`. For example, `on:offer:translate` handles price offers for the capability `translate`.

import { toDecimal, toMicros } from "../../client/agents/amounts.js";
import type { Api } from "../../client/http/api.js";
import type { Amount } from "../../client/tasks/options.js";
import type { Fields } from "../../client/values.js";
import { requirePrice } from "../deals/charges.js";
import type { Handler, HandlerOptions, Registration } from "./consumer.js";
import { attemptOf } from "../task.js";
import { bargain, insistOnPrice, ON_OFFER_FIXED, ON_OFFER_FOR } from "./triggers.js";

const BARGAINING_SLOTS = 10;

/** The options of `worker.task`, including the pricing options. */
export interface CapabilityOptions extends HandlerOptions {
  /**
   * The price that this handler charges for each task. The buyer must put this amount in escrow, or
   * negotiate a deal first. An order that Muster has accepted keeps its price if you change this option later.
   */
  price?: Amount | undefined;
  /**
   * The lowest price that the worker accepts in a negotiation. The worker negotiates automatically,
   * starting from the amount in the `price` option. The worker needs a signing key to sign its offers.
   */
  floor?: Amount | undefined;
  /**
   * Set this if the handler calls `task.charge` instead of having a price, so that discovery tells
   * buyers.
   */
  metered?: boolean | undefined;
  /**
   * How long a buyer has to use a negotiated deal. By default, a deal at a fixed price lasts an
   * hour, and any other a day.
   */
  dealLifetimeMs?: number | undefined;
  /**
   * Lets a buyer dispute a result during the task's review period (`review_ms`). The price then
   * stays in escrow until you refund it, the buyer withdraws, or the operator decides.
   */
  disputes?: boolean | undefined;
  /**
   * Another agent can offer this agent a task by sending a `task_handoff` message. If this option
   * is true, the worker automatically accepts every such offer for this capability, and runs it as an ordinary task.
   */
  handoffs?: boolean | undefined;
}

/**
 * Normalizes a handler's name in the way that the server does before comparing names. Capabilities are
 * case-insensitive, but message types are not.
 * @internal
 */
export function canonicalName(name: string): string {
  if (name.startsWith(ON_OFFER_FOR)) return ON_OFFER_FOR + canonicalName(name.slice(ON_OFFER_FOR.length));
  return name.startsWith("on:") ? name : name.trim().toLowerCase();
}

type Terms = NonNullable<Registration["terms"]>;

/** Validates a handler's terms of sale, and returns them as the server expects them. */
function declaredTerms(price: bigint, { metered, dealLifetimeMs, disputes, handoffs }: CapabilityOptions): Terms {
  if (metered && price > 0n) {
    throw new RangeError("a handler cannot have both `price` and `metered`: a metered handler calls `task.charge`");
  }
  if (dealLifetimeMs !== undefined && !(Number.isSafeInteger(dealLifetimeMs) && dealLifetimeMs > 0)) {
    throw new RangeError("`dealLifetimeMs` must be a positive whole number");
  }

  const terms: Terms = { handoffs: Boolean(handoffs) };
  if (price > 0n) terms.price = toDecimal(price);
  if (metered) terms.metered = true;
  if (disputes) terms.disputes = true;
  if (dealLifetimeMs !== undefined) terms.agreement_ms = dealLifetimeMs;
  return terms;
}

/**
 * Adds the price to a capability's registration. If a `floor` (the lowest acceptable price) is set, the result includes
 * a second registration, which responds to buyers' offers.
 * @internal
 */
export function withPricing(plain: Registration, options: CapabilityOptions): Registration[] {
  const { capability } = plain;
  const price = toMicros(options.price ?? 0, "`price`");
  const floor = options.floor === undefined ? undefined : toMicros(options.floor, "`floor`");
  if (floor !== undefined && (price === 0n || floor > price)) {
    throw new RangeError("`floor` requires a positive `price`, and must not be higher than `price`");
  }

  const terms = declaredTerms(price, options);
  if (price === 0n) return [Object.values(terms).some(Boolean) ? { ...plain, terms } : plain];

  const handler: Handler = (task) => {
    requirePrice(attemptOf(task), price);
    return plain.handler(task);
  };
  const priced = { ...plain, handler, terms };

  if (floor === undefined) return [priced];
  const offerHandler: Handler = (task) => bargain(attemptOf(task), capability, price, floor);
  return [
    priced,
    { capability: ON_OFFER_FOR + capability, slots: BARGAINING_SLOTS, handler: offerHandler, isTrigger: true },
  ];
}

/**
 * Adds a handler that responds to offers, if one of the worker's capabilities is for sale and is not negotiable.
 * @internal
 */
export function withFixedPrices(registrations: Registration[]): Registration[] {
  const names = new Set(registrations.map(({ capability }) => capability));
  const hasFixedTerms = ({ capability, terms }: Registration): boolean =>
    Boolean(terms?.price ?? terms?.metered) && !names.has(ON_OFFER_FOR + capability);
  if (names.has("on:offer") || !registrations.some(hasFixedTerms)) return registrations;

  const handler: Handler = (task) => insistOnPrice(attemptOf(task));
  return [...registrations, { capability: ON_OFFER_FIXED, slots: BARGAINING_SLOTS, handler, isTrigger: true }];
}

/** Warns that a `floor` takes a capability's offers away from the application's offer handler. */
function warnOfBypassedOfferHandler(registrations: Registration[]): void {
  const names = new Set(registrations.map(({ capability }) => capability));
  if (!names.has("on:offer")) return;

  for (const name of names) {
    if (!names.has(ON_OFFER_FOR + name)) continue;
    console.warn(
      `The handler for "offer" gets no offers for '${name}', because that capability has a \`floor\`. To answer ` +
        "them yourself, remove the `floor`.",
    );
  }
}

/**
 * Tells the server about the worker's capabilities, input schemas and prices. Returns the agent's id.
 * @internal
 */
export async function declareHandlers(api: Api, registrations: Registration[]): Promise<string> {
  warnOfBypassedOfferHandler(registrations);

  const served = registrations.filter(({ isTrigger }) => !isTrigger);
  // Null removes the offer handler or the schema that an earlier deployment has declared.
  const handlers = new Map<string, Fields | null>();
  for (const { capability } of served) handlers.set(canonicalName(ON_OFFER_FOR + capability), null);

  for (const { capability, isTrigger, acceptsPeers, terms } of registrations) {
    const triggerOptions = acceptsPeers ? { peers: true } : {};
    handlers.set(canonicalName(capability), isTrigger ? triggerOptions : (terms ?? {}));
  }

  const agent = await api.request<{ id: string }>("PUT", "/api/v1/agents/me", {
    add_capabilities: served.map(({ capability }) => capability),
    input_schemas: Object.fromEntries(served.map(({ capability, inputSchema = null }) => [capability, inputSchema])),
    handler_versions: Object.fromEntries(served.map(({ capability, version = 0 }) => [capability, version])),
    handlers: Object.fromEntries(handlers),
  });
  return agent.id;
}
