// `muster-agents/assistant-ui`: connects assistant-ui's AG-UI runtime to Muster. Each conversation of the end user
// appears as one assistant-ui thread.

"use client";

import { type AgUiAssistantRuntime, useAgUiRuntime, type UseAgUiRuntimeOptions } from "@assistant-ui/react-ag-ui";
import { useEffect, useMemo, useRef, useState } from "react";
import { randomKey } from "../client/values.js";
import { checkForwardedOptionNames, inapplicableOption } from "../client/option-names.js";
import type { Conversations } from "../react/conversations.js";
import { useCurrentUser } from "../react/current-user.js";
import type { UserClient } from "../react/user-client.js";
import { attachmentAdapter } from "./attachments.js";
import { Thread } from "./thread.js";

/**
 * The options of `useMusterRuntime`. Muster does not support the `joinStrategy` option of assistant-ui. With that
 * option, a crashed worker's unfinished text would stay on screen after the next worker restarts the answer.
 */
export interface MusterRuntimeOptions
  extends Omit<UseAgUiRuntimeOptions, "agent" | "joinStrategy" | "resumeTranscript"> {
  /** The capability name or agent id that answers the messages. */
  target: string;
  /** The name of the conversation to show. The conversation does not have to exist yet. */
  threadId: string;
  /** Called when the user selects a thread or starts a new thread. Store the id, for example in the page URL. */
  onThreadIdChange?: (threadId: string) => void;
  /** The thread list, from `useConversations`. */
  conversations?: Conversations;
}

/** The type of the options does not protect a page that is written in JavaScript. */
function checkOptions(options: MusterRuntimeOptions & { joinStrategy?: unknown }): void {
  checkForwardedOptionNames("useMusterRuntime()", options, ["target", "threadId", "onThreadIdChange", "conversations"]);
  if (options.joinStrategy !== undefined) {
    throw inapplicableOption("joinStrategy", "a crashed worker's text would stay on screen");
  }
}

/**
 * Returns an assistant-ui runtime for a conversation. Use this hook instead of `useAgUiRuntime`. Most options of
 * `useAgUiRuntime` are supported.
 */
export function useMusterRuntime(client: UserClient, options: MusterRuntimeOptions): AgUiAssistantRuntime {
  checkOptions(options);
  const { target, threadId, onThreadIdChange, conversations, ...runtimeOptions } = options;
  // The id is wrapped in an object, so that every switch creates a new thread, even a switch back to the same id.
  const [selected, setSelected] = useState({ id: threadId });
  const [isLoading, setLoading] = useState(true);
  const user = useCurrentUser(client);
  const thread = useMemo(() => new Thread(client, target, selected.id), [client, user, target, selected]);
  const attachments = useMemo(() => attachmentAdapter(client), [client]);
  const listed = conversations?.conversations;
  const threads = useMemo(() => listed?.map(({ name, title }) => ({ status: "regular", id: name, title })), [listed]);

  const switchTo = (id: string): { messages: [] } => {
    thread.leave();
    setSelected({ id });
    setLoading(true);
    if (id !== threadId) onThreadIdChange?.(id);
    return { messages: [] };
  };

  const threadList = {
    threadId: selected.id,
    threads,
    isLoading: conversations?.isLoading,
    onSwitchToThread: switchTo,
    onSwitchToNewThread: (): void => void switchTo(randomKey()),
    onRename: conversations?.rename,
    onDelete: async (id: string): Promise<void> => {
      await conversations?.remove(id);
      if (id === selected.id) await runtime.threads.switchToNewThread();
    },
  };

  const runtime: AgUiAssistantRuntime = useAgUiRuntime({
    ...runtimeOptions,
    agent: thread.agent,
    isSendDisabled: isLoading || runtimeOptions.isSendDisabled === true,
    adapters: { attachments, ...runtimeOptions.adapters, threadList },
    onCancel: () => {
      thread.cancelled();
      runtimeOptions.onCancel?.();
    },
  });

  const onError = useRef(runtimeOptions.onError);
  useEffect(() => {
    onError.current = runtimeOptions.onError;
  });
  useEffect(() => {
    thread.open({ runtime, setLoading, report: (error) => (onError.current ?? console.error)(error) });
    return () => thread.leave();
  }, [thread, runtime]);
  useEffect(() => void runtime.threads.switchToThread(threadId), [threadId, runtime]);
  return runtime;
}
