// Implements `task.negotiate`, the buyer's side of a price negotiation. One step opens the negotiation, and another
// step responds to each event that the server sends about it. A deal is the resulting agreement.

import { toDecimal, toMicros } from "../../client/agents/amounts.js";
import { MusterError } from "../../client/errors.js";
import { pathOf } from "../../client/http/api.js";
import type { Amount } from "../../client/tasks/options.js";
import { agentId, agentName, type AgentTarget, type Deal, type NegotiatedDeal } from "../../client/tasks/targets.js";
import { type Fields, isFields } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { buyerMove, currentPrice } from "./bargaining.js";
import { checkedAmount } from "../replay/encoding.js";
import { isNotFound, libraryFatal, NoDeal } from "../errors.js";
import { receiveDeal } from "../operations/events.js";
import { signerOf, makeMove, type Negotiation, readNegotiation, negotiationState } from "./negotiation-moves.js";
import { offerStatement } from "../../client/agents/statements.js";
import { idempotencyKey, requestStep } from "../operations/steps.js";
import { remainingMs, retryLaterAtLimit } from "./open-limits.js";

/** When a task fails or is cancelled, the server ends the task's negotiations and gives this text as the reason. */
const TASK_ENDED = "its task has ended";
const SELLER_ERRORS = ["agent_unavailable", "capability_mismatch", "amount_exceeds_maximum"];

/** The options of `task.negotiate`. */
export interface NegotiateOptions {
  /** The first offer. */
  offer: Amount;
  /** The highest price to agree to. The default is the value of `offer`. */
  limit?: Amount | undefined;
  /** The capability that the deal covers. The default is the capability that you passed to `discover`. */
  capability?: string | undefined;
  /**
   * How long to wait for an agreement before `NoDeal` is thrown, for example if the seller is offline. The default and
   * the maximum is the server's `negotiation.timeout_ms`, normally 30 minutes.
   */
  timeoutMs?: number | undefined;
}

type NegotiationProgress =
  { status: "open" | "withdrawn" | "expired" } | { status: "agreed"; deal: Deal } | { status: "failed"; why: string };

interface OpeningOffer {
  amount: bigint;
  terms: Fields;
  timeoutMs: number | undefined;
}

interface SellerProfile {
  base_price: string;
  prices: { capability: string; price: string | null }[];
}

/** Converts an error into `NoDeal` if the seller is its cause. The buyer's own mistakes stay as they are. */
function blameSeller(seller: string, error: unknown): unknown {
  if (isNotFound(error)) return new NoDeal(`no deal with ${seller}: the agent was not found`);
  if (error instanceof MusterError && (SELLER_ERRORS.includes(error.code) || error.details.field === "to_agent_id")) {
    return new NoDeal(`no deal with ${seller}: ${error.message}`);
  }
  return error;
}

/** Returns the price of the offer's capability, or `undefined` if the seller's profile does not show it. */
async function listedPrice({ api }: Attempt, sellerId: string, { capability }: Fields): Promise<bigint | undefined> {
  let profile: SellerProfile;
  try {
    profile = await api.request<SellerProfile>("GET", pathOf("agents", sellerId));
  } catch (error) {
    // The server's response to the offer gives the reason.
    if (isNotFound(error)) return undefined;
    throw error;
  }

  if (typeof capability !== "string") return toMicros(profile.base_price);
  const normalized = (name: string): string => name.trim().toLowerCase();
  const price = profile.prices.find((listed) => normalized(listed.capability) === normalized(capability))?.price;
  return price ? toMicros(price) : undefined;
}

async function sendOffer(attempt: Attempt, id: string, sellerId: string, offer: OpeningOffer): Promise<void> {
  const { api, task } = attempt;
  const { amount, terms, timeoutMs } = offer;
  const { agent, key } = await signerOf(attempt).identity();

  try {
    await api.request("POST", "/api/v1/negotiations", {
      to_agent_id: sellerId,
      session_id: id,
      amount: toDecimal(amount),
      terms,
      signature: key.sign(offerStatement({ id, terms }, agent, 1, amount)),
      waiting_task_id: task.id,
      timeout_ms: timeoutMs && remainingMs(attempt, timeoutMs),
    });
  } catch (error) {
    // An earlier attempt may have opened the negotiation, before the seller's price changed.
    if (!(error instanceof MusterError && error.code === "already_exists")) throw error;
  }
}

