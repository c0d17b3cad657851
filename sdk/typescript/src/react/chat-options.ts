// The options that connect the AI SDK's `useChat` to Muster's AI SDK endpoint.
//
// They provide a transport that sends the user's messages and reads the answers. They also make `useChat` send the
// user's replies to a task's questions, such as whether to approve a tool call.

import type { ChatOnToolCallCallback, ChatTransport, UIMessage, UIMessageChunk } from "ai";
import { InvalidRequest } from "../client/errors.js";
import { checkOptionNames } from "../client/option-names.js";
import { type PendingRequest, interrupted } from "./responses.js";
import { hasAnswers } from "./tool-calls.js";
import { runOnOneDevice } from "./tool-leases.js";
import { enterTurn, runInOneTab } from "./tool-locks.js";
import { withRetries, type UserClient } from "./user-client.js";

/** Specifies which conversation to show, and which capability or agent answers the user's messages. */
export interface ChatAddress {
  /** The capability name or agent id that answers the messages. */
  target: string;
  /** The conversation's name. */
  id: string;
}

/** The argument of `chatOptions`. */
export interface ChatSettings<Message extends UIMessage = UIMessage> extends ChatAddress {
  /**
   * Runs a client-side tool, as in `useChat`. If several tabs or devices show the chat, only one of them runs it.
   * `again` is true if an earlier run of this call may have taken effect without storing its result.
   */
  onToolCall?: (event: Parameters<ChatOnToolCallCallback<Message>>[0] & { again: boolean }) => void | PromiseLike<void>;
}

/** The options that connect `useChat` to Muster. */
export interface ChatOptions<Message extends UIMessage = UIMessage> {
  id: string;
  transport: ChatTransport<Message>;
  /**
   * A callback for `useChat`. It returns true when the user has answered the task's questions. `useChat` then sends the
   * answers to Muster.
   */
  sendAutomaticallyWhen: (chat: { messages: UIMessage[] }) => boolean;
  /** Present if you passed `onToolCall` to `chatOptions`. */
  onToolCall?: ChatOnToolCallCallback<Message>;
}

/**
 * The errors that occurred while sending a request to Muster. Errors in the answer's stream are not included. @internal
 */
export const sendErrors = new WeakSet<Error>();

/**
 * Parses a chat's id, which encodes the client, the target and the conversation name.
 *
 * There are two reasons to put all three in the id. First, `useChat` resets its state only when the id changes. Second,
 * `useChat` may send a late request from an earlier chat through the newest transport. Only the id then shows which
 * conversation the request belongs to. @internal
 */
export function addressOf(client: UserClient, chatId: string): ChatAddress & { endpoint: string; path: string } {
  const [clientNumber, target, id] = chatId.split("/");
  if (clientNumber !== String(client.number) || !target || !id) {
    throw new InvalidRequest(
      "The chat has an unexpected `id`. Pass useChat() the `id` and the `transport` from one chatOptions() " +
        "call, and do not change the `id`. Call chatOptions() on every render, because the `id` changes with the user.",
      "invalid_payload",
    );
  }

  const endpoint = `/ai-sdk/${target}`;
  return { target: decodeURIComponent(target), id: decodeURIComponent(id), endpoint, path: `${endpoint}/${id}` };
}

/** Whenever Muster accepts a chat's request, an event is dispatched here. The event's type is the chat's id. */
const posts = new EventTarget();

/** Resolves when Muster accepts the chat's next request. Also resolves if `sending` settles first. @internal */
export function whenPosted(chatId: string, sending: Promise<void>): Promise<void> {
  return new Promise((resolve) => {
    const end = (): void => {
      posts.removeEventListener(chatId, end);
      resolve();
    };
    posts.addEventListener(chatId, end);
    sending.then(end, end);
  });
}

/** Whenever Muster ignores a user's answer, an event is dispatched here. The event's type is the chat's id. */
const ignoredAnswers = new EventTarget();

/** Calls `listener` whenever Muster ignores an answer in a chat, and returns a function that ends this. @internal */
export function onAnswerIgnored(chatId: string, listener: () => void): () => void {
  ignoredAnswers.addEventListener(chatId, listener);
  return () => ignoredAnswers.removeEventListener(chatId, listener);
}

const storedChats = new WeakMap<UserClient, Set<string>>();

/** Returns the ids of the chats for which Muster is known to have a history. @internal */
export function storedChatsOf(client: UserClient): Set<string> {
  const ids = storedChats.get(client) ?? new Set<string>();
  storedChats.set(client, ids);
  return ids;
}

