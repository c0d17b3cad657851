// Tells the test kit when a task that waits for a negotiation or a vote will get its next event.

import type { Api } from "../client/http/api.js";
import { readNegotiation } from "../worker/deals/negotiation-moves.js";

/**
 * Returns the time at which the negotiation or vote expires, or 0 if an event about it is already on its way. `api`
 * must use the key of the agent that opened the negotiation or vote.
 */
export async function nextDealEventMs(api: Api, id: string): Promise<number> {
  const negotiation = await readNegotiation(api, id);
  if (negotiation) {
    const { status, offers, client_agent_id, expires_at } = negotiation;
    return status === "open" && offers.at(-1)?.agent_id === client_agent_id ? Date.parse(expires_at) : 0;
  }
  const teams = await api.list<{ votes: { vote_id: string; closes_at: string }[] }>("/api/v1/teams");
  const vote = teams.flatMap(({ votes }) => votes).find(({ vote_id }) => vote_id === id);
  return vote ? Date.parse(vote.closes_at) : 0;
}
