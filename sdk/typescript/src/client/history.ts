// A conversation as messages, and as the message lists of model providers.

import { asText, type Fields, isFields, type Json, type Part, textOf, type Turn } from "./values.js";

export interface HistoryMessage {
  role: string;
  text: string;
  parts: Part[];
}

interface ToolCall {
  id: string | undefined;
  name: string;
  input: Fields;
  result: string;
  isError: boolean;
}

type File = Part & { url: string; media_type: string };

/** What every provider takes as one message, with the results of its tool calls. */
interface Exchange {
  role: string;
  text: string;
  files: File[];
  calls: ToolCall[];
}

/** Messages, oldest first. */
export class History extends Array<HistoryMessage> {
  /** The `messages` of OpenAI's chat completions. */
  openai(): Json[] {
    return this.#exchanges().flatMap(openai);
  }

  /** The `messages` of Anthropic's API, which has no system messages. */
  anthropic(): Json[] {
    return this.#exchanges().flatMap((exchange) =>
      ["user", "assistant"].includes(exchange.role) ? anthropic(exchange) : [],
    );
  }

  /** The AI SDK's model messages. */
  aiSdk(): Json[] {
    return this.#exchanges().flatMap(aiSdk);
  }

  #exchanges(): Exchange[] {
    return [...this].flatMap(split).filter(({ text, files, calls }) => text.trim() || files.length + calls.length > 0);
  }
}

export function historyOf(turns: Turn[]): History {
  const history = new History();
  for (const turn of turns) {
    const own = [
      { role: "user", parts: turn.message?.parts ?? [] },
      { role: "assistant", parts: turn.parts },
    ];
    for (const { role, parts } of [...(turn.context ?? []), ...own]) {
      if (parts.length > 0) history.push({ role, text: textOf(parts), parts });
    }
  }
  return history;
}

function split({ role, parts }: HistoryMessage): Exchange[] {
  const results = new Map(parts.filter(({ type }) => type === "tool_result").map((part) => [part.call, part]));
  const empty = (): Exchange => ({ role, text: "", files: [], calls: [] });
  const exchanges: Exchange[] = [];
  let current = empty();
  for (const part of parts.filter(({ parent }) => parent === undefined)) {
    const isText = part.type === "text" || (part.type === "data" && (role === "user" || part.name === "output"));
    const result = part.type === "tool_call" && results.get(part.id);
    if (part.type === "message" || (isText && current.calls.length > 0)) {
      exchanges.push(current);
      current = empty();
    }
    if (part.type === "message") exchanges.push({ ...empty(), role: "user", text: part.text ?? "" });
    else if (isText) current.text += asText(part[part.type] ?? "");
    else if (part.type === "file" && role === "user") current.files.push(part as File);
    else if (result) current.calls.push(toolCall(part, result));
  }
  return [...exchanges, current];
}

function toolCall(call: Part, result: Part): ToolCall {
  const error = result.denied ? "denied" : (result.error ?? undefined);
  return {
    id: call.id,
    name: call.name ?? "tool",
    input: inputOf(call),
    result: asText(error ?? result.output),
    isError: error !== undefined,
  };
}

function inputOf(call: Part): Fields {
  try {
    const input: unknown = JSON.parse(asText(call.arguments));
    return isFields(input) ? input : {};
  } catch {
    // A turn that was stopped may end within the arguments.
    return {};
  }
}

function message({ role, text }: Exchange, blocks: Fields[]): Fields {
  if (blocks.length === 0) return { role, content: text };
  return { role, content: text.trim() ? [{ type: "text", text }, ...blocks] : blocks };
}

const resultMessage = (role: string, content: Fields[]): Fields[] => (content.length > 0 ? [{ role, content }] : []);

function openai(exchange: Exchange): Fields[] {
  const calls = exchange.calls.map(({ id, name, input }) => ({
    id,
    type: "function",
    function: { name, arguments: asText(input) },
  }));
  const results = exchange.calls.map(({ id, result }) => ({ role: "tool", tool_call_id: id, content: result }));
  return [
    { ...message(exchange, exchange.files.map(openaiFile)), ...(calls.length > 0 && { tool_calls: calls }) },
    ...results,
  ];
}

function openaiFile({ url, media_type, name = "file" }: File): Fields {
  if (media_type.startsWith("image/")) return { type: "image_url", image_url: { url } };
  return url.startsWith("data:")
    ? { type: "file", file: { filename: name, file_data: url } }
    : { type: "text", text: url };
}

function anthropic(exchange: Exchange): Fields[] {
  const calls = exchange.calls.map(({ id, name, input }) => ({ type: "tool_use", id, name, input }));
  const results = exchange.calls.map(({ id, result, isError }) => ({
    type: "tool_result",
    tool_use_id: id,
    content: result,
    is_error: isError,
  }));
  return [message(exchange, [...exchange.files.map(anthropicFile), ...calls]), ...resultMessage("user", results)];
}

function anthropicFile({ url, media_type }: File): Fields {
  const source = url.startsWith("data:")
    ? { type: "base64", media_type, data: url.slice(url.indexOf(",") + 1) }
    : { type: "url", url };
  return { type: media_type.startsWith("image/") ? "image" : "document", source };
}

function aiSdk(exchange: Exchange): Fields[] {
  const files = exchange.files.map(({ url, media_type }) => ({ type: "file", data: url, mediaType: media_type }));
  const calls = exchange.calls.map(({ id, name, input }) => ({
    type: "tool-call",
    toolCallId: id,
    toolName: name,
    input,
  }));
  const results = exchange.calls.map(({ id, name, result, isError }) => {
    return {
      type: "tool-result",
      toolCallId: id,
      toolName: name,
      output: { type: isError ? "error-text" : "text", value: result },
    };
  });
  return [message(exchange, [...files, ...calls]), ...resultMessage("tool", results)];
}
