// Follows what a provider states about a request's tokens. The SDK reports usage only in a response's last chunk, so
// the usage of a response that is stopped or breaks off has to come from the provider's raw events.

import { type Fields, isFields } from "../client/values.js";
import type { Chunk } from "./parts.js";

const fieldsOf = (value: unknown): Fields => (isFields(value) ? value : {});

const sum = (...counts: unknown[]): number =>
  counts.reduce<number>((total, count) => total + (Number.isSafeInteger(count) ? Number(count) : 0), 0);

/** The input and output tokens so far, in an event of OpenAI's two APIs, Anthropic or Gemini. */
function tokensIn(event: Fields): [number, number] {
  const usage = fieldsOf(event.usage ?? event.usageMetadata ?? fieldsOf(event.message ?? event.response).usage);
  if ("prompt_tokens" in usage) return [sum(usage.prompt_tokens), sum(usage.completion_tokens)];
  if ("promptTokenCount" in usage)
    return [sum(usage.promptTokenCount), sum(usage.candidatesTokenCount, usage.thoughtsTokenCount)];
  const input = sum(usage.input_tokens, usage.cache_creation_input_tokens, usage.cache_read_input_tokens);
  return [input, sum(usage.output_tokens)];
}

export class StatedUsage {
  input: number | undefined;
  output: number | undefined;
  /** Whether the SDK's own counts have arrived. They replace those of raw events. */
  isFinal = false;

  add(chunk: Chunk): void {
    if (chunk.type === "finish") {
      this.isFinal = true;
      this.input = chunk.usage?.inputTokens?.total ?? this.input;
      this.output = chunk.usage?.outputTokens?.total ?? this.output;
    } else if (chunk.type === "raw" && !this.isFinal) {
      const [input, output] = tokensIn(fieldsOf(chunk.rawValue));
      if (input > (this.input ?? 0)) this.input = input;
      if (output > (this.output ?? 0)) this.output = output;
    }
  }
}
