// Keeps a `useChat` chat in sync with the server. It reloads the messages at the start, after a lost connection, and
// when the conversation's events report a change.
//
// If an answer is still being written, for example because it was started on another device, this module also resumes
// the answer's stream. The task that writes one answer is called a turn.

import type { ChatStatus, UIMessage } from "ai";
import { pathOf } from "../client/http/api.js";
import { Unavailable } from "../client/errors.js";
import type { Turn } from "../client/values.js";
import { addressOf, sendErrors, storedChatsOf } from "./chat-options.js";
import { type LiveStatus, LOADED, pause, repeat, type Update, whileVisible } from "./live.js";
import { interrupted } from "./responses.js";
import { runningTurn } from "./steering.js";
import { showsSameQuestions } from "./tool-calls.js";
import type { UserClient } from "./user-client.js";

/** The delay before reconnecting to an answer's stream or to the conversation's events. */
const RECONNECT_MS = 500;
/** How long to wait for the next render. `useChat` can throttle renders, and this is longer than its usual delay. */
const RENDER_MS = 100;

/** The fields and methods that `useLiveChat` needs from the AI SDK's `useChat` hook to keep a chat up to date. */
export interface Chat<Message extends UIMessage> {
  messages: Message[];
  status: ChatStatus;
  error: Error | undefined;
  setMessages: (change: (messages: Message[]) => Message[]) => void;
  resumeStream: () => Promise<void>;
  clearError: () => void;
}

/** What `CatchUp` knows about a chat, apart from its messages. */
export interface CatchUpState extends LiveStatus {
  isWaitingForBudget: boolean;
  hasEarlier: boolean;
}

/** Some consecutive turns of a chat. `cursor` is present if the chat has earlier turns. */
interface MessagePage<Message> {
  messages: Message[];
  cursor?: string;
}

export class CatchUp<Message extends UIMessage> {
  readonly #client: UserClient;
  readonly #chatId: string;
  readonly #name: string;
  readonly #path: string;
  /** The chat as it was last rendered. */
  #chat: Chat<Message> | undefined;
  #isBehind = false;
  /** How many pages of the history to show. */
  #pageCount = 1;
  /** Whether all of those pages are shown, and the history has more. */
  #canLoadEarlier = false;
  /** Whether events may have been missed. If so, an answer may be streaming that this class does not know about. */
  #mayHaveMissed = false;
  /**
   * The turns whose stream must be resumed. These are mainly the unfinished turns. If the newest turn has failed, it is
   * included too, because only its stream contains the error.
   */
  readonly #turns = new Map<string, Turn>();
  /** Whether each turn that has been seen on this connection waits for its budget. */
  readonly #budgetWaits = new Map<string, boolean>();
  #update: Update<CatchUpState> = () => {};
  #wake = (): void => {};

  constructor(client: UserClient, chatId: string) {
    const { id, path } = addressOf(client, chatId);
    this.#client = client;
    this.#chatId = chatId;
    this.#name = id;
    this.#path = path;
  }

  /** Receives the current chat after each render. */
  onRender(chat: Chat<Message>): void {
    const error = chat.error === this.#chat?.error ? undefined : chat.error;
    this.#chat = chat;
    if (error && sendErrors.has(error)) {
      this.reload();
    } else if (error instanceof Unavailable) {
      setTimeout(this.reload, RECONNECT_MS + Number(error.details.retry_after_ms ?? 0));
    }
    this.#wake();
  }

  readonly reload = (): void => {
    this.#isBehind = true;
    this.#mayHaveMissed = true;
    this.#wake();
  };

