// Sends a steering message (extra user input for a running task) to the turn that is running in a conversation.
//
// A turn is the task that answers one message of a conversation.

import { pathOf } from "../client/http/api.js";
import { MusterError, NotFound } from "../client/errors.js";
import { randomKey, type Turn } from "../client/values.js";
import { withRetries, type UserClient } from "./user-client.js";

const TURNS_PER_PAGE = 3;

/** Returns the oldest open turn. Any later ones are queued behind it. */
export async function runningTurn(client: UserClient, conversation: string): Promise<Turn | undefined> {
  const path = `${pathOf("conversations", conversation)}/turns?files=reference&limit=${TURNS_PER_PAGE}`;
  let query = "";
  for (;;) {
    const { data: turns } = await client.json<{ data: Turn[] }>(path + query);
    const oldest = turns.find(({ status }) => status === "pending" || status === "in_progress");
    if (!oldest || oldest !== turns[0] || turns.length < TURNS_PER_PAGE) return oldest;
    query = `&task_id=${oldest.id}`;
  }
}

/** Returns the message's id, or `undefined` if no turn is open and nothing was sent. */
export async function steerRunningTurn(
  client: UserClient,
  conversation: string,
  content: string,
): Promise<string | undefined> {
  let endedTurn: string | undefined;
  for (;;) {
    const turn = await withRetries(() => runningTurn(client, conversation)).catch((error: unknown) => {
      // A conversation does not exist until its first turn.
      if (error instanceof NotFound) return undefined;
      throw error;
    });

    if (!turn || turn.id === endedTurn) return undefined;
    const path = `${pathOf("tasks", turn.id)}/messages`;
    const request = { method: "POST", body: { content, idempotency_key: randomKey() } };

    try {
      return (await withRetries(() => client.json<{ data: { id: string } }>(path, request))).data.id;
    } catch (error) {
      if (!(error instanceof MusterError) || error.code !== "task_not_active") throw error;
      // The turn has just ended, and another may have begun.
      endedTurn = turn.id;
    }
  }
}
