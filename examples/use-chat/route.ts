// An ordinary route of the AI SDK. It knows nothing of Muster.

import { convertToModelMessages, stepCountIs, streamText, tool, type UIMessage } from "ai";
import { z } from "zod";
import { fakeModel } from "./fake-model.ts";

const refund = tool({
  description: "Pays money back to the customer.",
  inputSchema: z.object({ eur: z.number() }),
  needsApproval: true,
  execute: ({ eur }): string => {
    console.log(`Refunded ${eur} EUR.`);
    return "paid";
  },
});

export async function POST(request: Request): Promise<Response> {
  const { messages }: { messages: UIMessage[] } = await request.json();
  const result = streamText({
    model: process.env.MODEL ?? fakeModel,
    messages: await convertToModelMessages(messages),
    tools: { refund },
    stopWhen: stepCountIs(5),
    abortSignal: request.signal,
  });
  return result.toUIMessageStreamResponse();
}
