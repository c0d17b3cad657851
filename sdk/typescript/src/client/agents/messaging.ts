// Sends a message to an agent's mailbox, and signs the message if its protocol version requires that.

import { MusterError } from "../errors.js";
import type { Api } from "../http/api.js";
import { agentId, type AgentTarget } from "../tasks/targets.js";
import type { Signer } from "./signing.js";

/** The protocol version that requires a signature on every message. */
const SIGNED_VERSION = "2.0.0";
/** The other protocol versions, newest first. */
const UNSIGNED_VERSIONS = ["1.1.0", "1.0.0"];

const hasCode = (error: unknown, code: string): boolean => error instanceof MusterError && error.code === code;

/** Returns whether the error says that this program has no usable signing key. */
export const isKeyError = (error: unknown): boolean => hasCode(error, "invalid_signing_key");

async function postMessage(api: Api, message: object): Promise<string> {
  return (await api.request<{ id: string }>("POST", "/api/v1/messages", message)).id;
}

/** Sends a message under an older protocol version. Throws `keyError` if the agents share none. */
async function sendUnsigned(api: Api, message: object, keyError: unknown): Promise<string> {
  for (const version of UNSIGNED_VERSIONS) {
    try {
      return await postMessage(api, { ...message, protocol_version: version });
    } catch (error) {
      if (!hasCode(error, "protocol_version_incompatible")) throw error;
    }
  }
  throw keyError;
}

/** Returns the message's id. The server stores only one message for each idempotency key. */
export async function sendMessage(
  api: Api,
  signer: Signer,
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
  try {
    return await postMessage(api, message);
  } catch (error) {
    if (!hasCode(error, "invalid_signature")) throw error;
  }

  // The server has chosen the highest version that both agents support, which needs a signature.
  const versioned = { ...message, protocol_version: SIGNED_VERSION };
  let signature: string;
  try {
    signature = await signer.signMessage(versioned);
  } catch (error) {
    if (!isKeyError(error)) throw error;
    return sendUnsigned(api, message, error);
  }
  return postMessage(api, { ...versioned, signature });
}