async function* chunksOf(chatId: string, request: PendingRequest): AsyncGenerator<UIMessageChunk, void> {
  for await (const events of request.events()) {
    for (const { data } of events) {
      if (data === "[DONE]") return;
      const chunk = JSON.parse(data) as UIMessageChunk;
      if (chunk.type === "error" && chunk.errorText === "stream_interrupted") throw interrupted();
      if (chunk.type === "start" && chunk.messageId) enterTurn(chatId, chunk.messageId);
      if (chunk.type === "data-answer-ignored") ignoredAnswers.dispatchEvent(new Event(chatId));
      yield chunk;
    }
  }
  throw interrupted();
}

function streamOf(chatId: string, request: PendingRequest): ReadableStream<UIMessageChunk> {
  const chunks = chunksOf(chatId, request);
  return new ReadableStream({
    async pull(controller) {
      const { done, value } = await chunks.next();
      if (done) controller.close();
      else controller.enqueue(value);
    },
    cancel: request.close,
  });
}

function transportOf<Message extends UIMessage>(client: UserClient): ChatTransport<Message> {
  const accept = "text/event-stream";
  return {
    resumeStreamIsReplay: true,

    async sendMessages({ chatId, messages, trigger, messageId, body: fields, abortSignal: signal }) {
      // If the server has the history, send only the last two messages. If the user has answered a question in an
      // earlier message, send everything from that message on. A new conversation imports the whole chat.
      const messageIndex = messages.findIndex(({ id }) => id === messageId);
      const recent = messages.slice(messageIndex < 0 ? -2 : Math.min(messageIndex - messages.length, -2));
      const sent = storedChatsOf(client).has(chatId) ? recent : messages;

      // A new message is safe to retry, because its id is an idempotency key. So are the user's answers to questions,
      // because the server ignores repeated answers. An edit or a regeneration is not safe to retry, because each
      // request would start a new task.
      const isSafeToRepeat = trigger === "submit-message" && messages[messageIndex]?.role !== "user";
      try {
        const { id } = addressOf(client, chatId);
        const body = { ...fields, id, messages: sent, trigger, messageId };
        // Each try checks the address, which becomes invalid when another user signs in.
        const post = (): Promise<PendingRequest | undefined> =>
          client.open(addressOf(client, chatId).endpoint, { method: "POST", body, accept, signal });
        const request = await (isSafeToRepeat ? withRetries(post) : post());
        if (!request) throw interrupted();
        storedChatsOf(client).add(chatId);
        posts.dispatchEvent(new Event(chatId));
        return streamOf(chatId, request);
      } catch (error) {
        if (error instanceof Error) sendErrors.add(error);
        throw error;
      }
    },

    async reconnectToStream({ chatId, abortSignal: signal }) {
      const request = await client.open(`${addressOf(client, chatId).path}/stream`, { accept, signal });
      return request ? streamOf(chatId, request) : null;
    },
  };
}

/**
 * Returns the options that connect `useChat` to Muster. You can add your own options to the result. Call this function
 * on every render, as in `const chat = useChat(chatOptions(client, { target, id }))`. Then call
 * `useLiveChat(client, chat)` to keep the chat in sync.
 */
export function chatOptions<Message extends UIMessage = UIMessage>(
  client: UserClient,
  settings: ChatSettings<Message>,
): ChatOptions<Message> {
  checkOptionNames("chatOptions()", settings, ["target", "id", "onToolCall"]);
  const { target, id, onToolCall } = settings;
  if (!target || !id) throw new InvalidRequest("chatOptions() needs a `target` and an `id`.", "invalid_payload");

  const chatId = [client.number, target, id].map(encodeURIComponent).join("/");
  const options: ChatOptions<Message> = {
    id: chatId,
    transport: transportOf(client),
    sendAutomaticallyWhen: ({ messages }) => hasAnswers(messages.at(-1)),
  };

  if (onToolCall) {
    const { path } = addressOf(client, chatId);
    const loadMessages = (): Promise<UIMessage[]> => client.json(`${path}/messages`);
    options.onToolCall = (event) => {
      const callId = event.toolCall.toolCallId;
      const runWithLease = (): Promise<void> =>
        runOnOneDevice(client, { id: chatId, path }, callId, (again) => onToolCall({ ...event, again }));
      return runInOneTab(chatId, callId, runWithLease, loadMessages);
    };
  }
  return options;
}
