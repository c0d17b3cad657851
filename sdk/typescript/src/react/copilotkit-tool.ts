// Runs a CopilotKit tool in only one of a user's tabs.
//
// The page has to choose the tab. CopilotKit runs a tool after the run's stream has ended, so the runtime on the server
// cannot tell a page that is still running the tool from one that has been closed or reloaded.

import { ClientTools } from "../ag-ui/client-tools.js";
import { NOT_RUN_HERE } from "../ag-ui/endpoint.js";
import type { UserClient } from "./user-client.js";

/** The part of the page's AG-UI agent that is used here. */
interface PageAgent {
  threadId: string;
  messages: { id: string; toolCalls?: { id: string }[] }[];
  subscribe(subscriber: { onMessagesChanged(): void }): { unsubscribe(): void };
}

/** The second argument of a tool's handler. */
interface HandlerContext {
  toolCall: { id: string };
  /** This is absent if the browser has called the tool through WebMCP. */
  agent?: PageAgent;
  signal?: AbortSignal;
}

interface FrontendTool {
  handler?: (args: unknown, context: HandlerContext) => unknown;
}

/** Waits until this page may run the call, and returns true. Returns false if the call needs no run on this page. */
async function claimCall(client: UserClient, target: string, context: HandlerContext): Promise<boolean> {
  const { toolCall, agent, signal } = context;
  if (!agent) return true;

  const { threadId } = agent;
  const tools = new ClientTools(client, target, threadId, `copilotkit/${threadId}`);
  const message = agent.messages.find(({ toolCalls }) => toolCalls?.some(({ id }) => id === toolCall.id));
  const call = await tools.find(toolCall.id, message?.id);
  // The page has made the call itself, with CopilotKit's `runTool`.
  if (!call) return true;

  // CopilotKit discards the result if the page shows another thread by then, so another tab must take over.
  const subscription = agent.subscribe({
    onMessagesChanged() {
      if (agent.threadId === threadId) return;
      subscription.unsubscribe();
      tools.release();
    },
  });
  return tools.claim(call, (question) => question.call === call.id, signal ?? new AbortController().signal);
}

/**
 * Wraps CopilotKit's hook `useFrontendTool`, so that only one of the user's tabs and devices runs each call of a tool.
 * Another tab takes over if that tab closes before it has sent the result. `target` is the capability name or agent id
 * that answers the thread.
 */
export function inOneTab<Hook extends (tool: never, deps?: never) => void>(
  client: UserClient,
  target: string,
  useFrontendTool: Hook,
): Hook {
  function useToolInOneTab(tool: FrontendTool, deps: readonly unknown[] = []): void {
    async function handler(args: unknown, context: HandlerContext): Promise<unknown> {
      if (!(await claimCall(client, target, context))) return NOT_RUN_HERE;
      return tool.handler?.(args, context);
    }

    const leasedTool = tool.handler ? { ...tool, handler, reconnectBehavior: "resume-pending" } : tool;
    useFrontendTool(leasedTool as never, [client, target, ...deps] as never);
  }
  return useToolInOneTab as unknown as Hook;
}
