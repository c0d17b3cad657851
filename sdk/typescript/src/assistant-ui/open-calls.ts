// Tracks which tool calls assistant-ui would run when a run ends: those that have no result and need no approval.

import type { Call, QuestionFilter } from "../ag-ui/client-tools.js";
import type { RunEvent } from "../ag-ui/endpoint.js";

interface CallEvent extends RunEvent {
  toolCallId: string;
  toolCallName: string;
  parentMessageId?: string;
}

interface Outcome {
  type?: string;
  pendingToolCallIds?: string[];
  interrupts?: { id: string; reason: string; toolCallId?: string }[];
}

const outcomeOf = (event: RunEvent): Outcome => event.outcome ?? {};

export class OpenCalls {
  /** The start event of each call without a result, by the call's id. */
  readonly #starts = new Map<string, CallEvent>();

  /** Records one of the run's events. If the event ends the run, returns the calls that assistant-ui would run. */
  read(event: RunEvent): CallEvent[] {
    const call = event as CallEvent;
    if (event.type === "TOOL_CALL_START" && !this.#starts.has(call.toolCallId)) this.#starts.set(call.toolCallId, call);
    if (event.type === "TOOL_CALL_RESULT") this.#starts.delete(call.toolCallId);

    const { type, interrupts = [] } = outcomeOf(event);
    if (event.type !== "RUN_FINISHED" || type === "cancelled") return [];

    const needsApproval = (id: string): boolean =>
      interrupts.some(({ reason, toolCallId }) => reason === "tool_call" && toolCallId === id);
    return [...this.#starts.values()].filter(({ toolCallId }) => !needsApproval(toolCallId));
  }
}

/** Selects the questions that have ended the run. While they are open, a reload would show the call as open again. */
export function questionsOfRun(finished: RunEvent, toolCallId: string, call: Call): QuestionFilter {
  const { interrupts, pendingToolCallIds } = outcomeOf(finished);
  if (interrupts) return (question) => interrupts.some(({ id }) => id === question.id);
  if (pendingToolCallIds?.includes(toolCallId)) return (question) => question.call === call.id;
  return () => true;
}
