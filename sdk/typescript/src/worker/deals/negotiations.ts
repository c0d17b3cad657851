// Implements `task.negotiate`, the buyer's side of a price negotiation. One step opens the negotiation, and another
// step responds to each event that the server sends about it. A deal is the resulting agreement.

import { toDecimal } from "../../client/agents/amounts.js";
import type { Amount } from "../../client/tasks/options.js";
import { agentId, agentName, type AgentTarget, type Deal } from "../../client/tasks/targets.js";
import { type Fields, isFields } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { buyerMove, currentPrice } from "./bargaining.js";
import { checkedAmount } from "../replay/encoding.js";
import { Fatal, isNotFound, NoDeal } from "../errors.js";
import { receiveDeal } from "../operations/events.js";
import { signingIdentity, makeMove, type Negotiation, readNegotiation, negotiationState } from "./negotiation-moves.js";
import { offerStatement } from "./statements.js";
import { idempotencyKey, requestStep } from "../operations/steps.js";

/** When a task fails or is cancelled, the server ends the task's negotiations and gives this text as the reason. */
const TASK_ENDED = "its task has ended";

/** The options of `task.negotiate`. */
export interface NegotiateOptions {
  /** The first offer. */
  offer: Amount;
  /** The highest price to agree to. The default is the value of `offer`. */
  limit?: Amount | undefined;
  /** The capability that the deal covers. The default is the capability that you passed to `discover`. */
  capability?: string | undefined;
}

type NegotiationProgress =
  { status: "open" | "withdrawn" | "expired" } | { status: "agreed"; deal: Deal } | { status: "failed"; why: string };

async function openNegotiation(attempt: Attempt, seller: string, offer: bigint, terms: Fields): Promise<string> {
  const { api, task } = attempt;
  const { agent, key } = await signingIdentity(attempt);
  const id = await idempotencyKey(attempt);

  try {
    await api.request("POST", "/api/v1/negotiations", {
      to_agent_id: await agentId(api, seller),
      session_id: id,
      amount: toDecimal(offer),
      terms,
      signature: key.sign(offerStatement({ id, terms }, agent, 1, offer)),
      waiting_task_id: task.id,
    });
    return id;
  } catch (error) {
    throw isNotFound(error) ? new NoDeal(`no deal with ${seller}: the agent was not found`) : error;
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
  await makeMove(attempt, negotiation, move);
  return move.kind === "counter" ? { status: "open" } : progressOf(await readNegotiation(attempt.api, id), limit);
}

export async function negotiate(attempt: Attempt, agent: AgentTarget, options: NegotiateOptions): Promise<Deal> {
  const offer = checkedAmount("`offer`", options?.offer);
  const limit = checkedAmount("`limit`", options.limit ?? options.offer);
  if (offer > limit) {
    throw new Fatal(
      "`offer` must not be above `limit`: `offer` is your opening price, and `limit` is the most that you will pay",
    );
  }

  const seller = agentName(agent);
  const capability = options.capability ?? (isFields(agent) ? agent.capability : undefined);
  const terms = capability ? { capability } : {};
  // `requestStep` runs a server request as a step. A replay uses `about` to tell steps of the same name apart.
  const about = [toDecimal(offer), toDecimal(limit), terms];

  // A retried task may inherit a negotiation that was withdrawn or has expired. The loop then opens a new negotiation.
  for (;;) {
    const { id, opener } = await requestStep(attempt, { name: `negotiate with ${seller}`, about }, async () => ({
      id: await openNegotiation(attempt, seller, offer, terms),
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

    if (progress.status === "agreed") return progress.deal;
    if (progress.status === "failed") throw new NoDeal(`no deal with ${seller}: ${progress.why}`);
  }
}
