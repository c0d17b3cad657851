// Adds the features that `useChat` lacks: loading the history, staying in sync, stopping the worker, and uploading
// files.
//
// `useLiveChat` wraps the result of `useChat`. It also adds `steer`, which sends an extra message to the task that is
// writing the current answer.

import type { AbstractChat, ChatRequestOptions, FileUIPart, UIMessage } from "ai";
import { useCallback, useEffect, useMemo, useState } from "react";
import { Unavailable } from "../client/errors.js";
import { CatchUp, type CatchUpState, type Chat } from "./catch-up.js";
import { addressOf, onAnswerIgnored, sendErrors, whenPosted } from "./chat-options.js";
import { useCurrentUser } from "./current-user.js";
import { asError, type LiveStatus, LOADING, type Update, useLive } from "./live.js";
import { answerIgnored } from "./responses.js";
import { steerRunningTurn } from "./steering.js";
import { withRetries, type UserClient } from "./user-client.js";

/** The object that you get from the AI SDK's `useChat` hook and pass to `useLiveChat`. */
export interface ChatHelpers<Message extends UIMessage>
  extends Chat<Message>,
    Pick<AbstractChat<Message>, "id" | "sendMessage" | "regenerate" | "stop"> {}

/**
 * A message to send. The format is the same as in `useChat`, except that `files` can also be an array that contains
 * `File` objects.
 */
export type NewMessage<Message extends UIMessage> =
  | Parameters<AbstractChat<Message>["sendMessage"]>[0]
  | { text?: string; files: ArrayLike<Blob | FileUIPart>; metadata?: Message["metadata"]; messageId?: string };

/**
 * `useLiveChat` returns these fields and methods in addition to those of `useChat`. Some of them, such as `stop`,
 * replace the `useChat` version.
 */
export interface LiveChat<Message extends UIMessage> extends LiveStatus {
  /** The conversation's name. */
  id: string;
  isUploading: boolean;
  /** True while the answer is paused until its budget is raised. */
  isWaitingForBudget: boolean;
  /** True if the conversation has turns before those in `messages`. */
  hasEarlier: boolean;
  /**
   * Adds up to 50 earlier turns to `messages`. If an answer is streaming, they are added when it ends. Further calls do
   * nothing until then.
   */
  loadEarlier: () => void;
  /**
   * Uploads any attached files, and then sends the message with references to those files. You can call this function
   * while an answer is streaming.
   */
  sendMessage: (message?: NewMessage<Message>, options?: ChatRequestOptions) => Promise<void>;
  /**
   * Sends a steering message to the running turn without stopping it, and returns the message id. If no turn is
   * running, this function calls `sendMessage` instead and returns `undefined`. The promise rejects if the steering
   * message cannot be sent.
   */
  steer: (text: string) => Promise<string | undefined>;
  /** Regenerates an answer, in the same way as in `useChat`. */
  regenerate: AbstractChat<Message>["regenerate"];
  /** Cancels the running turn on the worker, so the answer stops on all devices. */
  stop: () => Promise<void>;
  /** Clears `error`. */
  clearError: () => void;
}

type Actions<Message extends UIMessage> = Pick<LiveChat<Message>, "sendMessage" | "regenerate" | "stop" | "clearError">;

interface ActionState {
  uploads: number;
  /** The error of an upload, a stop request or an answer that came too late. */
  error: Error | undefined;
}

function actionsOf<Message extends UIMessage>(
  client: UserClient,
  chat: Pick<ChatHelpers<Message>, "id" | keyof Actions<Message>>,
  catchUp: CatchUp<Message>,
  change: (changed: (state: ActionState) => Partial<ActionState>) => void,
): Actions<Message> {
  const setError = (error: unknown): void =>
    change(() => ({ error: error === undefined ? undefined : asError(error) }));
  let stops = 0;
  const upload = async (files: (Blob | FileUIPart)[]): Promise<FileUIPart[] | undefined> => {
    change(({ uploads }) => ({ uploads: uploads + 1 }));
    try {
      return await Promise.all(files.map(async (file) => ("url" in file ? file : client.upload(file))));
    } catch (error) {
      setError(error);
      return undefined;
    } finally {
      change(({ uploads }) => ({ uploads: uploads - 1 }));
    }
  };

  return {
    async sendMessage(message, options) {
      setError(undefined);
      const stopsBefore = stops;
      let sent = message as Parameters<typeof chat.sendMessage>[0];

      // The list is copied immediately, because resetting a form empties its `FileList`.
      const attachments = Array.from((message?.files ?? []) as ArrayLike<Blob | FileUIPart>);
      if (attachments.length > 0) {
        const files = await upload(attachments);
        if (!files || stops !== stopsBefore) return;
        sent = { ...message, files } as typeof sent;
      }

      // `useChat` can read only one response at a time, so stop reading the current one. That does not cancel the
      // running turn. The server decides what happens to that turn.
      await chat.stop();
      await chat.sendMessage(sent, options);
    },
    async regenerate(options) {
      setError(undefined);
      await chat.stop();
      await chat.regenerate(options);
    },
    async stop() {
      setError(undefined);
      stops += 1;
      await chat.stop();
      const path = `${addressOf(client, chat.id).path}/stop`;
      await withRetries(() => client.json(path, { method: "POST" })).catch(setError);
      catchUp.reload();
    },
    clearError() {
      setError(undefined);
      chat.clearError();
    },
  };
}

