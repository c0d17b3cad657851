// Runs each model request as a step, whose result Muster records for replays. The step writes the response to the
// task's stream as it arrives. The AI SDK gets the response only afterwards, from the record.

import * as ai from "ai";
import { acquire } from "../worker/operations/usage.js";
import { reportDirectCalls } from "./direct-calls.js";
import { asFatal, classifyModelError } from "./errors.js";
import { withUrl } from "./files.js";
import { type Chunk, type Model, ResponseParts } from "./parts.js";
import type { AgentRun } from "./run.js";
import { ReportedUsage } from "./reported-usage.js";
import { failIfBudgetIsBlind } from "./uncounted-usage.js";
import { reportUsage } from "./usage.js";

/** The AI SDK's own delay before the first retry. */
const BACKOFF_MS = 2_000;
/** How long a stream may take after an error to report its usage and end. */
const DRAIN_MS = 1_000;

type Response = Awaited<ReturnType<Model["doStream"]>>;

interface RecordedResponse {
  chunks: Chunk[];
  response: Response["response"];
}

export interface ModelOptions {
  maxRetries: number;
  /**
   * Whether the AI SDK may still change a tool call after the model has sent it, for example to repair its arguments.
   */
  changesCalls: boolean;
}

/**
 * Wraps a model so that each request runs as a step. The wrapper is outside the user's own middleware, so clients see
 * only the output that a guardrail in that middleware lets through.
 */
export function recordedModel(
  run: AgentRun,
  userModel: ai.LanguageModel,
  { maxRetries, changesCalls }: ModelOptions,
): Model {
  const provider = globalThis.AI_SDK_DEFAULT_PROVIDER ?? ai.gateway;
  const model = typeof userModel === "string" ? provider.languageModel(userModel) : userModel;
  askForUsage(model);

  // A web page runs a client-side tool as soon as the stream marks the call as complete. So a call of such a tool must
  // not be marked as complete until the AI SDK has validated the call.
  const isComplete = (call: Chunk & { type: "tool-call" }): boolean =>
    !changesCalls && Boolean(call.providerExecuted || run.tools[call.toolName]?.execute);

  const wrapStream: ai.LanguageModelMiddleware["wrapStream"] = async ({ model: inner, params }) => {
    const { chunks, response } = await run.step(
      { name: "model", retries: maxRetries, backoffMs: BACKOFF_MS, repeatable: true },
      async (): Promise<RecordedResponse> => {
        await reportDirectCalls();
        await failIfBudgetIsBlind(run.attempt);
        // Wait until the task's rate limits allow one more request.
        await acquire(run.attempt, { requests: 1 });
        const usage = new ReportedUsage(params.prompt);
        try {
          const { stream, response } = await inner.doStream({ ...params, includeRawChunks: true });
          const chunks = await streamResponse(run, stream, new ResponseParts(run.tools, isComplete), usage, params);
          return { chunks, response };
        } catch (error) {
          throw params.abortSignal?.aborted ? asFatal(params.abortSignal.reason) : classifyModelError(error);
        } finally {
          await reportUsage(run, model.modelId, usage);
        }
      },
    );

    for (const chunk of chunks) {
      // Track the call, so that its completion and its result are later written to the task's stream exactly once.
      if (chunk.type === "tool-call") run.calls.begin(chunk.toolCallId, isComplete(chunk));
    }

    const stream = ai.simulateReadableStream({
      chunks: chunks.map(restored),
      initialDelayInMs: null,
      chunkDelayInMs: null,
    });

    return { stream, ...(response && { response }) };
  };

  return ai.wrapLanguageModel({ model, middleware: { wrapStream } });
}

/**
 * The package `@ai-sdk/openai-compatible` asks for a stream's usage only if its `includeUsage` is set, and has no such
 * setting for one request.
 */
function askForUsage(model: object): void {
  const { config } = model as { config?: { includeUsage?: boolean } };
  if (config && "includeUsage" in config) config.includeUsage ??= true;
}

/** Returns the chunks to record, and keeps `usage` up to date. */
async function streamResponse(
  run: AgentRun,
  stream: Response["stream"],
  parts: ResponseParts,
  usage: ReportedUsage,
  { abortSignal: signal, includeRawChunks }: Parameters<Model["doStream"]>[0],
): Promise<Chunk[]> {
  const chunks: Chunk[] = [];
  const reader = stream.pipeThrough(new TransformStream<Chunk, Chunk>(), signal && { signal }).getReader();
  const cancel = (): void => void reader.cancel().catch(() => {});

  async function next(): Promise<Chunk | undefined> {
    const { value } = await reader.read();
    if (value) usage.add(value);
    return value;
  }

  try {
    for (let chunk = await next(); chunk; chunk = await next()) {
      if (chunk.type === "error") {
        const timer = setTimeout(cancel, DRAIN_MS);
        while (!usage.isFinal) {
          const remaining = await next().catch(() => undefined);
          if (!remaining) break;
        }

        clearTimeout(timer);
        // An unparsable event, for example one that a gateway has truncated, is treated as a temporary failure.
        const isUnreadable =
          ai.JSONParseError.isInstance(chunk.error) || ai.TypeValidationError.isInstance(chunk.error);
        throw isUnreadable ? Object.assign(chunk.error as Error, { isRetryable: true }) : chunk.error;
      }

      if (chunk.type === "raw" && !includeRawChunks) continue;
      await run.write(parts.fromChunk(chunk));
      if (chunk.type !== "ping") append(chunks, chunk);
    }
  } finally {
    cancel();
  }

  requireFinishReason(chunks);
  usage.isComplete = true;
  return chunks;
}

function requireFinishReason(chunks: Chunk[]): void {
  const { unified = "other", raw } = chunks.findLast((chunk) => chunk.type === "finish")?.finishReason ?? {};
  // Many providers report "other" for a stream that ended without a finish reason.
  if (unified === "error" || unified === "interrupted" || (unified === "other" && !raw)) {
    const message = `the model's response was interrupted (finish reason: ${raw ?? "none"})`;
    throw Object.assign(new ai.NoOutputGeneratedError({ message }), { isRetryable: unified !== "error" || !raw });
  }
}

/** Merges consecutive deltas, because each would otherwise take about fifty bytes in the record. */
function append(chunks: Chunk[], chunk: Chunk): void {
  const last = chunks.at(-1);
  if (last && "delta" in last && "delta" in chunk && last.type === chunk.type && last.id === chunk.id) {
    chunks[chunks.length - 1] = { ...chunk, delta: last.delta + chunk.delta, ...metadataOf(chunk, last) };
  } else {
    chunks.push(chunk);
  }
}

/**
 * Returns the provider metadata of the first chunk that has any. Pass the chunks from newest to oldest, so that the
 * newest metadata wins, as it does in the AI SDK.
 */
function metadataOf(...chunks: { providerMetadata?: ai.ProviderMetadata }[]): {
  providerMetadata?: ai.ProviderMetadata;
} {
  const providerMetadata = chunks.find((chunk) => chunk.providerMetadata)?.providerMetadata;
  return providerMetadata ? { providerMetadata } : {};
}

/** Restores the dates and URLs that a record stores as strings. */
function restored(chunk: Chunk): Chunk {
  if (chunk.type === "response-metadata" && chunk.timestamp) return { ...chunk, timestamp: new Date(chunk.timestamp) };
  return withUrl(chunk);
}
