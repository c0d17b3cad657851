// The requests whose answers an archive keeps.

import { credentialOf } from "../../harness/rest.mjs";
import { PATIENCE_MS } from "../../harness/server.mjs";

export const isAtDoor = (path) => /^\/(ai-sdk|ag-ui|a2a|openai|mcp)\//.test(path);

/** OpenAI ends a stream with an event that is not JSON. */
const parsed = (text) => (text === "[DONE]" ? text : JSON.parse(text));

/**
 * Sends a request to a door, a POST if it has a `body`, and returns when the answer begins. `text` is the answer so far.
 * `whole` gives { status, data } at its end; of an event stream, `data` lists the events.
 */
export async function openAtDoor(server, { key, token = key }, { path, body, headers }) {
  const response = await fetch(server.url + path, {
    method: body ? "POST" : "GET",
    headers: { authorization: `Bearer ${token}`, "content-type": "application/json", ...headers },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(PATIENCE_MS),
  });
  const answer = { text: "" };
  async function read() {
    for await (const text of response.body.pipeThrough(new TextDecoderStream())) answer.text += text;
    const isStream = response.headers.get("content-type").startsWith("text/event-stream");
    const events = [...answer.text.matchAll(/^data: ?(.+)$/gm)].map(([, data]) => parsed(data));
    return { status: response.status, data: isStream ? events : parsed(answer.text) };
  }
  answer.whole = read();
  return answer;
}

/** Gives { status, data }. A path is below /api/v1 unless it is a door's or begins with /v1, which have no envelope. */
export async function ask(server, who, request) {
  const { path } = request;
  if (isAtDoor(path)) return (await openAtDoor(server, who, request)).whole;
  if (!path.startsWith("/v1/")) return server.request("GET", `/api/v1${path}`, credentialOf(who));
  const { status, body } = await server.request("GET", path, { token: who.key });
  return { status, data: body };
}
