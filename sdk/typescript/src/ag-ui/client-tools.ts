// Lets only one of a user's pages run a client-side tool, with the same lock and lease as `useChat`. A turn is the task
// that writes one answer.

import type { UIMessage } from "ai";
import { pathOf } from "../client/http/api.js";
import type { Question, Turn } from "../client/values.js";
import { pause } from "../react/live.js";
import { runOnOneDevice } from "../react/tool-leases.js";
import { enterTurn, leaveTurn, runInOneTab } from "../react/tool-locks.js";
import { type UserClient, withRetries } from "../react/user-client.js";
import { requestConversation, TASK_ID } from "./endpoint.js";

/** How often a waiting page checks whether another page has sent the result. */
const POLL_INTERVAL_MS = 2_000;

/** Muster appends this to a call's id in AG-UI, if an earlier call had the same id. */
const REUSED_ID_SUFFIX = /_reused_[0-9a-f]+$/;

export interface Call {
  /** The id that the worker gave the call. */
  id: string;
  turnId: string;
}

/** Selects the questions that the page with the lease is expected to answer. */
export type QuestionFilter = (question: Question) => boolean;

export class ClientTools {
  readonly #client: UserClient;
  readonly #threadId: string;
  readonly #chat: { id: string; path: string };

  /** Objects with the same `holderId` share their locks. */
  constructor(client: UserClient, target: string, threadId: string, holderId: string) {
    this.#client = client;
    this.#threadId = threadId;
    // The AI SDK endpoint leases the tools of any conversation, whichever endpoint has started the turn.
    this.#chat = { id: holderId, path: `/ai-sdk/${encodeURIComponent(target)}/${encodeURIComponent(threadId)}` };
  }

  /** Finds a call by its ids in AG-UI. Returns `undefined` if no turn has made the call. */
  async find(toolCallId: string, parentMessageId = ""): Promise<Call | undefined> {
    const id = toolCallId.replace(REUSED_ID_SUFFIX, "");
    const turnId = TASK_ID.exec(parentMessageId)?.[0];
    if (turnId) return { id, turnId };

    // A relayed AG-UI server chooses its own message ids.
    const turns = await requestConversation<Turn[]>(this.#client, this.#threadId, "GET", "/turns");
    const turn = turns?.find(({ parts }) => parts.some((part) => part.type === "tool_call" && part.id === id));
    return turn && { id, turnId: turn.id };
  }

  /** Waits until this page may run the call, and returns true. Returns false once no awaited question is open. */
  async claim(call: Call, isAwaited: QuestionFilter, signal: AbortSignal): Promise<boolean> {
    const granted = new AbortController();
    const decided = AbortSignal.any([signal, granted.signal]);
    const takeLease = (): Promise<void> => runOnOneDevice(this.#client, this.#chat, call.id, () => granted.abort());
    const loadMessages = (): Promise<UIMessage[]> =>
      withRetries(() => this.#client.json(`${this.#chat.path}/messages`));

    enterTurn(this.#chat.id, call.turnId);
    try {
      await runInOneTab(this.#chat.id, call.id, takeLease, loadMessages);
      do await pause(POLL_INTERVAL_MS, decided);
      while (!decided.aborted && (await this.#openQuestions(call)).some(isAwaited));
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

  async #openQuestions({ turnId }: Call): Promise<Question[]> {
    const path = `${pathOf("tasks", turnId)}/history?limit=1`;
    const { data } = await withRetries(() => this.#client.json<{ data: [Turn] }>(path));
    return data[0].questions;
  }
}
