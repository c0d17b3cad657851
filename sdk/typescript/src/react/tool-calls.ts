// Inspects the tool calls of a `useChat` message to find its open and answered questions.

import type { DynamicToolUIPart, ToolUIPart, UIMessage } from "ai";

type Call = ToolUIPart | DynamicToolUIPart;

const callsIn = (parts: UIMessage["parts"]): Call[] => parts.filter((part): part is Call => "toolCallId" in part);

const isOpen = ({ state }: Call): boolean => state === "approval-requested" || state === "input-available";

/** Whether the message has this call, and the call has no result yet. */
export function isAwaitingResult(message: UIMessage, callId: string): boolean {
  return callsIn(message.parts).some(({ toolCallId, state }) => toolCallId === callId && state === "input-available");
}

/**
 * Whether the user has answered the open questions. If so, the page should send the answers. The AI SDK has its own
 * helper for this, but that helper could wait forever, because it also waits for tool calls that the worker has yet to
 * run.
 */
export function hasAnswers(message: UIMessage | undefined): boolean {
  if (message?.role !== "assistant") return false;
  const states = callsIn(message.parts).map(({ state }) => state);
  if (states.includes("approval-requested")) return false;
  if (states.includes("approval-responded")) return true;
  const lastStep = message.parts.slice(message.parts.findLastIndex(({ type }) => type === "step-start") + 1);
  const calls = callsIn(lastStep).filter(({ providerExecuted }) => !providerExecuted);
  return calls.length > 0 && calls.every(({ state }) => state === "output-available" || state === "output-error");
}

/**
 * Whether the page shows the same questions as the server. A question still counts as the same if the user has answered
 * it on the page, but the answer has not been sent yet.
 */
export function showsSameQuestions(shown: UIMessage, stored: UIMessage): boolean {
  const statesOf = ({ parts }: UIMessage): Map<string, string> =>
    new Map(callsIn(parts).map(({ toolCallId, state }) => [toolCallId, state]));
  const shownStates = statesOf(shown);
  const storedStates = statesOf(stored);
  const isShown = ({ toolCallId, state }: Call): boolean =>
    shownStates.has(toolCallId) &&
    (state !== "approval-requested" || shownStates.get(toolCallId) !== "input-available");
  const isStored = ({ toolCallId, state }: Call): boolean => storedStates.get(toolCallId) === state;

  const openCalls = callsIn(stored.parts).filter(isOpen);
  return (
    shown.id === stored.id &&
    openCalls.length > 0 &&
    openCalls.every(isShown) &&
    callsIn(shown.parts).filter(isOpen).every(isStored)
  );
}
