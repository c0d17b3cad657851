// Chooses the next move of a buyer or a seller. It does no I/O, and its amounts are millionths.
//
// An acceptance signs the mean of both sides' latest offers. So each side counters with an amount that keeps this mean within
// its own bound, and the other side can accept nothing worse.

const BUYER_OFFERS_MAX = 3;
const SELLER_OFFERS_MAX = 4;

/** Where a negotiation stands. */
export interface Standing {
  /** The latest offers of the buyer and the seller, and how many each has made. */
  bid: bigint;
  ask: bigint | undefined;
  bids: number;
  asks: number;
  /** An unsigned offer cannot be accepted. */
  isBidSigned: boolean;
  /** The highest offer that the server takes. */
  amountMax: bigint | undefined;
}

export type Move = { kind: "accept" } | { kind: "counter"; amount: bigint } | { kind: "reject"; reason: string };

const max = (a: bigint, b: bigint): bigint => (a > b ? a : b);
const min = (a: bigint, b: bigint): bigint => (a < b ? a : b);

/** The amount that an acceptance would sign now. */
export const currentPrice = ({ bid, ask }: Standing): bigint => (ask === undefined ? bid : (bid + ask) / 2n);

const mayOffer = ({ amountMax }: Standing, amount: bigint): boolean => amount >= 0n && amount <= (amountMax ?? amount);

export function buyerMove(standing: Standing, limit: bigint): Move {
  if (currentPrice(standing) <= limit) return { kind: "accept" };
  const amount = 2n * limit - (standing.ask ?? limit);
  if (standing.bids < BUYER_OFFERS_MAX && mayOffer(standing, amount)) return { kind: "counter", amount };
  return { kind: "reject", reason: "the price is above the buyer's limit" };
}

export function sellerMove(standing: Standing, price: bigint, floor: bigint): Move {
  const { bid, ask, asks, isBidSigned } = standing;
  if (isBidSigned && currentPrice(standing) >= (ask === undefined ? price : floor)) return { kind: "accept" };
  // The first counter stays low enough for the buyer to bring the mean back to its own offer or the floor.
  const amount = max(2n * floor - bid, ask === undefined ? min(price, 2n * max(bid, floor)) : 0n);
  if (asks < SELLER_OFFERS_MAX && mayOffer(standing, amount)) return { kind: "counter", amount };
  return { kind: "reject", reason: "the offer is too low" };
}
