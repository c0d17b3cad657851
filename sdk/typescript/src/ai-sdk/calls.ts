// Tracks the tool calls in the task's output stream, so that each call is marked as complete exactly once, and its
// result is written exactly once. A tool call is incomplete while its arguments are still being streamed or validated.
//
// This module only builds the items for the stream (parts), and does no I/O.

import type { ModelMessage, ToolResultPart } from "ai";
import { asText, type Part } from "../client/values.js";
import { extra } from "./parts.js";

const bigintAsText = (_: string, value: unknown): unknown => (typeof value === "bigint" ? `${value}` : value);

/**
 * Converts a value to JSON, as the AI SDK does before sending it to a web page or a model. A tool that has
 * `toModelOutput` may return a `bigint`, which JSON cannot represent, so a `bigint` becomes a string.
 */
export const asJson = <Value>(value: Value): Value =>
  JSON.parse(JSON.stringify(value, bigintAsText) ?? "null") as Value;

/** The maximum depth of a value. It is below the server's limit, because the enclosing part and request add levels. */
const LEVELS_MAX = 50;

/**
 * Limits the depth of a JSON value. Anything that is nested too deeply for the server is replaced with its JSON text.
 */
export function limitDepth(value: unknown, levels = LEVELS_MAX): unknown {
  if (typeof value !== "object" || value === null) return value;
  if (levels === 0) return JSON.stringify(value);
  if (Array.isArray(value)) return value.map((item) => limitDepth(item, levels - 1));
  return Object.fromEntries(Object.entries(value).map(([name, item]) => [name, limitDepth(item, levels - 1)]));
}

/** Converts a tool's result for use in a part. */
export const displayable = (value: unknown): unknown => limitDepth(asJson(value));

/**
 * Tracks which tool calls still lack their complete arguments or their result in the task's stream. Never update it
 * inside a step, because a replay skips finished steps and would miss the update.
 */
export class ToolCallTracker {
  readonly #incomplete = new Set<string>();
  readonly #withoutResult = new Set<string>();

  begin(id: string, isComplete: boolean): void {
    if (!isComplete) this.#incomplete.add(id);
    this.#withoutResult.add(id);
  }

  /**
   * Returns the stream part that marks a tool call as complete, with the input that the AI SDK has validated. Returns
   * no part if the call is already complete.
   */
  complete(id: string, name: string, input: unknown): Part[] {
    if (!this.#incomplete.delete(id)) return [];
    return [{ type: "tool_call", id, name, arguments: "", done: true, ...extra({ input: asJson(input) }) }];
  }

  /** Marks a call as having a result, and returns whether it had none before. */
  markResult(id: string): boolean {
    return this.#withoutResult.delete(id);
  }

  /**
   * Looks at the tool calls in the model's latest response, and at their results. Returns the parts that the stream
   * still lacks.
   */
  missingParts(responses: ModelMessage[]): Part[] {
    const start = responses.findLastIndex(({ role }) => role === "assistant");
    return responses.slice(Math.max(start, 0)).flatMap(({ role, content }) =>
      (typeof content === "string" ? [] : content).flatMap((part): Part[] => {
        if (part.type === "tool-call") return this.complete(part.toolCallId, part.toolName, part.input);
        if (role !== "tool" || part.type !== "tool-result" || !this.markResult(part.toolCallId)) return [];
        return [{ type: "tool_result", call: part.toolCallId, ...resultOf(part) }];
      }),
    );
  }
}

function resultOf({ output }: ToolResultPart): { denied?: true; error?: string; output?: unknown } {
  if (output.type === "execution-denied") return { denied: true };
  return output.type.startsWith("error") ? { error: asText(output.value) } : { output: output.value };
}