  readonly loadEarlier = (): void => {
    if (!this.#canLoadEarlier) return;

    this.#canLoadEarlier = false;
    this.#pageCount += 1;
    this.#isBehind = true;
    this.#wake();
  };

  async run(signal: AbortSignal, update: Update<CatchUpState>): Promise<void> {
    this.#update = update;
    const statuses: { events: LiveStatus; history?: LiveStatus } = { events: LOADED };
    const updateStatus = (changes: Partial<typeof statuses>): void => {
      const { events, history } = Object.assign(statuses, changes);
      const status = events.error ? events : history;
      update(status ?? { ...LOADED, isLoading: true });
    };

    signal.addEventListener("abort", () => this.#wake());
    const report = (events: LiveStatus): void => updateStatus({ events });
    whileVisible(signal, (visible) => repeat(visible, report, () => this.#listen(visible, report)));

    await repeat(
      signal,
      (history) => updateStatus({ history }),
      async () => {
        if (this.#isBehind && this.#isIdle) await this.#load(signal, () => updateStatus({ history: LOADED }));
        else await new Promise<void>((resolve) => (this.#wake = resolve));
        return false;
      },
    );
  }

  /**
   * Whether the last message failed to send. Such a message must stay on the page, with its error, until the user acts.
   */
  get #hasUnsent(): boolean {
    const error = this.#chat?.error;
    return error !== undefined && sendErrors.has(error);
  }

  get #isIdle(): boolean {
    return this.#chat?.status === "ready" || (this.#chat?.status === "error" && !this.#hasUnsent);
  }

  async #listen(signal: AbortSignal, report: (status: LiveStatus) => void): Promise<false> {
    const path = `${pathOf("conversations", this.#name)}/events`;
    const request = await this.#client.open(path, { accept: "text/event-stream", signal });
    let isOpen = false;

    for await (const events of request?.events() ?? []) {
      if (events.some(({ name }) => name === "stream.interrupted")) throw interrupted();
      // The history is loaded only after the event stream is open, so that no change is missed in between.
      if (!isOpen) {
        isOpen = true;
        this.#turns.clear();
        this.#budgetWaits.clear();
        report(LOADED);
        this.reload();
      }

      for (const { name, data } of events) {
        if (name === "conversation.turn") this.#recordTurn(JSON.parse(data) as Turn);
        else this.#isBehind = true;
      }
      this.#wake();
    }

    await pause(RECONNECT_MS, signal);
    return false;
  }

  #recordTurn(turn: Turn): void {
    for (const { id, status } of this.#turns.values()) {
      if (status === "failed") this.#turns.delete(id);
    }
    if (turn.status === "completed" || turn.status === "cancelled") this.#turns.delete(turn.id);
    else this.#turns.set(turn.id, turn);
    this.#isBehind = true;

    this.#budgetWaits.set(turn.id, turn.is_waiting_for_budget ?? false);
    this.#reportBudgetWait();
  }

  #reportBudgetWait(): void {
    this.#update({ isWaitingForBudget: [...this.#budgetWaits.values()].includes(true) });
  }

  /** Finds a wait for a budget that began before the event stream was open. An event is newer than this response. */
  async #loadBudgetWait(): Promise<void> {
    const turn = await runningTurn(this.#client, this.#name);
    if (turn?.is_waiting_for_budget && !this.#budgetWaits.has(turn.id)) this.#budgetWaits.set(turn.id, true);
    this.#reportBudgetWait();
  }

  /** Reads all pages again, because an edit on another device may have changed any of them. */
  async #readHistory(signal: AbortSignal): Promise<{ stored: Message[]; hasEarlier: boolean }> {
    let messages: Message[] = [];
    let cursor: string | undefined;
    for (let count = 0; count < this.#pageCount; count += 1) {
      const path = `${this.#path}/messages?paged=true${cursor ? `&cursor=${cursor}` : ""}`;
      const page = await this.#client.json<MessagePage<Message>>(path, { signal });
      messages = [...page.messages, ...messages];
      cursor = page.cursor;
      if (!cursor) break;
    }

    return { stored: messages, hasEarlier: cursor !== undefined };
  }

  async #load(signal: AbortSignal, onLoaded: () => void): Promise<void> {
    const chat = this.#chat as Chat<Message>;
    // Resuming replays an answer from its start, and the user should not see a finished answer being written again. So
    // resume the stream only if an answer may be unfinished.
    const mayHaveMissed = this.#mayHaveMissed;
    const mustResume = mayHaveMissed || this.#turns.size > 0;
    this.#isBehind = false;
    this.#mayHaveMissed = false;

    let isDone = false;
    try {
      const { stored, hasEarlier } = await this.#readHistory(signal);
      if (stored.length > 0) storedChatsOf(this.#client).add(this.#chatId);
      else storedChatsOf(this.#client).delete(this.#chatId);

      const isWaiting = this.#isWaiting(chat, stored);
      chat.setMessages((displayed) => {
        // The user may have sent a message or answered a question while the history was loading. In that case, keep the
        // displayed messages, and load again later.
        isDone = this.#isIdle && displayed.at(-1) === chat.messages.at(-1);
        if (!isDone) return displayed;
        return isWaiting ? [...stored.slice(0, -1), ...displayed.slice(-1)] : stored;
      });

      if (!isDone) return await pause(RENDER_MS, signal);
      this.#canLoadEarlier = hasEarlier;
      this.#update({ hasEarlier });
      onLoaded();
      // The answer must resume even if this request fails. The next event or reconnection then sets the flag.
      if (mayHaveMissed && stored.length > 0) this.#loadBudgetWait().catch(() => {});
      if (!mustResume) chat.clearError();
      else if (!isWaiting) await chat.resumeStream();
    } finally {
      this.#isBehind ||= !isDone;
      this.#mayHaveMissed ||= !isDone && mustResume;
    }
  }

  /**
   * Whether the page already shows the questions that the last turn is waiting on. If so, the stream must not be
   * resumed, because that would run the page's client-side tools again.
   */
  #isWaiting({ status, messages }: Chat<Message>, stored: Message[]): boolean {
    const displayed = messages.at(-1);
    const last = stored.at(-1);
    if (status !== "ready" || !displayed || !last || !this.#turns.get(last.id)?.questions.length) return false;
    return showsSameQuestions(displayed, last);
  }
}