async function openNegotiation(attempt: Attempt, seller: string, offer: OpeningOffer): Promise<string> {
  const id = await idempotencyKey(attempt);
  try {
    const sellerId = await agentId(attempt.api, seller);
    // The library offers a cheap seller its price.
    const price = await listedPrice(attempt, sellerId, offer.terms);
    const amount = price && offer.amount > 2n * price ? price : offer.amount;
    await sendOffer(attempt, id, sellerId, { ...offer, amount });
    return id;
  } catch (error) {
    throw blameSeller(seller, error);
  }
}

function progressOf(negotiation: Negotiation | undefined, limit: bigint): NegotiationProgress {
  if (!negotiation) return { status: "failed", why: "the negotiation no longer exists" };
  const { status, reason, ended_by, agreement_id, client_agent_id, provider_agent_id, terms } = negotiation;
  if (status === "open" || status === "expired") return { status };
  if (ended_by === client_agent_id && reason === TASK_ENDED) return { status: "withdrawn" };
  if (!agreement_id) return { status: "failed", why: `the negotiation was rejected${reason ? `: ${reason}` : ""}` };

  const price = currentPrice(negotiationState(negotiation));
  const amount = toDecimal(price);
  if (price > limit) return { status: "failed", why: `the agreed price of ${amount} is above the limit that you set` };

  const capability = typeof terms.capability === "string" ? terms.capability : null;
  const deal = { agreementId: agreement_id, providerAgentId: provider_agent_id, capability, amount };
  return { status: "agreed", deal };
}

/**
 * Responds to the seller's latest offer. The move depends only on the server's state, so it is safe to repeat after a
 * crash or a spurious event.
 */
async function respondToSeller(attempt: Attempt, id: string, limit: bigint): Promise<NegotiationProgress> {
  const negotiation = await readNegotiation(attempt.api, id);
  if (negotiation?.status !== "open" || negotiation.offers.at(-1)?.agent_id === negotiation.client_agent_id) {
    return progressOf(negotiation, limit);
  }

  const move = buyerMove(negotiationState(negotiation), limit);
  await makeMove(attempt, negotiation, move).catch((error: unknown) => {
    throw blameSeller(negotiation.provider_agent_id, error);
  });
  return move.kind === "counter" ? { status: "open" } : progressOf(await readNegotiation(attempt.api, id), limit);
}

export async function negotiate(
  attempt: Attempt,
  agent: AgentTarget,
  options: NegotiateOptions,
): Promise<NegotiatedDeal> {
  const offer = checkedAmount("`offer`", options?.offer);
  const limit = checkedAmount("`limit`", options.limit ?? options.offer);
  if (offer > limit) {
    throw libraryFatal(
      "`offer` must not be above `limit`: `offer` is your opening price, and `limit` is the most that you will pay",
    );
  }

  const timeoutMs = options.timeoutMs === undefined ? undefined : Math.ceil(options.timeoutMs);
  if (timeoutMs !== undefined && !(Number.isSafeInteger(timeoutMs) && timeoutMs > 0)) {
    throw libraryFatal("`timeoutMs` must be a positive number of milliseconds");
  }

  const seller = agentName(agent);
  const capability = options.capability ?? (isFields(agent) ? agent.capability : undefined);
  const terms = capability ? { capability } : {};
  // `requestStep` runs a server request as a step. A replay uses `about` to tell steps of the same name apart.
  // The timeout is left out, so that adding one does not disturb parked tasks.
  const about = [toDecimal(offer), toDecimal(limit), terms];

  // A retried task may inherit a negotiation that was withdrawn or has expired. The loop then opens a new negotiation.
  for (;;) {
    const { id, opener } = await requestStep(attempt, { name: `negotiate with ${seller}`, about }, async () => ({
      id: await openNegotiation(attempt, seller, { amount: offer, terms, timeoutMs }).catch((error: unknown) =>
        retryLaterAtLimit(attempt, error),
      ),
      opener: attempt.task.id,
    }));

    let progress: NegotiationProgress;
    do {
      // Wait for the server's next event about this negotiation, such as a counter-offer.
      await receiveDeal(attempt, id);
      progress = await requestStep(attempt, { name: "answer the seller", id }, async () => {
        const next = await respondToSeller(attempt, id, limit);
        // Throw inside the step, so that the step is recorded as failed. Unless the handler catches the error, a retry
        // of the task then runs this step again, and goes on to open a new negotiation.
        if (next.status === "expired" && opener === attempt.task.id) {
          throw new NoDeal(`no deal with ${seller}: the negotiation expired`);
        }
        return next;
      });
    } while (progress.status === "open");

    // The deal is a step's result, to which `decodeResult` has added `numericAmount`.
    if (progress.status === "agreed") return progress.deal as NegotiatedDeal;
    if (progress.status === "failed") throw new NoDeal(`no deal with ${seller}: ${progress.why}`);
  }
}
