// Sends an end user's requests to Muster's endpoint for AG-UI, the protocol that assistant-ui and CopilotKit use. In
// AG-UI, a run is one request with its stream of events, and a thread is a conversation.

import { pathOf } from "../client/http/api.js";
import { NotFound } from "../client/errors.js";
import { type PendingRequest, interrupted } from "../react/responses.js";
import { withRetries, type UserClient } from "../react/user-client.js";

/**
 * Extracts the task id from the id of an assistant message. Muster's AG-UI endpoint builds such ids as
 * `<task id>-<number>`.
 */
export const TASK_ID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(?=-\d+$)/;

/**
 * What a CopilotKit tool returns in a tab that does not run it. CopilotKit then starts a run, which loads the real
 * result. The adapter on the server removes this text from the run, so that no worker gets it.
 */
export const NOT_RUN_HERE = "This tab has not run the tool.";

export interface RunEvent {
  type: string;
  [field: string]: unknown;
}

export interface RunMessage {
  id: string;
  role: string;
  content?: unknown;
}

export interface RunInput {
  threadId: string;
  runId: string;
  messages: RunMessage[];
  resume?: unknown[];
}

/** Resolves once the server has accepted the run. Retrying is safe, because the server recognises a run by its id. */
export async function openRun(client: UserClient, target: string, input: RunInput): Promise<PendingRequest> {
  const options = { method: "POST", body: input, accept: "text/event-stream" };
  const request = await withRetries(() => client.open(`/ag-ui/${encodeURIComponent(target)}?replay=true`, options));
  if (!request) throw interrupted();
  return request;
}

/**
 * Yields a run's events until the run ends. Throws `Unavailable` if the stream breaks before that. If `signal` is
 * aborted, throws the signal's reason.
 */
export async function* eventsOf(request: PendingRequest, signal: AbortSignal): AsyncGenerator<RunEvent, void> {
  signal.addEventListener("abort", request.close);
  try {
    signal.throwIfAborted();
    for await (const batch of request.events()) {
      for (const { data } of batch) {
        const event = JSON.parse(data) as RunEvent;
        if (event.type === "RUN_ERROR" && event.code === "stream_interrupted") throw interrupted();
        yield event;
        if (event.type === "RUN_FINISHED" || event.type === "RUN_ERROR") return;
      }
    }

    throw interrupted();
  } catch (error) {
    signal.throwIfAborted();
    throw error;
  } finally {
    signal.removeEventListener("abort", request.close);
    request.close();
  }
}

/** Encodes events as the response that `HttpAgent` expects from its `fetch`. */
export function asResponse(events: AsyncGenerator<RunEvent, void>): Response {
  const encoder = new TextEncoder();
  const body = new ReadableStream<Uint8Array>({
    async pull(controller) {
      const { done, value } = await events.next();
      if (done) controller.close();
      else controller.enqueue(encoder.encode(`data: ${JSON.stringify(value)}\n\n`));
    },
    cancel: () => void events.return(),
  });

  return new Response(body, { headers: { "content-type": "text/event-stream" } });
}

/**
 * Sends a REST request about a thread's conversation. Returns `undefined` if the conversation does not exist, because
 * no message has been sent yet.
 */
export async function requestConversation<Data>(
  client: UserClient,
  threadId: string,
  method: string,
  rest = "",
): Promise<Data | undefined> {
  const options = { method, ...(method === "POST" && { body: {} }) };
  try {
    return (await withRetries(() => client.json<{ data: Data }>(pathOf("conversations", threadId) + rest, options)))
      .data;
  } catch (error) {
    if (error instanceof NotFound && error.code === "not_found") return undefined;
    throw error;
  }
}
