// Hides the messages that the application has refused from the model in later turns. Otherwise a user could get a
// message past the application's check by following it with a harmless one.
//
// A turn counts as refused if it wrote no answer, and the application failed it with a `Fatal` error that has
// `clientFault`. The message of any other failed turn stays, because the user may refer to it, for example with
// "try again".

import { SYSTEM_ROLES } from "../client/history/normalization.js";
import { fieldsAt } from "../client/history/reasoning.js";
import type { Turn } from "../client/values.js";

/**
 * The libraries set `clientFault` on two errors of their own, which say nothing about the message: a sleep that does
 * not fit before the deadline, and an unpaid task. The server recognises them by these endings too.
 */
const LIBRARY_ERROR_ENDINGS = ["would end after the deadline that the task's caller has set", ", or negotiate a deal"];

export function hideRefusedMessage(turn: Turn): Turn {
  return wasRefused(turn) ? withoutMessage(turn) : turn;
}

function wasRefused(turn: Turn): boolean {
  const hasAnswer = turn.parts.some(({ type }) => type === "text" || type === "tool_call");
  if (turn.status !== "failed" || hasAnswer) return false;

  const { message } = fieldsAt(turn, "error");
  const isFromLibrary = typeof message === "string" && LIBRARY_ERROR_ENDINGS.some((ending) => message.endsWith(ending));
  return Boolean(fieldsAt(turn, "error", "details").client_fault) && !isFromLibrary;
}

function withoutMessage(turn: Turn): Turn {
  const context = (turn.context ?? []).filter(({ role }) => SYSTEM_ROLES.includes(role));
  return { ...turn, context, message: null, parts: [] };
}
