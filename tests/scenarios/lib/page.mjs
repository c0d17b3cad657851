// What an end user's page sends to the chat endpoints, with its own token or through a backend that forwards it.

import { HEADERS, rpc, SENDS } from "../../access/lib/end-users.mjs";
import { ROOT, USER } from "./scenario.mjs";

export const CHAT = "chat";
export const TAGS = { org: "acme" };

/** Each token has the text of its request in its claims, which lets the checker tell whose claims a task has. */
export async function tokenFor(run, cause) {
  // Today's client library would refuse the server of an earlier release.
  const body = { peerId: USER, targets: ["script"], metadata: { cause }, tags: TAGS, expiresInSec: 3_600 };
  const { ok, text } = await run.send("POST", "/v1/tokens", { token: run.project.env.MUSTER_CLIENT_KEY, body });
  if (!ok) throw new Error(`POST /v1/tokens: ${text}`);
  return JSON.parse(text).token;
}

/** Returns once the response has begun. The rest is added to its entry in the log as it comes. */
async function send(run, cause, [path, body]) {
  const isForwarded = run.scenario.setup.sender === "forwarded";
  const credential = isForwarded ? run.project.env.MUSTER_CLIENT_KEY : await tokenFor(run, cause);
  const response = await fetch(`${run.world.node.url}${path}${isForwarded ? `?external_client=${USER}` : ""}`, {
    method: "POST",
    headers: { ...HEADERS, authorization: `Bearer ${credential}`, "content-type": "application/json" },
    body: JSON.stringify(body),
    signal: run.pages.signal,
  });
  const entry = run.note("page", { cause, status: response.status, text: "" });
  const collect = new WritableStream({ write: (text) => void (entry.text += text) });
  // The run ends responses that are still open, and so does a token that expires.
  response.body
    .pipeThrough(new TextDecoderStream())
    .pipeTo(collect)
    .catch(() => {});
  return response;
}

/** Sends the chat's first message. Sending it again regenerates its turn, except with A2A, which cannot. */
export function sendFirstMessage(run, cause) {
  const { entry } = run.scenario.setup;
  const [path, body] = SENDS[entry]("script", CHAT, ROOT);
  const more = {
    rest: { capability: "script", previous_task_id: null },
    "ai-sdk": cause === ROOT ? {} : { trigger: "regenerate-message" },
    // With the id of an earlier run, the page would only join that run again.
    "ag-ui": { runId: `run${run.log.length}` },
  };
  return send(run, cause, [path, { ...body, ...more[entry] }]);
}

/** Tries to decline an approval that is meant for staff. Staff always approve, so a handler shows who has answered. */
export async function decline(run, task, id) {
  const { entry, sender } = run.scenario.setup;
  // A backend's own REST call may answer for staff.
  if (entry === "rest" && sender === "forwarded") return;
  const [path, first] = SENDS[entry]("script", CHAT, ROOT);
  const part = { type: "tool-approval", toolCallId: id, input: {}, state: "approval-responded" };
  const click = { id: task.id, role: "assistant", parts: [{ ...part, approval: { id, approved: false } }] };
  const requests = {
    rest: () => [`/api/v1/tasks/${task.id}/answers`, { answers: [{ question: id, value: false }] }],
    "ai-sdk": () => [path, { ...first, messages: [...first.messages, click] }],
    "ag-ui": () => [
      path,
      { threadId: CHAT, runId: id, resume: [{ interruptId: id, status: "resolved", payload: false }] },
    ],
    a2a: () => [
      path,
      rpc("SendStreamingMessage", { message: { messageId: id, taskId: task.id, parts: [{ text: "no" }] } }),
    ],
  };
  await send(run, "click", requests[entry]());
}
