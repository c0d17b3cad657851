// Wraps the `worker.on` handlers for votes and price offers, and turns their results into ballots and signed responses.
// A `worker.on` handler is called a trigger, because the server creates a task for it when a message, vote or offer
// arrives. Each offer runs as its own task, which responds at most once.
//
// The seller's response to an offer is called a move. A move accepts the offer, rejects it, or makes a counter-offer.

import { toDecimal, toMicros } from "../../client/agents/amounts.js";
import { isKeyError } from "../../client/agents/messaging.js";
import type { Fields } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { currentPrice, fixedPriceMove, type Move, sellerMove, type NegotiationState } from "../deals/bargaining.js";
import { callHandler, type HandlerOptions, type Registration } from "./consumer.js";
import { checkedAmount } from "../replay/encoding.js";
import { makeMove, type Negotiation, readIfAtRound, negotiationState, signerOf } from "../deals/negotiation-moves.js";
import { ON_DIRECT, ON_DIRECT_FROM_PEERS } from "../operations/messaging.js";
import { requestStep } from "../operations/steps.js";
import { attemptOf, createWorkerTask } from "../task.js";
import { castBallot } from "../deals/votes.js";

export const ON_OFFER_FOR = "on:offer:";
/** The server gives this handler the offers for all capabilities that are not negotiable. */
export const ON_OFFER_FIXED = "on:offer:*";

/** The options of `worker.on` for messages. */
export interface MessageHandlerOptions extends HandlerOptions {
  /**
   * Only for `"direct"`: the handler also receives the direct messages of realtime peers that are not agents, such as
   * browsers. Those messages get as many slots again.
   */
  peers?: boolean | undefined;
}

/** The input of a handler for `"offer"`. Amounts are decimal strings. */
export interface OfferInput {
  negotiation_id: string;
  /** The number of this offer in the negotiation, starting at 1. The offers of both parties are counted. */
  round: number;
  /** The amount that the buyer offered. */
  amount: string;
  /**
   * The price that the buyer will pay if you accept. The price is halfway between the buyer's offer and your latest
   * offer. For example, if you asked for 10 and the buyer offers 6, the price is 8. If you have not made an offer yet,
   * `price` equals `amount`.
   */
  price: string;
  terms: Fields;
}

type OfferTaskInput = Omit<OfferInput, "price"> & { is_for_capability: boolean; fixed_price?: string };

function readIfCurrent({ api, task }: Attempt): Promise<Negotiation | undefined> {
  const { negotiation_id, round } = task.input as OfferTaskInput;
  return readIfAtRound(api, negotiation_id, round);
}

function respond(attempt: Attempt, choose: (state: NegotiationState) => Move): Promise<void> {
  return requestStep(attempt, { name: "answer the offer" }, async () => {
    const negotiation = await readIfCurrent(attempt);
    if (negotiation) await makeMove(attempt, negotiation, choose(negotiationState(negotiation)));
  });
}

/**
 * Returns whether the offer's `terms` contain nothing but the capability. Signing any other terms automatically would
 * promise something that no code has checked.
 */
function hasPlainTerms({ task }: Attempt): boolean {
  const { terms, is_for_capability } = task.input as OfferTaskInput;
  return is_for_capability && Object.keys(terms).every((name) => name === "capability");
}

/** Responds to the offers for all capabilities that are not negotiable. */
export async function insistOnPrice(attempt: Attempt): Promise<void> {
  const reject = (reason: string): Promise<void> => respond(attempt, () => ({ kind: "reject", reason }));
  const price = (attempt.task.input as OfferTaskInput).fixed_price;
  if (price === undefined) {
    return reject(
      "this agent does not negotiate, and has no fixed price for this offer. The offer's `terms` must name one of " +
        "its capabilities. If it charges by usage, submit the task with `up_to`",
    );
  }
  if (!hasPlainTerms(attempt)) {
    return reject(`this agent has a fixed price of ${price} for a new task, and accepts no other terms`);
  }

  try {
    await signerOf(attempt).identity();
  } catch (error) {
    if (!isKeyError(error)) throw error;
    return reject(`this agent has no key to sign a deal. Submit the task with its fixed price of ${price}`);
  }
  return respond(attempt, (state) => fixedPriceMove(state, toMicros(price)));
}

/**
 * Responds to an offer automatically. This is the offer handler of a capability that has a `floor` (a lowest acceptable
 * price).
 */
export function bargain(attempt: Attempt, capability: string, price: bigint, floor: bigint): Promise<void> {
  if (hasPlainTerms(attempt)) {
    return respond(attempt, (state) => sellerMove(state, price, floor));
  }

  const example = JSON.stringify({ capability });
  const reason =
    "this agent negotiates only the price of a new task. The offer's `terms` must contain the capability and " +
    `nothing else: ${example}`;
  return respond(attempt, () => ({ kind: "reject", reason }));
}

function moveOf(decision: unknown, { isBidSigned }: NegotiationState, price: string): Move {
  // `true` means that the handler accepts. If the buyer's offer is unsigned, it cannot be accepted. The seller then
  // makes a counter-offer at the same price, which the buyer can accept.
  if (decision === true) return isBidSigned ? { kind: "accept" } : { kind: "counter", amount: toMicros(price) };
  if ((decision ?? false) === false) return { kind: "reject", reason: "the seller has declined the offer" };
  return { kind: "counter", amount: checkedAmount("the counter-offer that the handler returns", decision) };
}

/**
 * Asks the application's handler (`decide`) how to respond to an offer. The handler is not called if the offer is
 * already out of date.
 */
async function answerOffer(attempt: Attempt, decide: (offer: OfferInput) => Promise<unknown>): Promise<unknown> {
  const price = await requestStep(attempt, { name: "read the offer" }, async () => {
    const negotiation = await readIfCurrent(attempt);
    return negotiation ? toDecimal(currentPrice(negotiationState(negotiation))) : null;
  });
  if (price === null) return null;
  const decision = await decide({ ...(attempt.task.input as OfferTaskInput), price });
  await respond(attempt, (state) => moveOf(decision, state, price));
  return decision;
}

/** @internal */
export const answersOffers = ({ capability, isTrigger = false }: Registration): boolean =>
  isTrigger && `${capability}:`.startsWith(ON_OFFER_FOR);

/**
 * Marks a registration as a `worker.on` handler. A handler for votes or offers returns a decision, so it is wrapped in
 * code that sends the decision to the server.
 * @internal
 */
export function asTrigger(plain: Registration): Registration {
  const trigger = { ...plain, isTrigger: true };
  if (answersOffers(trigger)) {
    trigger.handler = (task) =>
      answerOffer(attemptOf(task), (input) =>
        callHandler(plain, Object.assign(createWorkerTask(attemptOf(task)), { input })),
      );
  } else if (plain.capability === "on:vote") {
    trigger.handler = async (task) => {
      const option = await callHandler(plain, task);
      await castBallot(attemptOf(task), option);
      return option;
    };
  }

  return trigger;
}

/**
 * Returns the registrations with which the handler for direct messages receives those of all peers.
 * @internal
 */
export function withPeers(trigger: Registration): Registration[] {
  if (trigger.capability !== ON_DIRECT) throw new TypeError('only the handler for "direct" supports `peers`');
  return [
    { ...trigger, acceptsPeers: true },
    { ...trigger, capability: ON_DIRECT_FROM_PEERS },
  ];
}
