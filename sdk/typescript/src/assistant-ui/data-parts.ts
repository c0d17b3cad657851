// Restores the worker's files and data after a snapshot of the messages.
//
// assistant-ui shows each `CUSTOM` event of AG-UI as a data part. A snapshot replaces all messages, and AG-UI's
// messages cannot hold such parts. Muster therefore lists the earlier `CUSTOM` events in the snapshot's metadata.

import type { AgUiAssistantRuntime } from "@assistant-ui/react-ag-ui";
import type { RunEvent, RunMessage } from "../ag-ui/endpoint.js";

interface ListedEvent {
  afterMessageId?: string;
  name: string;
  value: unknown;
}

interface Snapshot extends RunEvent {
  messages: (RunMessage & { content?: unknown; subagentRunId?: string })[];
  metadata?: { muster?: { customEvents?: ListedEvent[] } };
}

interface Part {
  type: string;
  name?: string;
  data?: unknown;
}

const keyOf = ({ name, data }: Part): string => JSON.stringify([name, data]);

/**
 * Returns the id of the assistant message that shows an event which followed the message `precedingId`. If the answer
 * has no such message, adds one to `messages`.
 */
function findOrAddAnswer(messages: Snapshot["messages"], precedingId: string | undefined): string {
  const found = messages.findIndex(({ id }) => id === precedingId);
  // A relayed server may have renamed the message. The end of the thread is then the only known place.
  const start = found < 0 ? Math.max(messages.length - 1, 0) : found;

  let end = start;
  for (const message of messages.slice(start)) {
    if (message.role === "assistant" && !message.subagentRunId) return message.id;
    if (message.role === "user" && end > start) break;
    end += 1;
  }

  const id = `${precedingId ?? "thread"}-data`;
  messages.splice(end, 0, { id, role: "assistant", content: "" });
  return id;
}

/** Returns the parts of `expected` that are not in `shown`. Equal parts count separately. */
function missingParts(expected: Part[], shown: readonly Part[]): Part[] {
  const shownKeys = shown.filter(({ type }) => type === "data").map(keyOf);
  const missing: Part[] = [];
  for (const part of expected) {
    const index = shownKeys.indexOf(keyOf(part));
    if (index < 0) missing.push(part);
    else shownKeys.splice(index, 1);
  }
  return missing;
}

export class DataParts {
  /** The parts that still have to be restored, by the id of their message. */
  #pending = new Map<string, Part[]>();
  #customEvents: ListedEvent[] = [];

  /** Remembers the parts that a snapshot lists. May add messages to the snapshot. */
  read(event: RunEvent): void {
    if (event.type === "RUN_STARTED") this.#customEvents = [];
    if (event.type !== "MESSAGES_SNAPSHOT") return;
    const { messages, metadata } = event as Snapshot;

    // After a worker's crash, a second snapshot repeats the first one without its metadata.
    this.#customEvents = metadata?.muster?.customEvents ?? this.#customEvents;

    this.#pending = new Map();
    for (const { afterMessageId, name, value } of this.#customEvents) {
      const id = findOrAddAnswer(messages, afterMessageId);
      const parts = this.#pending.get(id) ?? [];
      parts.push({ type: "data", name, data: value });
      this.#pending.set(id, parts);
    }
  }

  /** Adds the remembered parts to their messages. It waits for the run's end, because an import would disturb a run. */
  restore(thread: AgUiAssistantRuntime["thread"]): void {
    if (this.#pending.size === 0 || thread.getState().isRunning) return;
    const pending = this.#pending;
    this.#pending = new Map();

    const exported = thread.export();
    const messages = exported.messages.map((node) => {
      const { id, content } = node.message;
      const missing = missingParts(pending.get(id) ?? [], content);
      return missing.length > 0 ? { ...node, message: { ...node.message, content: [...content, ...missing] } } : node;
    });
    thread.import({ ...exported, messages });
  }
}
