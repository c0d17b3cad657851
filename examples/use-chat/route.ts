// An ordinary route of the AI SDK. It knows nothing of Muster.

import { convertToModelMessages, streamText, type UIMessage } from "ai";
import { agent } from "./agent.ts";

export async function POST(request: Request): Promise<Response> {
  const { messages }: { messages: UIMessage[] } = await request.json();
  const result = streamText({
    ...agent,
    messages: await convertToModelMessages(messages),
    abortSignal: request.signal,
  });
  return result.toUIMessageStreamResponse();
}
