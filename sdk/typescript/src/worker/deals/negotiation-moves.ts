// Reads a price negotiation from the server, and signs and sends the next move of the buyer or the seller. A move is a
// counter-offer, an acceptance or a rejection.
//
// The buyer is the client agent, and its offers are bids. The seller's offers are asks. `round` is the number of offers
// so far. Amounts are computed in millionths ("micros"). A statement is the exact text that an agent signs.

import { toDecimal, toMicros } from "../../client/agents/amounts.js";
import { type Api, pathOf } from "../../client/http/api.js";
import type { Fields } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { currentPrice, type Move, type NegotiationState } from "./bargaining.js";
import { isNotFound, isPermanent } from "../errors.js";
import { Signer } from "../../client/agents/signing.js";
import { acceptStatement, offerStatement } from "../../client/agents/statements.js";

export interface Negotiation {
  id: string;
  status: "open" | "accepted" | "rejected" | "expired";
  round: number;
  client_agent_id: string;
  provider_agent_id: string;
  max_amount: string | null;
  terms: Fields;
  offers: { agent_id: string; amount: string; signature: string | null }[];
  ended_by: string | null;
  reason: string | null;
  agreement_id: string | null;
  expires_at: string;
}

/** A hosted agent has no `Signer`, so one is created from the environment. */
export const signerOf = ({ transport, api }: Attempt): Signer => transport.signer ?? new Signer(api);

/** Returns `undefined` if the negotiation was erased together with one of its agents. */
export async function readNegotiation(api: Api, id: string): Promise<Negotiation | undefined> {
  try {
    return await api.request<Negotiation>("GET", pathOf("negotiations", id));
  } catch (error) {
    if (isNotFound(error)) return undefined;
    throw error;
  }
}

/** Returns the negotiation if it is still open and still at `round`, which means that nobody has made a newer offer. */
export async function readIfAtRound(api: Api, id: string, round: number): Promise<Negotiation | undefined> {
  const negotiation = await readNegotiation(api, id);
  return negotiation?.status === "open" && negotiation.round === round ? negotiation : undefined;
}

/**
 * Summarizes the offers of a negotiation. There is always at least one bid, because the library handles only
 * negotiations that the buyer has opened.
 */
export function negotiationState({ offers, client_agent_id, max_amount }: Negotiation): NegotiationState {
  const bids = offers.filter(({ agent_id }) => agent_id === client_agent_id);
  const asks = offers.filter(({ agent_id }) => agent_id !== client_agent_id);
  return {
    bid: toMicros(bids.at(-1)?.amount),
    ask: asks.length > 0 ? toMicros(asks.at(-1)?.amount) : undefined,
    bids: bids.length,
    asks: asks.length,
    isBidSigned: Boolean(bids.at(-1)?.signature),
    amountMax: max_amount === null ? undefined : toMicros(max_amount),
  };
}

async function moveRequest(signer: Signer, negotiation: Negotiation, move: Move): Promise<Fields> {
  // A rejection is not signed, so a seller without a key can still reject.
  if (move.kind === "reject") return { reason: move.reason };
  const { agent, key } = await signer.identity();
  const { id, round, offers } = negotiation;
  if (move.kind === "counter") {
    const number = offers.filter(({ agent_id }) => agent_id === agent).length + 1;
    const signature = key.sign(offerStatement(negotiation, agent, number, move.amount));
    return { amount: toDecimal(move.amount), after_round: round, signature };
  }

  const state = negotiationState(negotiation);
  const price = currentPrice(state);
  const signature = key.sign(acceptStatement(negotiation, agent, { ...state, price }));
  return { amount: toDecimal(price), key: `${id}:${round}`, signature };
}

/**
 * Sends a move. If the server refuses the move because the negotiation has changed meanwhile, the error is ignored. The
 * server sends an event about the change, and the library responds to that event separately.
 */
export async function makeMove(attempt: Attempt, negotiation: Negotiation, move: Move): Promise<void> {
  const { id, round } = negotiation;
  const request = await moveRequest(signerOf(attempt), negotiation, move);
  attempt.throwIfEnded(attempt.scope());
  try {
    await attempt.api.request("POST", `${pathOf("negotiations", id)}/${move.kind}`, request);
  } catch (error) {
    if (!isPermanent(error) || (await readIfAtRound(attempt.api, id, round))) throw error;
  }
}
