// Sends a message to an agent's mailbox.

import type { Api } from "../http/api.js";
import { agentId, type AgentTarget } from "../tasks/targets.js";

/** Returns the message's id. The server stores only one message for each idempotency key. */
export async function sendMessage(
  api: Api,
  agent: AgentTarget,
  type: string,
  content: unknown,
  key: string,
  sendingTaskId?: string,
): Promise<string> {
  const payload = typeof content === "string" ? { text: content } : (content ?? {});
  const message = {
    to_agent_id: await agentId(api, agent),
    type,
    payload,
    dedup_key: key,
    sending_task_id: sendingTaskId,
  };
  return (await api.request<{ id: string }>("POST", "/api/v1/messages", message)).id;
}
