// A chat on the unmodified `useChat`. Its transport points at Muster instead of the route.

import { useChat, type UseChatHelpers } from "@ai-sdk/react";
import { DefaultChatTransport, getToolName, isToolUIPart, type UIMessage } from "ai";
import { useEffect, useState, type ReactNode } from "react";
import { createRoot } from "react-dom/client";

type Chat = UseChatHelpers<UIMessage>;

const { url, token }: { url: string; token: string } = await (await fetch("/session")).json();
const id = new URLSearchParams(location.search).get("chat") ?? "main";
const api = `${url}/ai-sdk/support`;
const headers = { authorization: `Bearer ${token}` };
const transport = new DefaultChatTransport({ api, headers });

const isConnectionLost = (error?: Error): boolean =>
  error instanceof TypeError || error?.message === "stream_interrupted";

/** Loads the history and joins the answer: at the start, after a lost connection, and when another tab has acted. */
function useCatchUp({ status, error, setMessages, resumeStream }: Chat): void {
  const [changes, setChanges] = useState(0);
  const [loaded, setLoaded] = useState(0);
  const isBusy = status === "submitted" || status === "streaming";
  const noteChange = (): void => setChanges((count) => count + 1);

  useEffect(() => {
    const events = new EventSource(`${url}/api/v1/conversations/${id}/events?token=${token}`);
    events.addEventListener("open", noteChange);
    events.addEventListener("conversation.turn", noteChange);
    return () => events.close();
  }, []);

  useEffect(() => {
    if (isConnectionLost(error)) setTimeout(noteChange, 1_000);
  }, [error]);

  useEffect(() => {
    if (isBusy || loaded === changes) return;
    const loading = new AbortController();
    const load = async (): Promise<void> => {
      const response = await fetch(`${api}/${id}/messages`, { headers, signal: loading.signal });
      if (!response.ok) throw new Error(await response.text());
      setMessages(await response.json());
      setLoaded(changes);
      await resumeStream();
    };
    load().catch(() => loading.signal.aborted || setTimeout(noteChange, 1_000));
    return () => loading.abort();
  }, [isBusy, loaded, changes, setMessages, resumeStream]);
}

function Part({ part, chat }: { part: UIMessage["parts"][number]; chat: Chat }): ReactNode {
  if (part.type === "text") return <p>{part.text}</p>;
  if (!isToolUIPart(part)) return null;
  const call = `${getToolName(part)} ${JSON.stringify(part.input)}`;
  if (part.state !== "approval-requested") return <pre>{`${call}: ${part.state}`}</pre>;
  const respond = (approved: boolean) => () => chat.addToolApprovalResponse({ id: part.approval.id, approved });
  return (
    <pre>
      {call} <button onClick={respond(true)}>Approve</button> <button onClick={respond(false)}>Deny</button>
    </pre>
  );
}

/** The SDK's own helper also waits for the calls that the worker has yet to run, and so may wait for ever. */
function hasAnsweredApprovals({ messages }: { messages: UIMessage[] }): boolean {
  const states = (messages.at(-1)?.parts ?? []).filter(isToolUIPart).map(({ state }) => state);
  return states.includes("approval-responded") && !states.includes("approval-requested");
}

function Page(): ReactNode {
  const chat = useChat({
    id,
    transport,
    throttle: 30,
    sendAutomaticallyWhen: hasAnsweredApprovals,
  });
  useCatchUp(chat);
  const send = (form: FormData): void =>
    void chat.stop().then(() => chat.sendMessage({ text: String(form.get("text")) }));
  // `chat.stop()` alone would only close the connection, and the answer would go on.
  const stop = (): Promise<Response> => fetch(`${api}/${id}/stop`, { method: "POST", headers });
  return (
    <>
      {chat.messages.map((message) => (
        <article key={message.id} className={message.role}>
          <b>{message.role}</b>
          {message.parts.map((part, index) => (
            <Part key={index} part={part} chat={chat} />
          ))}
        </article>
      ))}
      {chat.error && <p role="alert">{isConnectionLost(chat.error) ? "Reconnecting…" : chat.error.message}</p>}
      <form action={send}>
        <input name="text" aria-label="Message" required autoFocus /> <button>Send</button>{" "}
        <button type="button" onClick={stop}>
          Stop
        </button>
      </form>
    </>
  );
}

createRoot(document.querySelector("main")!).render(<Page />);
