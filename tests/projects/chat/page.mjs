// The chat's page. Its query names the chat, and may name another host than the page's own.

import { useAgentChat } from "@cloudflare/ai-chat/react";
import { useAgent } from "agents/react";
import { createElement as h, Suspense } from "react";
import { createRoot } from "react-dom/client";

const query = Object.fromEntries(new URLSearchParams(location.search));

function onToolCall({ toolCall: { toolName, toolCallId }, addToolOutput }) {
  if (toolName === "locate") addToolOutput({ toolCallId, output: "Oslo" });
}

function Chat() {
  const agent = useAgent({
    agent: "Chat",
    ...query,
    minReconnectionDelay: 200,
    maxReconnectionDelay: 500,
    connectionTimeout: 30_000,
  });
  const { messages, sendMessage, addToolApprovalResponse, status, isStreaming } = useAgentChat({ agent, onToolCall });
  const show = (part, key) => {
    if (part.state === "approval-requested")
      return h(
        "button",
        { key, type: "button", onClick: () => addToolApprovalResponse({ id: part.approval.id, approved: true }) },
        "Approve",
      );
    return part.type === "file"
      ? `[${part.url.length}]`
      : part.text?.length > 999
        ? `[${part.text.length}]`
        : part.text;
  };
  const onSubmit = (event) => {
    event.preventDefault();
    const { text, photo } = event.target.elements;
    sendMessage({ text: text.value, files: photo.files });
  };
  return h(
    "form",
    { onSubmit },
    messages.map(({ id, parts }) => h("p", { key: id }, parts.map(show))),
    h("input", { name: "text", hidden: true }),
    h("input", { name: "photo", type: "file" }),
    h("button", { id: "send", disabled: !agent.identified || isStreaming || status === "submitted" }, "Send"),
  );
}

createRoot(document.querySelector("main")).render(h(Suspense, null, h(Chat)));
