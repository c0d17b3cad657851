// Collects the signed reasoning of one model reply. Providers verify the signature, so the reasoning must be sent back
// unchanged.

import { type Fields, isFields, type Part } from "../values.js";

/**
 * The fields in which OpenAI-compatible servers put reasoning. `TEXT_FIELDS` hold plain text, and `BLOCK_FIELDS` hold
 * lists of signed blocks.
 */
const TEXT_FIELDS = ["reasoning", "reasoning_content"];
const BLOCK_FIELDS = ["reasoning_details", "thinking_blocks"];
const CALL_FIELDS = ["extra_content", "provider_specific_fields"];

export class Reasoning {
  /** The reasoning in the AI SDK's format. */
  parts: Fields[] = [];
  /** The reasoning as streamed fragments of a message in OpenAI's format. */
  deltas: Fields[] = [];

  add(part: Part): void {
    const text = part.text ?? "";
    const options = providerOptions(part);
    if (options) this.parts.push({ type: "reasoning", text, ...options });
    const name = stringIn(fieldsAt(part, "extra", "openai"), "field");
    if (TEXT_FIELDS.includes(name)) this.deltas.push({ [name]: text });
  }

  /**
   * Returns the reasoning as fields of an OpenAI message. Unsigned reasoning is included only if the message has tool
   * calls. That is because some models require reasoning in a message with tool calls, while some reject reasoning in a
   * message without them.
   */
  openai(hasCalls: boolean): Fields {
    const joined = (name: string) => this.deltas.map((delta) => stringIn(delta, name)).join("");
    const texts = (hasCalls ? TEXT_FIELDS : []).map((name) => [name, joined(name)] as const);
    const blocks = BLOCK_FIELDS.map((name) => [name, this.#blocks(name)] as const);
    return Object.fromEntries<unknown>([...blocks, ...texts].filter(([, value]) => value.length > 0));
  }

  anthropic(): Fields[] {
    const blocks = this.parts.flatMap((part): Fields[] => {
      const signed = fieldsAt(part, "providerOptions", "anthropic");
      const signature = stringIn(signed, "signature");
      const data = stringIn(signed, "redactedData");
      if (signature) return [{ type: "thinking", thinking: part.text, signature }];
      return data ? [{ type: "redacted_thinking", data }] : [];
    });
    return [...blocks, ...this.#blocks("thinking_blocks")];
  }

  /** Merges the streamed fragments of each block. The signature comes with the last fragment. */
  #blocks(name: string): Fields[] {
    const blocks: Fields[] = [];
    const text = name === "thinking_blocks" ? "thinking" : "text";
    const pieces = this.deltas.flatMap((delta) => (Array.isArray(delta[name]) ? delta[name].filter(isFields) : []));

    for (const piece of pieces) {
      const last = blocks.at(-1) ?? {};
      const isSame = last.type === piece.type && (last.index ?? null) === (piece.index ?? null);
      if (isSame && stringIn(last, text) && !stringIn(last, "signature")) {
        // Some servers send the whole text again in the fragment that has the signature. Do not append that repetition.
        const isRepeat = stringIn(piece, "signature") && piece[text] === last[text];
        const joined = stringIn(last, text) + (isRepeat ? "" : stringIn(piece, text));
        blocks[blocks.length - 1] = { ...last, ...piece, [text]: joined };
      } else {
        blocks.push(piece);
      }
    }

    // Unsigned blocks are dropped. The reply may have been stopped before the signature arrived.
    return blocks.filter((block) => block.type !== "thinking" || stringIn(block, "signature"));
  }
}

export const isReasoning = (delta: Fields): boolean =>
  [...TEXT_FIELDS, ...BLOCK_FIELDS].some((name) => (delta[name] ?? null) !== null);

/**
 * Returns the metadata that providers have attached to a part, keyed by provider. OpenAI's `itemId` is omitted. OpenAI
 * accepts that id only if the request also contains the neighbouring items of the original response.
 */
export function providerOptions(part: Part): { providerOptions: Fields } | undefined {
  const metadata = {
    anthropic: fieldsAt(part, "extra", "anthropic"),
    ...fieldsAt(part, "extra", "ai-sdk", "providerMetadata"),
  };
  const options = Object.entries(metadata).flatMap(([provider, fields]) => {
    const entries = Object.entries(fieldsAt(fields)).filter(([name]) => name !== "itemId");
    return entries.length > 0 ? [[provider, Object.fromEntries(entries)] as const] : [];
  });
  return options.length > 0 ? { providerOptions: Object.fromEntries(options) } : undefined;
}

export const openaiSignature = (call: Part): Fields =>
  Object.fromEntries(Object.entries(fieldsAt(call, "extra", "openai")).filter(([name]) => CALL_FIELDS.includes(name)));

/** Returns the object at a path, or an empty object if there is none. `extra` and `event` may contain any JSON. */
export function fieldsAt(value: unknown, ...path: string[]): Fields {
  const found = path.reduce((outer, name) => (isFields(outer) ? outer[name] : undefined), value);
  return isFields(found) ? found : {};
}

const stringIn = (fields: Fields, name: string): string => (typeof fields[name] === "string" ? fields[name] : "");
