// Converts the chunks of one model response into parts, the items of a Muster stream. The parts have the fields that
// the server needs to convert them back for the AI SDK's clients.

import type { ToolSet, wrapLanguageModel } from "ai";
import { asText, type Fields, isFields, type Part } from "../client/values.js";
import { urlOf } from "./files.js";

export type Model = ReturnType<typeof wrapLanguageModel>;
export type Chunk = Awaited<ReturnType<Model["doStream"]>>["stream"] extends ReadableStream<infer Item> ? Item : never;
type Call = Chunk & { type: "tool-call" };

/** The fields of a part that only the AI SDK's clients read. */
export function extra(fields: Fields): { extra?: Fields } {
  const definedFields = Object.entries(fields).filter(([, value]) => value !== undefined);
  return definedFields.length > 0 ? { extra: { "ai-sdk": Object.fromEntries(definedFields) } } : {};
}

const raw = (event: Fields): Part => ({ type: "raw", protocol: "ai-sdk", event });

export class ResponseParts {
  /** The arguments streamed so far, by call id. */
  readonly #arguments = new Map<string, string>();

  constructor(
    readonly tools: ToolSet,
    readonly isComplete: (call: Call) => boolean,
  ) {}

  fromChunk(chunk: Chunk): Part[] {
    const { providerMetadata } = chunk as { providerMetadata?: Record<string, Fields | undefined> };
    const metadata = extra({ providerMetadata });
    const phase = Object.values(providerMetadata ?? {}).find((fields) => fields?.phase)?.phase;
    if (phase && metadata.extra) metadata.extra.responses = { phase };
    const type = chunk.type.startsWith("text") ? "text" : "reasoning";

    switch (chunk.type) {
      case "text-start":
      case "reasoning-start":
        return providerMetadata ? [{ type, id: chunk.id, text: "", ...metadata }] : [];
      case "text-delta":
      case "reasoning-delta":
        return [{ type, id: chunk.id, text: chunk.delta, ...metadata }];
      case "text-end":
      case "reasoning-end":
        return [{ type, id: chunk.id, text: "", done: true, ...metadata }];
      case "tool-input-start":
        return [
          { type: "tool_call", id: chunk.id, name: chunk.toolName, arguments: "", ...extra(this.#fieldsOf(chunk)) },
        ];
      case "tool-input-delta":
        this.#arguments.set(chunk.id, (this.#arguments.get(chunk.id) ?? "") + chunk.delta);
        return [{ type: "tool_call", id: chunk.id, arguments: chunk.delta }];
      case "tool-call":
        return [this.#call(chunk)];
      case "tool-result": {
        const result = chunk.isError ? { error: asText(chunk.result) } : { output: chunk.result };
        const fields = { providerExecuted: true, preliminary: chunk.preliminary, dynamic: chunk.dynamic };
        return [{ type: "tool_result", call: chunk.toolCallId, ...result, ...extra(fields) }, ...this.#imageIn(chunk)];
      }
      case "file":
        return [
          { type: "file", url: urlOf({ ...chunk.data }, chunk.mediaType), media_type: chunk.mediaType, ...metadata },
        ];
      case "source": {
        const { id, sourceType, ...source } = chunk;
        return [raw({ ...source, type: `source-${sourceType}`, sourceId: id })];
      }
      case "custom":
        return [raw(chunk)];
      case "finish": {
        const finishReason = chunk.finishReason.unified;
        return finishReason === "length" || finishReason === "content-filter"
          ? [raw({ type: "finish", finishReason })]
          : [];
      }
      default:
        return [];
    }
  }

  /**
   * OpenAI returns a generated image as the result of its built-in tool. It is also written as a file, so that clients
   * without the AI SDK can find it.
   */
  #imageIn({ toolName, result, preliminary }: Chunk & { type: "tool-result" }): Part[] {
    const tool = this.tools[toolName];
    const isImageTool = (tool?.type === "provider" ? tool.id : toolName).endsWith("image_generation");
    const data = isImageTool && isFields(result) && (result as Fields).result;
    if (typeof data !== "string" || preliminary) return [];
    let media_type = "image/png";
    if (data.startsWith("/9j/")) media_type = "image/jpeg";
    else if (data.startsWith("UklGR")) media_type = "image/webp";
    return [{ type: "file", url: urlOf({ data }, media_type), media_type }];
  }

  #call(call: Call): Part {
    const sent = this.#arguments.get(call.toolCallId) ?? "";
    const isContinued = call.input.startsWith(sent);
    return {
      type: "tool_call",
      id: call.toolCallId,
      name: call.toolName,
      arguments: isContinued ? call.input.slice(sent.length) : "",
      ...(this.isComplete(call) && { done: true }),
      ...extra({ ...this.#fieldsOf(call), input: isContinued ? undefined : parseJson(call.input) }),
    };
  }

  #fieldsOf({
    toolName,
    providerExecuted,
    providerMetadata,
    dynamic,
  }: Call | (Chunk & { type: "tool-input-start" })): Fields {
    const tool = this.tools[toolName];
    const isDynamic = tool ? tool.type === "dynamic" : dynamic;
    return {
      providerExecuted,
      providerMetadata,
      dynamic: isDynamic || undefined,
      title: tool?.title,
      toolMetadata: tool?.metadata,
    };
  }
}

function parseJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    // The SDK reports such a call as invalid.
    return undefined;
  }
}
