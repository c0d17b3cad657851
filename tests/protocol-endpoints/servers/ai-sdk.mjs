// A route with the real `streamText`, and a model that does what the user's last message names.

import {
  convertToModelMessages,
  createUIMessageStream,
  pipeUIMessageStreamToResponse,
  stepCountIs,
  streamText,
  tool,
  validateUIMessages,
} from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { z } from "zod";
import { recording } from "../lib/http.mjs";

const finish = (unified) => ({
  type: "finish",
  finishReason: { unified },
  usage: { inputTokens: {}, outputTokens: {} },
});

async function* reply(prompt, server) {
  const name = prompt.findLast(({ role }) => role === "user").content.at(-1).text;
  if (prompt.at(-1).role === "user" && ["look", "pay", "locate"].includes(name)) {
    const id = `call-${prompt.length}`;
    yield* [
      { type: "reasoning-start", id: "r" },
      { type: "reasoning-delta", id: "r", delta: "Hm." },
    ];
    yield { type: "reasoning-end", id: "r", providerMetadata: { model: { signature: "signed" } } };
    yield* [
      { type: "tool-input-start", id, toolName: name },
      { type: "tool-input-delta", id, delta: '{"z": 1}' },
      { type: "tool-input-end", id },
    ];
    return yield* [
      {
        type: "tool-call",
        toolCallId: id,
        toolName: name,
        input: '{"z": 1}',
        providerMetadata: { model: { item: 1 } },
      },
      finish("tool-calls"),
    ];
  }
  yield { type: "source", sourceType: "url", id: "s", url: "https://example.com/" };
  yield* [
    { type: "text-start", id: "0" },
    { type: "text-delta", id: "0", delta: "It is " },
  ];
  await server.pauses.shift();
  return yield* [{ type: "text-delta", id: "0", delta: "done." }, { type: "text-end", id: "0" }, finish("stop")];
}

/** Gives { url, requests, prompts, runs, pauses }. An answer waits in its middle for the first of `pauses`. */
export async function aiSdkServer(open, { steps = 5 } = {}) {
  const server = { prompts: [], runs: 0, pauses: [] };
  const model = new MockLanguageModelV4({
    doStream: ({ prompt }) => server.prompts.push(prompt) && { stream: ReadableStream.from(reply(prompt, server)) },
  });
  const inputSchema = z.object({ z: z.number(), a: z.string().default("usual") });
  const execute = () => ({ z: ++server.runs, a: null });
  const tools = {
    look: tool({ inputSchema, execute }),
    pay: tool({ inputSchema, execute, needsApproval: true }),
    locate: tool({ inputSchema }),
  };
  const route = async (response, { body }) => {
    const messages = await convertToModelMessages(await validateUIMessages({ messages: body.messages }));
    const write = ({ writer }) => {
      writer.write({ type: "data-mood", id: "m", data: body.mood ?? null });
      writer.merge(
        streamText({ model, messages, tools, stopWhen: stepCountIs(steps) }).toUIMessageStream({
          messageMetadata: ({ part }) =>
            /^(start|finish)$/.test(part.type) ? { seen: { [part.type]: true } } : undefined,
        }),
      );
    };
    const stream = createUIMessageStream({
      originalMessages: body.messages,
      execute: ({ writer }) => writer.write({ type: "start" }) ?? write({ writer }),
    });
    pipeUIMessageStreamToResponse({ response, stream });
  };
  return Object.assign(server, await recording(open, route));
}
