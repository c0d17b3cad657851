// One conversation, on the AI SDK's `useChat`.

import { useChat } from "@ai-sdk/react";
import { getToolName, isToolUIPart, type UIMessage } from "ai";
import { chatOptions, useLiveChat, type UserClient } from "muster-agents/react";
import type { ReactNode } from "react";
import { Composer } from "./composer.tsx";
import { FileLink } from "./file.tsx";
import { Job } from "./job.tsx";
import { Welcome } from "./welcome.tsx";

/** The title of each background job, keyed by the tool that starts the job. */
const JOB_TITLES: Record<string, string> = {
  request_refund: "Refund",
  place_order: "Order",
  start_research: "Research",
};

interface PartProps {
  client: UserClient;
  part: UIMessage["parts"][number];
  turnId: string;
}

function Part({ client, part, turnId }: PartProps): ReactNode {
  if (part.type === "text") return <p>{part.text}</p>;
  if (part.type === "file") return <FileLink client={client} url={part.url} name={part.filename} />;
  if (!isToolUIPart(part) || part.state !== "output-available") return null;
  const title = JOB_TITLES[getToolName(part)];
  return title && <Job client={client} title={title} id={(part.output as { job: string }).job} turnId={turnId} />;
}

export function Chat({ client, id }: { client: UserClient; id: string }): ReactNode {
  const chat = useLiveChat(client, useChat({ ...chatOptions(client, { target: "assistant", id }), throttle: 30 }));
  const send = (text: string, files: File[] = []): void => void chat.sendMessage(text ? { text, files } : { files });
  const isBusy = chat.isUploading || chat.status === "submitted" || chat.status === "streaming";
  const isEmpty = !chat.isLoading && chat.messages.length === 0;
  return (
    <main aria-busy={chat.isLoading}>
      <div className="scroll">
        {isEmpty && <Welcome send={send} />}
        <div hidden={isEmpty}>
          {chat.messages.map((message) => (
            <article key={message.id} className={message.role}>
              {message.parts.map((part, index) => (
                <Part key={index} client={client} part={part} turnId={message.id} />
              ))}
            </article>
          ))}
        </div>
      </div>
      {chat.isUploading && <p role="status">Uploading…</p>}
      {chat.error && <p role="alert">{chat.isReconnecting ? "Reconnecting…" : chat.error.message}</p>}
      <Composer key={id} send={send} stop={isBusy ? chat.stop : undefined} />
    </main>
  );
}
