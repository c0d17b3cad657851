// Hides the messages that the application has refused from the model in later turns. Otherwise a user could get a
// message past the application's check by following it with a harmless one.
//
// A turn counts as refused if it wrote no answer, and failed with a `Fatal` error that has a `userMessage` or
// `clientFault`. Those options show that the application turned the message down on purpose. The message of any other
// failed turn stays, because the user may refer to it, for example with "try again".

import { Attachments } from "../client/history/attachments.js";
import { SYSTEM_ROLES } from "../client/history/normalization.js";
import { fieldsAt } from "../client/history/reasoning.js";
import type { Turn } from "../client/values.js";
import type { Attempt } from "../worker/attempt/attempt.js";
import { transfersOf } from "../worker/operations/uploads.js";
import { REFUSED_MESSAGE_HIDDEN } from "./warnings.js";

/** Loads the turns for an agent. Refused messages are dropped first, so that their files use none of the size limit. */
export class AgentAttachments extends Attachments {
  constructor(readonly attempt: Attempt) {
    super(transfersOf(attempt));
  }

  override loadTurns(turns: Turn[]): Promise<Turn[]> {
    return super.loadTurns(turns.map((turn) => withoutRefusedMessage(this.attempt, turn)));
  }
}

function withoutRefusedMessage(attempt: Attempt, turn: Turn): Turn {
  const { user_message: userMessage, client_fault: isClientFault } = fieldsAt(turn, "error", "details");
  const hasAnswer = turn.parts.some(({ type }) => type === "text" || type === "tool_call");
  if (turn.status !== "failed" || hasAnswer || !(userMessage || isClientFault)) return turn;

  // Without `clientFault`, the refusal may have had nothing to do with the message.
  if (!isClientFault) attempt.warn(REFUSED_MESSAGE_HIDDEN);
  const context = (turn.context ?? []).filter(({ role }) => SYSTEM_ROLES.includes(role));
  return { ...turn, context, message: null, parts: [] };
}
