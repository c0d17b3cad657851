// Tracks the token counts that a provider reports for a request. The AI SDK reports usage only in a response's last
// chunk, so the usage of a stopped or interrupted response has to come from the provider's raw events, and from an
// estimate.

import { type Fields, isFields } from "../client/values.js";
import type { Chunk } from "./parts.js";

/** The usual size of a token, for an estimate. */
const BYTES_PER_TOKEN = 4;

const fieldsOf = (value: unknown): Fields => (isFields(value) ? value : {});

const sum = (...counts: unknown[]): number =>
  counts.reduce<number>((total, count) => total + (Number.isSafeInteger(count) ? Number(count) : 0), 0);

/**
 * The token counts that a model reported for one request. Counts that the model did not report are 0. If a finished
 * request has no tokens at all, the task gets the warning `usage_missing`.
 */
export interface ModelUsage {
  inputTokens: number;
  outputTokens: number;
}

/**
 * The token counts of one model request. `run()` passes this object to the function in its `cost` option. It includes
 * the token categories that model providers bill at different rates.
 */
export interface BilledUsage extends ModelUsage {
  /** The part of `inputTokens` that the model provider read from its prompt cache. */
  cachedTokens: number;
  /** The part of `inputTokens` that the model provider wrote to its prompt cache. */
  cacheWriteTokens: number;
  /** The part of `outputTokens` that the model used for reasoning. */
  reasoningTokens: number;
}

type Counts = Record<"input" | "output" | "cached" | "cacheWrite" | "reasoning" | "total", number>;

/** Extracts the token counts so far from a provider's event. Supports Anthropic, Gemini and both of OpenAI's APIs. */
function countsIn(event: Fields): Counts {
  const usage = fieldsOf(event.usage ?? event.usageMetadata ?? fieldsOf(event.message ?? event.response).usage);
  const inputDetails = fieldsOf(usage.prompt_tokens_details ?? usage.input_tokens_details);
  const outputDetails = fieldsOf(usage.completion_tokens_details ?? usage.output_tokens_details);
  const { cache_read_input_tokens: read, cache_creation_input_tokens: written } = usage;

  // Providers use different field names for the same count. A gateway may send several of these fields, with 0 in those
  // that do not apply, so take the largest value.
  const largest = (...names: string[]): number =>
    Math.max(...names.flatMap((name) => [usage, inputDetails, outputDetails].map((fields) => sum(fields[name]))));
  return {
    input: sum(usage.prompt_tokens ?? usage.promptTokenCount) || sum(usage.input_tokens, read, written),
    output: sum(usage.completion_tokens ?? usage.output_tokens ?? usage.candidatesTokenCount, usage.thoughtsTokenCount),
    cached: largest("cached_tokens", "prompt_cache_hit_tokens", "cache_read_input_tokens", "cachedContentTokenCount"),
    cacheWrite: largest("cache_write_tokens", "cache_creation_tokens", "cache_creation_input_tokens"),
    reasoning: largest("reasoning_tokens", "thoughtsTokenCount"),
    total: sum(usage.total_tokens),
  };
}

/** Returns the size of the texts in a prompt. Providers do not bill the content of a file as text. */
function textBytes(value: unknown): number {
  if (typeof value === "string") return Buffer.byteLength(value);
  if (typeof value !== "object" || value === null || ArrayBuffer.isView(value)) return 0;
  return Object.entries(value).reduce((total, [name, item]) => total + (name === "data" ? 0 : textBytes(item)), 0);
}

export class ReportedUsage {
  readonly #counts = countsIn({});
  /**
   * Whether the AI SDK has reported its own token counts. Those replace the counts that were read from the provider's
   * raw events.
   */
  isFinal = false;
  #hasBegun = false;
  #answerBytes = 0;
  /** Whether the response has ended with a finish reason. */
  isComplete = false;

  constructor(readonly prompt: unknown) {}

  add(chunk: Chunk): void {
    const counts = this.#counts;
    this.#hasBegun ||= chunk.type !== "stream-start" && chunk.type !== "error";
    if ("delta" in chunk) this.#answerBytes += Buffer.byteLength(chunk.delta);
    if (chunk.type === "finish") {
      this.isFinal = true;
      counts.input = chunk.usage?.inputTokens?.total || counts.input;
      counts.output = chunk.usage?.outputTokens?.total || counts.output;
      counts.cached = chunk.usage?.inputTokens?.cacheRead || counts.cached;
      counts.cacheWrite = chunk.usage?.inputTokens?.cacheWrite || counts.cacheWrite;
      counts.reasoning = chunk.usage?.outputTokens?.reasoning || counts.reasoning;
    } else if (chunk.type === "raw" && !this.isFinal) {
      const reported = countsIn(fieldsOf(chunk.rawValue));
      for (const name of Object.keys(counts) as (keyof Counts)[]) counts[name] = Math.max(counts[name], reported[name]);
    }
  }

  billed(): BilledUsage {
    const counts = { ...this.#counts };
    // Providers send the final counts only at the end of a response.
    const hasFinalCounts = this.isComplete || (this.isFinal && counts.output > 0);
    if (this.#hasBegun && !hasFinalCounts) {
      counts.input ||= Math.ceil(textBytes(this.prompt) / BYTES_PER_TOKEN);
      counts.output = Math.max(counts.output, Math.ceil(this.#answerBytes / BYTES_PER_TOKEN));
    }

    const { input: reported, output, cached, cacheWrite, reasoning, total } = counts;
    // Some gateways exclude cached tokens from the input count, as Anthropic does.
    const input = cached + cacheWrite > reported ? reported + cached + cacheWrite : reported;

    // Some providers bill reasoning without counting it as output. Their total includes it.
    let uncountedReasoning = 0;
    if (total) uncountedReasoning = Math.max(0, total - input - output);
    else if (reasoning > output) uncountedReasoning = reasoning;

    return {
      inputTokens: input,
      outputTokens: output + uncountedReasoning,
      cachedTokens: cached,
      cacheWriteTokens: cacheWrite,
      reasoningTokens: reasoning || uncountedReasoning,
    };
  }
}
