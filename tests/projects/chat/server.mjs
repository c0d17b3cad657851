// A chat on Cloudflare's unmodified packages, whose model does what a message's text names.

import { AIChatAgent } from "@cloudflare/ai-chat";
import { routeAgentRequest } from "agents";
import { convertToModelMessages, isStepCount, simulateReadableStream, streamText, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { z } from "zod";

const WORDS = 40;

const says = (...deltas) => [
  { type: "text-start", id: "t" },
  ...deltas.map((delta) => ({ type: "text-delta", id: "t", delta })),
  { type: "text-end", id: "t" },
];
const tools = {
  look: tool({ inputSchema: z.object({}), execute: () => "sunny" }),
  pay: tool({ inputSchema: z.object({}), needsApproval: true, execute: () => "paid" }),
  locate: tool({ inputSchema: z.object({}) }),
};

function answer(prompt) {
  const { role, content } = prompt.at(-1);
  const [text, file] = [content.map((part) => part.text ?? "").join(""), content.find(({ type }) => type === "file")];
  if (role === "tool") return says(`It is ${content.at(-1).output.value}.`);
  if (file) return says(`A photo of ${Buffer.from(file.data.data, "base64").length} bytes.`);
  if (text in tools) return [{ type: "tool-call", toolCallId: crypto.randomUUID(), toolName: text, input: "{}" }];
  if (role === "user" && text !== "count") return says(`Read ${text.length} letters.`);
  // As a model does, it goes on from the words that the prompt ends with.
  const said = role === "assistant" ? Number(text.match(/(\d+) $/)?.[1] ?? -1) + 1 : 0;
  return says(...Array.from({ length: WORDS - said }, (_, n) => `${said + n} `));
}

export class Chat extends AIChatAgent {
  chatRecovery = true;

  async onChatMessage(_onFinish, { abortSignal }) {
    const finish = { type: "finish", finishReason: { unified: "stop" }, usage: { inputTokens: {}, outputTokens: {} } };
    const doStream = async ({ prompt }) => ({
      stream: simulateReadableStream({ chunks: [...answer(prompt), finish], chunkDelayInMs: 60 }),
    });
    const messages = await convertToModelMessages(this.messages);
    return streamText({
      model: new MockLanguageModelV4({ doStream }),
      messages,
      tools,
      stopWhen: isStepCount(3),
      abortSignal,
    }).toUIMessageStreamResponse();
  }
}

export default {
  fetch: async (request, env) => (await routeAgentRequest(request, env)) ?? new Response("Not found", { status: 404 }),
};
