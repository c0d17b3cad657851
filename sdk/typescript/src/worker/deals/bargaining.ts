// Chooses the next move of a buyer or a seller in a price negotiation. It does no I/O. All amounts are in millionths.
//
// The buyer's offers are bids, and the seller's offers are asks. The agreed price is the mean of the latest bid and the
// latest ask. Each side therefore chooses a counter-offer that keeps this mean within its own limit. The seller's limit
// is called the floor.

import { toDecimal } from "../../client/agents/amounts.js";

const BUYER_OFFERS_MAX = 3;
const SELLER_OFFERS_MAX = 4;

/** The current state of a negotiation. */
export interface NegotiationState {
  /** The buyer's latest offer. */
  bid: bigint;
  /** The seller's latest offer, if the seller has made one. */
  ask: bigint | undefined;
  /** How many offers the buyer and the seller have made. */
  bids: number;
  asks: number;
  /** Whether the buyer has signed its latest offer. An unsigned offer cannot be accepted. */
  isBidSigned: boolean;
  /** The highest amount that the server allows in an offer. */
  amountMax: bigint | undefined;
}

export type Move = { kind: "accept" } | { kind: "counter"; amount: bigint } | { kind: "reject"; reason: string };

const max = (a: bigint, b: bigint): bigint => (a > b ? a : b);
const min = (a: bigint, b: bigint): bigint => (a < b ? a : b);

/** Returns the price that the buyer would pay if the latest offer were accepted now. */
export const currentPrice = ({ bid, ask }: NegotiationState): bigint => (ask === undefined ? bid : (bid + ask) / 2n);

const mayOffer = ({ amountMax }: NegotiationState, amount: bigint): boolean =>
  amount >= 0n && amount <= (amountMax ?? amount);

export function buyerMove(state: NegotiationState, limit: bigint): Move {
  if (currentPrice(state) <= limit) return { kind: "accept" };
  const amount = 2n * limit - (state.ask ?? limit);
  if (state.bids < BUYER_OFFERS_MAX && mayOffer(state, amount)) return { kind: "counter", amount };
  return { kind: "reject", reason: "the price is above the buyer's limit" };
}

export function sellerMove(state: NegotiationState, price: bigint, floor: bigint): Move {
  const { bid, ask, asks, isBidSigned } = state;
  if (isBidSigned && currentPrice(state) >= (ask === undefined ? price : floor)) return { kind: "accept" };

  // The agreed price is the mean of the bid and the ask, so the buyer can never get a price below half of the ask. A
  // very high first ask would therefore rule out a deal. Limit the first ask to twice `bid` or twice `floor`, whichever
  // is larger. For example, with a floor of 10 and a bid of 4, the seller asks for at most 20.
  const openingAsk = ask === undefined ? min(price, 2n * max(bid, floor)) : 0n;
  const amount = max(2n * floor - bid, openingAsk);
  if (asks < SELLER_OFFERS_MAX && mayOffer(state, amount)) return { kind: "counter", amount };
  return { kind: "reject", reason: "the offer is too low" };
}

/** Chooses the move of a seller that agrees to exactly `price`, and never to more. */
export function fixedPriceMove(state: NegotiationState, price: bigint): Move {
  if (currentPrice(state) <= price) return sellerMove(state, price, price);

  const amount = 2n * price - state.bid;
  if (state.asks < SELLER_OFFERS_MAX && mayOffer(state, amount)) return { kind: "counter", amount };
  return { kind: "reject", reason: `the offer is too high: offer this agent's fixed price of ${toDecimal(price)}` };
}
