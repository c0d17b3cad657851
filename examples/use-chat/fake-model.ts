// A model that needs no account. It calls the tool if it reads "refund", and otherwise counts slowly.

import { simulateReadableStream } from "ai";
import { MockLanguageModelV4 } from "ai/test";

type Call = Parameters<MockLanguageModelV4["doStream"]>[0];
type Chunk =
  Awaited<ReturnType<MockLanguageModelV4["doStream"]>>["stream"] extends ReadableStream<infer Item> ? Item : never;

function finish(reason: "stop" | "tool-calls"): Chunk {
  const usage = {
    inputTokens: { total: 0, noCache: 0, cacheRead: 0, cacheWrite: 0 },
    outputTokens: { total: 0, text: 0, reasoning: 0 },
  };
  return { type: "finish", finishReason: { unified: reason, raw: reason }, usage };
}

function say(words: string[]): Chunk[] {
  const deltas = words.map((word): Chunk => ({ type: "text-delta", id: "0", delta: `${word} ` }));
  return [{ type: "text-start", id: "0" }, ...deltas, { type: "text-end", id: "0" }, finish("stop")];
}

function reply({ prompt }: Call): Chunk[] {
  const last = prompt.at(-1);
  const said = JSON.stringify(last?.content);
  if (last?.role === "tool") return say([said.includes('"paid"') ? "The money is on its way." : "Nothing was paid."]);
  if (!/refund/i.test(said)) return say(Array.from({ length: 60 }, (_, index) => `${index + 1}`));
  return [
    { type: "tool-call", toolCallId: crypto.randomUUID(), toolName: "refund", input: '{"eur":40}' },
    finish("tool-calls"),
  ];
}

export const fakeModel = new MockLanguageModelV4({
  doStream: async (call) => ({ stream: simulateReadableStream({ chunks: reply(call), chunkDelayInMs: 100 }) }),
});
