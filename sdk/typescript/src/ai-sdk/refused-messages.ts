// Hides the messages that the application has refused from the model in later turns. Otherwise a user could get a
// message past the application's check by following it with a harmless one.
//
// A turn counts as refused if it wrote no answer, and the application failed it with a `Fatal` error that has
// `clientFault`. The message of any other failed turn stays, because the user may refer to it, for example with
// "try again".
//
// If that error comes after an answer, the application may have refused a steering message. So the turn keeps its first
// message, and loses its steering messages.
//
// A cancelled turn may have unchecked messages: its unread steering messages, and its first message if it wrote no
// answer.

import { SYSTEM_ROLES } from "../client/history/normalization.js";
import { fieldsAt } from "../client/history/reasoning.js";
import type { Turn } from "../client/values.js";
import type { Attempt } from "../worker/attempt/attempt.js";

/**
 * The libraries set `clientFault` on two errors of their own, which say nothing about the message: a sleep that does
 * not fit before the deadline, and an unpaid task. The server recognises them by these endings too.
 */
const LIBRARY_ERROR_ENDINGS = ["would end after the deadline that the task's caller has set", ", or negotiate a deal"];

/** Hides the refused messages, and the unchecked ones that would skip a check or may have caused a refusal. */
export function withoutRefused(attempt: Attempt, turns: Turn[]): Turn[] {
  // A handler without steering expects to have seen every message.
  const hidesUnread = attempt.hasSteeringCheck || !attempt.hasSteeredAgent;
  const result: Turn[] = [];
  // Unchecked messages are joined to later ones until a turn answers, so a guardrail refuses them together.
  let precedesRefusal = false;
  for (const turn of turns.toReversed()) {
    const hasAnswer = turn.parts.some(({ type }) => type === "text" || type === "tool_call");
    if (failedByRefusal(turn)) {
      result.push(hasAnswer ? withoutSteering(turn) : withoutMessage(turn));
      precedesRefusal = !hasAnswer;
    } else if (turn.status === "cancelled" && !hasAnswer && (precedesRefusal || attempt.hasSteeringCheck)) {
      attempt.warn("history_shortened");
      // A guardrail may have refused the turn's imported messages, but a check never sees them.
      result.push(precedesRefusal ? withoutMessage(turn) : { ...turn, message: null, parts: [] });
    } else {
      result.push(precedesRefusal || hidesUnread ? withoutUnread(attempt, turn) : turn);
      precedesRefusal &&= turn.status !== "completed" && !hasAnswer;
    }
  }
  return result.reverse();
}

function withoutSteering(turn: Turn): Turn {
  return { ...turn, parts: turn.parts.filter(({ type }) => type !== "message") };
}

/** Hides the steering messages that a turn had not read when it was cancelled. */
function withoutUnread(attempt: Attempt, turn: Turn): Turn {
  const parts = turn.parts.filter((part) => !(part.type === "message" && part.unread));
  if (parts.length < turn.parts.length) attempt.warn("history_shortened");
  return { ...turn, parts };
}

function failedByRefusal(turn: Turn): boolean {
  if (turn.status !== "failed") return false;

  const { message } = fieldsAt(turn, "error");
  const isFromLibrary = typeof message === "string" && LIBRARY_ERROR_ENDINGS.some((ending) => message.endsWith(ending));
  return Boolean(fieldsAt(turn, "error", "details").client_fault) && !isFromLibrary;
}

function withoutMessage(turn: Turn): Turn {
  const context = (turn.context ?? []).filter(({ role }) => SYSTEM_ROLES.includes(role));
  return { ...turn, context, message: null, parts: [] };
}
