// Presents one continuous AG-UI run to the page, and reconnects to Muster's AG-UI endpoint as often as necessary.

import { eventsOf, openRun, type RunEvent, type RunInput } from "../ag-ui/endpoint.js";
import { backOff } from "../client/http/api.js";
import { Unavailable } from "../client/errors.js";
import type { UserClient } from "../react/user-client.js";
import { RepeatedArguments } from "./repeated-arguments.js";

/**
 * How many times in a row to reconnect before giving up. The count starts again after a connection that lasted longer
 * than `STEADY_MS`. Without a limit, an unreadable stream would be retried forever.
 */
const DISCONNECTS_MAX = 5;
const STEADY_MS = 10_000;

/** For each start event: the type of its end event, and the id field that the two share. */
const SPANS: Record<string, [string, string]> = {
  TEXT_MESSAGE_START: ["TEXT_MESSAGE_END", "messageId"],
  REASONING_START: ["REASONING_END", "messageId"],
  REASONING_MESSAGE_START: ["REASONING_MESSAGE_END", "messageId"],
  TOOL_CALL_START: ["TOOL_CALL_END", "toolCallId"],
  STEP_STARTED: ["STEP_FINISHED", "stepName"],
};

/**
 * Tracks the messages, tool calls and sub-agents that a run has started but not ended. These are called open spans. The
 * AG-UI client throws if a span starts twice, or is still open when the run ends.
 */
class OpenSpans {
  #pendingEnds: RunEvent[] = [];
  /**
   * Maps each sub-agent's id to whether the sub-agent is still open. The key `undefined` stands for the run itself. A
   * sub-agent that has ended stays in the map, because the AG-UI client does not allow its id to start again.
   */
  readonly #isOpenById = new Map<unknown, boolean>();

  /** Records an event, and returns whether it may be passed to the client. */
  admit(event: RunEvent): boolean {
    const { type, subagentRunId } = event;
    if (type === "RUN_STARTED" || type === "SUBAGENT_STARTED") {
      if (this.#isOpenById.has(subagentRunId)) return false;
      this.#isOpenById.set(subagentRunId, true);
    } else if (type === "SUBAGENT_FINISHED" || type === "SUBAGENT_ERROR") {
      if (!this.#isOpenById.get(subagentRunId)) return false;
      this.#isOpenById.set(subagentRunId, false);
    }

    const [end, field] = SPANS[type] ?? [];
    if (end && field) {
      this.#pendingEnds.unshift({ type: end, [field]: event[field], subagentRunId });
    } else {
      this.#pendingEnds = this.#pendingEnds.filter((open) =>
        Object.keys(open).some((name) => open[name] !== event[name]),
      );
    }
    return true;
  }

  /**
   * Returns the end events for all open spans except the sub-agents. These spans must end before a reconnect, because
   * the server will send their start events again.
   */
  closeForReconnect(): RunEvent[] {
    return this.#pendingEnds.splice(0);
  }

  /**
   * Returns an end event for each sub-agent that is still open when the run finishes. The server's own end event for
   * such a sub-agent was lost when a connection broke.
   */
  finish(): RunEvent[] {
    const open = [...this.#isOpenById].filter(([id, isOpen]) => id !== undefined && isOpen);
    return open.reverse().map(([subagentRunId]) => ({ type: "SUBAGENT_FINISHED", subagentRunId }));
  }
}

/**
 * Yields a run's events, and reconnects if the connection breaks. A reconnect sends the same input again, so the server
 * recognises the run instead of starting a new one. The server then begins its response with a snapshot that replaces
 * the page's messages.
 */
export async function* runWithReconnects(
  client: UserClient,
  target: string,
  input: RunInput,
  signal: AbortSignal,
): AsyncGenerator<RunEvent, void> {
  const spans = new OpenSpans();
  const repeatedArguments = new RepeatedArguments();
  let disconnects = 0;
  for (;;) {
    const request = await openRun(client, target, input);
    const opened = performance.now();
    try {
      for await (const event of eventsOf(request, signal)) {
        if (event.type === "RUN_FINISHED") yield* spans.finish();
        if (spans.admit(event) && repeatedArguments.admit(event)) yield event;
      }
      return;
    } catch (error) {
      disconnects = performance.now() - opened > STEADY_MS ? 1 : disconnects + 1;
      if (!(error instanceof Unavailable) || disconnects > DISCONNECTS_MAX) throw error;
    }

    yield* spans.closeForReconnect();
    await backOff(disconnects);
    signal.throwIfAborted();
  }
}
