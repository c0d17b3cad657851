// Lets only one of a user's pages run the client-side tools of a turn, with the same lock and lease as `useChat`.
//
// assistant-ui runs the tools as soon as the run has ended. A page therefore holds back the run's last event until it
// may run them. A turn is the task that writes one answer.

import type { UIMessage } from "ai";
import type { RunEvent } from "../ag-ui/endpoint.js";
import { pathOf } from "../client/http/api.js";
import { randomKey, type Turn } from "../client/values.js";
import { pause } from "../react/live.js";
import { runOnOneDevice } from "../react/tool-leases.js";
import { enterTurn, leaveTurn, runInOneTab } from "../react/tool-locks.js";
import { type UserClient, withRetries } from "../react/user-client.js";
import { TASK_ID } from "./branches.js";

/** How often a waiting page checks whether another page has sent the result. */
const POLL_INTERVAL_MS = 2_000;

/** Muster appends this to a call's id in AG-UI, if an earlier call had the same id. */
const REUSED_ID_SUFFIX = /_reused_[0-9a-f]+$/;

interface Call {
  /** The id that the worker gave the call. */
  id: string;
  name: string;
  turnId: string;
}

interface CallEvent extends RunEvent {
  toolCallId: string;
  toolCallName: string;
  parentMessageId?: string;
  outcome?: { pendingToolCallIds?: string[] };
}

export class ClientTools {
  readonly #client: UserClient;
  readonly #chat: { id: string; path: string };
  /** The calls by their ids in AG-UI. */
  readonly #calls = new Map<string, Call>();

  constructor(client: UserClient, target: string, threadId: string) {
    this.#client = client;
    // The AI SDK endpoint leases the tools of any conversation, whichever endpoint has started the turn.
    this.#chat = { id: randomKey(), path: `/ai-sdk/${encodeURIComponent(target)}/${encodeURIComponent(threadId)}` };
  }

  /** Remembers the event's tool call. If the event ends the run, returns the calls that wait for a result. */
  read(event: RunEvent): Call[] {
    const { type, toolCallId, toolCallName: name, parentMessageId = "", outcome } = event as CallEvent;
    const turnId = TASK_ID.exec(parentMessageId)?.[0];
    if (type === "TOOL_CALL_START" && turnId) {
      this.#calls.set(toolCallId, { id: toolCallId.replace(REUSED_ID_SUFFIX, ""), name, turnId });
    }
    return (outcome?.pendingToolCallIds ?? []).flatMap((id) => this.#calls.get(id) ?? []);
  }

  /** Waits until this page may run the call, and returns true. Returns false once the call needs no result any more. */
  async claim(call: Call, signal: AbortSignal): Promise<boolean> {
    const granted = new AbortController();
    const decided = AbortSignal.any([signal, granted.signal]);
    const takeLease = (): Promise<void> => runOnOneDevice(this.#client, this.#chat, call.id, () => granted.abort());
    const loadMessages = (): Promise<UIMessage[]> =>
      withRetries(() => this.#client.json(`${this.#chat.path}/messages`));

    enterTurn(this.#chat.id, call.turnId);
    try {
      await runInOneTab(this.#chat.id, call.id, takeLease, loadMessages);
      do await pause(POLL_INTERVAL_MS, decided);
      while (!decided.aborted && (await this.#needsResult(call)));
    } catch (error) {
      this.release();
      throw error;
    }

    if (!granted.signal.aborted) this.release();
    signal.throwIfAborted();
    return granted.signal.aborted;
  }

  /** Lets another page take over. */
  release(): void {
    leaveTurn(this.#chat.id);
  }

  async #needsResult({ id, turnId }: Call): Promise<boolean> {
    const path = `${pathOf("tasks", turnId)}/history?limit=1`;
    const { data } = await withRetries(() => this.#client.json<{ data: [Turn] }>(path));
    return data[0].questions.some(({ call }) => call === id);
  }
}
