// Keeps CopilotKit from getting a tool call's arguments twice.
//
// After a snapshot, Muster sends the newest calls again as events, each with all of its arguments so far. Newer AG-UI
// clients then overwrite the snapshot's arguments, but the client inside CopilotKit appends to them.

import type { RunEvent } from "../ag-ui/endpoint.js";

interface SnapshotMessage {
  toolCalls?: { id: string; function: { arguments: string } }[];
  toolCallId?: string;
}

function isJson(text: string): boolean {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

export class RepeatedArguments {
  /** The arguments that the page has from the last snapshot, by the call's id. */
  readonly #known = new Map<unknown, string>();

  /** Records an event, and returns whether it may be passed to the client. A snapshot is changed in place. */
  admit(event: RunEvent): boolean {
    if (event.type === "MESSAGES_SNAPSHOT") this.#readSnapshot(event.messages as SnapshotMessage[]);
    return event.type !== "TOOL_CALL_ARGS" || this.#known.get(event.toolCallId) !== event.delta;
  }

  #readSnapshot(messages: SnapshotMessage[]): void {
    this.#known.clear();
    const finishedIds = new Set(messages.map(({ toolCallId }) => toolCallId));
    for (const call of messages.flatMap(({ toolCalls = [] }) => toolCalls)) {
      const isStreaming = !finishedIds.has(call.id) && !isJson(call.function.arguments);
      // More pieces will follow the repeated one, so the events have to carry all of these arguments.
      if (isStreaming) call.function.arguments = "";
      else this.#known.set(call.id, call.function.arguments);
    }
  }
}
