// Knows which tool calls still lack their end or their result in the task's stream. It does no I/O.

import type { ModelMessage, ToolResultPart } from "ai";
import { asText, type Part } from "../client/values.js";
import { extra } from "./parts.js";

const bigintAsText = (_: string, value: unknown): unknown => (typeof value === "bigint" ? `${value}` : value);

/** As the SDK sends a value to a page or a model. A tool with `toModelOutput` may also return a `bigint`. */
export const asJson = <Value>(value: Value): Value =>
  JSON.parse(JSON.stringify(value, bigintAsText) ?? "null") as Value;

/** Leaves room within the server's limit for the part and the request around a value. */
const LEVELS_MAX = 50;

/** Takes plain JSON. What nests too deeply for the server becomes text. */
export function flattened(value: unknown, levels = LEVELS_MAX): unknown {
  if (typeof value !== "object" || value === null) return value;
  if (levels === 0) return JSON.stringify(value);
  if (Array.isArray(value)) return value.map((item) => flattened(item, levels - 1));
  return Object.fromEntries(Object.entries(value).map(([name, item]) => [name, flattened(item, levels - 1)]));
}

/** A tool's result for a part. */
export const displayable = (value: unknown): unknown => flattened(asJson(value));

/** It is told only outside steps, so that a replay knows the same. */
export class Calls {
  readonly #incomplete = new Set<string>();
  readonly #withoutResult = new Set<string>();

  begin(id: string, isComplete: boolean): void {
    if (!isComplete) this.#incomplete.add(id);
    this.#withoutResult.add(id);
  }

  /** The part that ends a call with the input that the SDK has checked, unless the call has ended. */
  complete(id: string, name: string, input: unknown): Part[] {
    if (!this.#incomplete.delete(id)) return [];
    return [{ type: "tool_call", id, name, arguments: "", done: true, ...extra({ input: asJson(input) }) }];
  }

  /** Returns whether the call lacked a result. */
  noteResult(id: string): boolean {
    return this.#withoutResult.delete(id);
  }

  /** The parts that the stream lacks of the model's latest response and of the results after it. */
  restOf(responses: ModelMessage[]): Part[] {
    const start = responses.findLastIndex(({ role }) => role === "assistant");
    return responses.slice(Math.max(start, 0)).flatMap(({ role, content }) =>
      (typeof content === "string" ? [] : content).flatMap((part): Part[] => {
        if (part.type === "tool-call") return this.complete(part.toolCallId, part.toolName, part.input);
        if (role !== "tool" || part.type !== "tool-result" || !this.noteResult(part.toolCallId)) return [];
        return [{ type: "tool_result", call: part.toolCallId, ...resultOf(part) }];
      }),
    );
  }
}

function resultOf({ output }: ToolResultPart): { denied?: true; error?: string; output?: unknown } {
  if (output.type === "execution-denied") return { denied: true };
  return output.type.startsWith("error") ? { error: asText(output.value) } : { output: output.value };
}
