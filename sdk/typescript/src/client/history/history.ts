// Converts a conversation's turns into messages, and converts the messages into the formats of model providers. A turn
// is one user message together with its answer.

import {
  type NormalizedMessage,
  normalizeMessages,
  type HistoryMessage,
  listFormatOf,
  listFormats,
  SYSTEM_ROLES,
} from "./normalization.js";
import type { HistoryFile } from "./history-file.js";
import { LIST_FORMAT } from "./list-format.js";
import { fieldsAt, isReasoning, openaiSignature, providerOptions } from "./reasoning.js";
import { noteSystemOmitted, noteSystemRead } from "./system-prompts.js";
import { asText, type Fields, type Json, type Part, textOf, type Turn } from "../values.js";

export type { HistoryMessage };

/** A conversation's messages, oldest first. */
export class History extends Array<HistoryMessage> {
  /** Returns the text of the system messages, separated by blank lines. It is empty if the history has none. */
  system(): string {
    noteSystemRead();
    const systemMessages = this.filter(({ role, text }) => SYSTEM_ROLES.includes(role) && text !== "");
    return Array.from(systemMessages, ({ text }) => text).join("\n\n");
  }

  /** Returns the history as `messages` for OpenAI's Chat Completions API. */
  openai(): Json[] {
    return normalizeMessages(this, (file) => file.isSupportedByOpenai()).flatMap(openai);
  }

  /**
   * Returns the history as `messages` for Anthropic's API. The list contains no system messages, because Anthropic does
   * not accept the `system` role in `messages`. Pass the result of `system()` as the `system` parameter.
   */
  anthropic(): Json[] {
    const normalizedMessages = normalizeMessages(this, (file) => file.isSupportedByAnthropic());
    if (normalizedMessages.some(({ role }) => SYSTEM_ROLES.includes(role))) noteSystemOmitted();

    const last = normalizedMessages.at(-1);
    // If the last message is the assistant's, Anthropic treats it as the start of the answer. Such a message must not
    // end with whitespace, or Anthropic rejects it.
    if (last?.role === "assistant" && !last.hasCalls) last.trimEnd();
    return normalizedMessages.filter(({ role }) => role === "user" || role === "assistant").flatMap(anthropic);
  }

  /** Returns the history as model messages for the AI SDK. */
  aiSdk(): Json[] {
    const withNames = this.every((message) => listFormatOf(message).namesFiles);
    return normalizeMessages(this, (file) => file.isSupportedByAiSdk()).flatMap((normalized) =>
      aiSdk(normalized, withNames),
    );
  }
}

export function historyOf(turns: Turn[], format = LIST_FORMAT): History {
  const history = new History();
  const suspects = suspectsAmong(turns);
  for (const turn of turns) {
    const messages = (turn.context ?? []).map((message) => ({ role: message.role, parts: partsInContext(message) }));
    // Muster's OpenAI endpoint stores a request's earlier messages as the turn's `context`. If the request did not end
    // with a user message, the turn's message only repeats the end of that context, so skip it.
    const isRepeat = messages.length > 0 && fieldsAt(turn.message, "extra", "openai").in_context === true;
    if (!isRepeat) messages.push({ role: "user", parts: turn.message?.parts ?? [] });
    for (const { role, parts } of [...messages, { role: "assistant", parts: turn.parts }]) {
      if (parts.length === 0) continue;
      history.push({ role, text: textOf(parts), parts, ...(suspects.has(turn) && { suspect: true }) });
    }
  }

  for (const message of history) listFormats.set(message, format);
  return history;
}

/**
 * Returns the turns whose content may have made a model fail. Every failed turn is a suspect. So are the turns before
 * it, back to but not including the last completed turn. For example, in "completed, cancelled, failed", the last two
 * are suspects.
 */
function suspectsAmong(turns: Turn[]): Set<Turn> {
  const suspects = new Set<Turn>();
  let hasFailed = false;
  for (const turn of [...turns].reverse()) {
    if (turn.status === "failed" || turn.status === "completed") hasFailed = turn.status === "failed";
    if (hasFailed) suspects.add(turn);
  }
  return suspects;
}

/**
 * Returns the parts of a message in a turn's context. Muster's OpenAI endpoint stores an assistant's reasoning in
 * `extra`, so the reasoning is converted to the `raw` part that a streamed answer would have.
 */
function partsInContext(message: { role: string; parts: Part[] }): Part[] {
  const delta = fieldsAt(message, "extra", "openai");
  if (message.role !== "assistant" || !isReasoning(delta)) return message.parts;
  return [{ type: "raw", protocol: "openai", event: { delta } }, ...message.parts];
}

function message({ role, text }: NormalizedMessage, before: Fields[], after: Fields[]): Fields {
  if (before.length + after.length === 0) return { role, content: text };
  return { role, content: [...before, ...(text ? [{ type: "text", text }] : []), ...after] };
}

const resultMessage = (role: string, content: Fields[]): Fields[] => (content.length > 0 ? [{ role, content }] : []);

function openai(normalized: NormalizedMessage): Fields[] {
  const calls = normalized.calls.map(({ id, name, input, part }) => ({
    id,
    type: "function",
    function: { name, arguments: asText(input) },
    ...openaiSignature(part),
  }));

  const results = normalized.calls.map(({ id, result }) => ({ role: "tool", tool_call_id: id, content: result }));
  const mainMessage = {
    ...message(normalized, [], normalized.files.map(openaiFile)),
    ...(normalized.hasCalls && { tool_calls: calls }),
    ...normalized.reasoning.openai(normalized.hasCalls),
  };

  return [mainMessage, ...results];
}

function openaiFile({ isImage, url, name }: HistoryFile): Fields {
  if (isImage) return { type: "image_url", image_url: { url } };
  return { type: "file", file: { filename: name || "file", file_data: url } };
}

function anthropic(normalized: NormalizedMessage): Fields[] {
  const calls = normalized.calls.map(({ id, name, input }) => ({ type: "tool_use", id, name, input }));
  const results = normalized.calls.map(({ id, result, isError }) => ({
    type: "tool_result",
    tool_use_id: id,
    content: result,
    is_error: isError,
  }));

  return [
    message(normalized, normalized.reasoning.anthropic(), [...normalized.files.map(anthropicFile), ...calls]),
    ...resultMessage("user", results),
  ];
}

function anthropicFile({ isImage, link, mediaType, base64 }: HistoryFile): Fields {
  const source = link ? { type: "url", url: link } : { type: "base64", media_type: mediaType, data: base64 };
  return { type: isImage ? "image" : "document", source };
}

function aiSdk(normalized: NormalizedMessage, withNames: boolean): Fields[] {
  const files = normalized.files.map(({ url, mediaType, name }) => ({
    type: "file",
    data: url,
    mediaType,
    ...(withNames && name && { filename: name }),
  }));

  const calls = normalized.calls.map(({ id, name, input, part }) => ({
    type: "tool-call",
    toolCallId: id,
    toolName: name,
    input,
    ...providerOptions(part),
  }));

  const results = normalized.calls.map(({ id, name, result, isError }) => ({
    type: "tool-result",
    toolCallId: id,
    toolName: name,
    output: { type: isError ? "error-text" : "text", value: result },
  }));

  const mainMessage = message(normalized, normalized.reasoning.parts, [...files, ...calls]);
  return [
    normalized.role === "developer" ? { ...mainMessage, role: "system" } : mainMessage,
    ...resultMessage("tool", results),
  ];
}