function withSteer<Message extends UIMessage>(
  client: UserClient,
  chatId: string,
  actions: Actions<Message>,
): Actions<Message> & Pick<LiveChat<Message>, "steer"> {
  // `steer` waits until Muster has accepted all earlier messages, so that it cannot overtake one. If `steer` came
  // first, it might find no running turn. It would then send its text as a new message, which would interrupt the turn
  // of the earlier message.
  let earlierPosts: Promise<unknown> = Promise.resolve();
  function tracked(answered: Promise<void>): Promise<void> {
    earlierPosts = Promise.all([earlierPosts, whenPosted(chatId, answered)]);
    return answered;
  }

  function steer(text: string): Promise<string | undefined> {
    const sent = earlierPosts.then(async () => {
      const id = await steerRunningTurn(client, addressOf(client, chatId).id, text);
      if (!id) await whenPosted(chatId, actions.sendMessage({ text }));
      return id;
    });
    earlierPosts = sent.catch(() => {});
    return sent;
  }

  return {
    ...actions,
    steer,
    sendMessage: (...args) => tracked(actions.sendMessage(...args)),
    regenerate: (options) => tracked(actions.regenerate(options)),
  };
}

/**
 * Keeps a chat in sync with Muster. Pass the result of `useChat(chatOptions(client, …))`. The hook returns everything
 * that `useChat` returns, plus the members of `LiveChat`.
 */
export function useLiveChat<Message extends UIMessage, Helpers>(
  client: UserClient,
  chat: Helpers & ChatHelpers<Message>,
): Omit<Helpers, keyof LiveChat<Message>> & LiveChat<Message> {
  // A change of the user renders the component again, and `chatOptions` then gives the chat a new id.
  useCurrentUser(client);
  const { id, sendMessage, regenerate, stop, clearError } = chat;
  const catchUp = useMemo(() => new CatchUp<Message>(client, id), [client, id]);
  useEffect(() => catchUp.onRender(chat));
  const follow = useCallback(
    (signal: AbortSignal, update: Update<CatchUpState>) => catchUp.run(signal, update),
    [catchUp],
  );
  const live = useLive(catchUp, { ...LOADING, isWaitingForBudget: false, hasEarlier: false }, follow);

  const idle = { catchUp, uploads: 0, error: undefined };
  const [actionState, setActionState] = useState<ActionState & { catchUp: unknown }>(idle);
  if (actionState.catchUp !== catchUp) setActionState(idle);
  useEffect(() => onAnswerIgnored(id, () => setActionState((last) => ({ ...last, error: answerIgnored() }))), [id]);

  const actions = useMemo(() => {
    const basic = actionsOf(client, { id, sendMessage, regenerate, stop, clearError }, catchUp, (changed) =>
      setActionState((last) => (last.catchUp === catchUp ? { ...last, ...changed(last) } : last)),
    );
    return withSteer(client, id, basic);
  }, [client, id, sendMessage, regenerate, stop, clearError, catchUp]);

  const isDisconnected = chat.error instanceof Unavailable && !sendErrors.has(chat.error);
  // After a lost connection, prefer `live.error` to `chat.error`. It says why reconnecting fails, which is more useful
  // than the original error.
  const failure = actionState.error ?? (isDisconnected ? undefined : chat.error);
  return {
    ...chat,
    ...actions,
    id: addressOf(client, id).id,
    isLoading: live.isLoading,
    isUploading: actionState.uploads > 0,
    isWaitingForBudget: live.isWaitingForBudget,
    hasEarlier: live.hasEarlier,
    loadEarlier: catchUp.loadEarlier,
    error: failure ?? live.error ?? chat.error,
    isReconnecting: !failure && (live.error ? live.isReconnecting : isDisconnected),
  };
}
