// A server for each of the relay's protocols that cuts, refuses, limits and bills its responses as a test tells it to.

import { recording, sse } from "../lib/http.mjs";
import { delta } from "./openai.mjs";

export const ANSWER = "Delete it after the backup.";
export const HALF = "Delete it";
export const CITATION = {
  type: "url_citation",
  url: "https://pages.invalid/",
  title: "Page",
  start_index: 0,
  end_index: 6,
};
/** The meters for one response. Chat completions state 30 of the output tokens only in their total, as xAI does. */
export const BILLED = {
  input_tokens: 1000,
  output_tokens: 50,
  tokens: 1050,
  cached_tokens: 900,
  cache_write_tokens: 60,
  reasoning_tokens: 30,
};

const CUT_ARGUMENTS = '{"order": "12';
const OF_INPUT = { cached_tokens: 900, cache_write_tokens: 60 };
const CHAT_USAGE = {
  choices: [],
  usage: {
    prompt_tokens: 1000,
    completion_tokens: 20,
    total_tokens: 1050,
    prompt_tokens_details: OF_INPUT,
    completion_tokens_details: { reasoning_tokens: 30 },
  },
};
export const RESPONSES_USAGE = {
  input_tokens: 1000,
  output_tokens: 50,
  total_tokens: 1050,
  input_tokens_details: OF_INPUT,
  output_tokens_details: { reasoning_tokens: 30 },
};
const RUN_USAGE = [
  { inputTokens: 900, outputTokens: 20, cachedInputTokens: 900 },
  { inputTokens: 100, outputTokens: 30, cacheWriteInputTokens: 60, reasoningTokens: 30 },
];

const chatEnd = (reason) => [delta({}, reason), CHAT_USAGE, "[DONE]"];
const responseEnd = (status, more) => [
  { type: `response.${status}`, response: { status, usage: RESPONSES_USAGE, ...more } },
];
const uiEnd = (finishReason) => [{ type: "finish-step" }, { type: "finish", finishReason }, "[DONE]"];
const a2aEnd = (state) => [{ result: { statusUpdate: { taskId: "t", status: { state } } } }];

/** The events of one message of the Responses API. */
export function messageEvents(text, phase, annotations = []) {
  const item = { type: "message", id: `msg_${text.length}`, role: "assistant", phase };
  return [
    { type: "response.output_item.added", item: { ...item, content: [] } },
    { type: "response.output_text.delta", item_id: item.id, delta: text },
    { type: "response.output_item.done", item: { ...item, content: [{ type: "output_text", text, annotations }] } },
  ];
}

/** For each protocol: the events of a text, and the events that can follow it. A protocol lacks those that it cannot express. */
export const EVENTS = {
  openai: {
    text: (content) => [delta({ content })],
    cited: [delta({ content: ANSWER, annotations: [{ type: "url_citation", url_citation: CITATION }] })],
    cutCall: [delta({ tool_calls: [{ index: 0, id: "c", function: { name: "cancel", arguments: CUT_ARGUMENTS } }] })],
    stop: chatEnd("stop"),
    noReason: chatEnd(null),
    limit: chatEnd("length"),
    otherLimit: chatEnd("MAX_TOKENS"),
    filter: chatEnd("content_filter"),
    overload: [{ ...CHAT_USAGE, error: { code: 502, message: "Busy." } }],
    error: [CHAT_USAGE, { error: { message: "No." } }],
  },
  responses: {
    text: messageEvents,
    cited: messageEvents(ANSWER, undefined, [CITATION]),
    cutCall: [
      {
        type: "response.output_item.done",
        item: { type: "function_call", call_id: "c", name: "cancel", arguments: CUT_ARGUMENTS },
      },
    ],
    stop: responseEnd("completed"),
    noReason: responseEnd("incomplete"),
    limit: responseEnd("incomplete", { incomplete_details: { reason: "max_output_tokens" } }),
    otherLimit: responseEnd("incomplete", { incomplete_details: { reason: "length" } }),
    filter: responseEnd("incomplete", { incomplete_details: { reason: "content_filter" } }),
    overload: responseEnd("failed", { error: { code: "server_error", message: "Busy." } }),
    error: responseEnd("failed", { error: { code: "other", message: "No." } }),
  },
  "ai-sdk": {
    text: (text) => [
      { type: "start-step" },
      { type: "text-start", id: "0" },
      { type: "text-delta", id: "0", delta: text },
    ],
    get cited() {
      return [...this.text(ANSWER), { type: "source-url", sourceId: "s", url: CITATION.url }];
    },
    cutCall: [
      { type: "tool-input-start", toolCallId: "c", toolName: "cancel" },
      { type: "tool-input-delta", toolCallId: "c", inputTextDelta: CUT_ARGUMENTS },
    ],
    stop: uiEnd("stop"),
    noReason: uiEnd("other"),
    limit: uiEnd("length"),
    filter: uiEnd("content-filter"),
    overload: uiEnd("error"),
    error: [{ type: "error", errorText: "No." }],
  },
  "ag-ui": {
    text: (text) => [{ type: "TEXT_MESSAGE_CHUNK", messageId: "m", delta: text }],
    cutCall: [{ type: "TOOL_CALL_CHUNK", toolCallId: "c", toolCallName: "cancel", delta: CUT_ARGUMENTS }],
    stop: [{ type: "RUN_FINISHED", usage: RUN_USAGE, result: 7 }],
    error: [{ type: "RUN_ERROR", message: "No.", usage: RUN_USAGE }],
  },
  a2a: {
    text: (text) => [
      { result: { artifactUpdate: { taskId: "t", artifact: { artifactId: "answer", parts: [{ text }] } } } },
    ],
    stop: a2aEnd("TASK_STATE_COMPLETED"),
    error: a2aEnd("TASK_STATE_FAILED"),
  },
};

/**
 * `script(reply)` gives the `prompt` at which a task's first request gets that reply, and that task's `requests`. A reply is a
 * list of events, or a function that writes the response. All other requests get the whole answer.
 */
export async function misbehavingServer(open, protocol) {
  const { text, stop } = EVENTS[protocol];
  const [scripts, tasks] = [new Map(), new Map()];
  const server = await recording(open, (response, request) => {
    // The relay cancels the A2A task after a failed attempt that took two seconds, as it can on a busy machine. That
    // request is not another try.
    if (request.body.method === "CancelTask") return response.end(sse(...stop));

    const task = request.headers["muster-task"];
    if (!tasks.has(task)) tasks.set(task, scripts.get(request.text.match(/script-\d+/g)?.at(-1)));
    const script = tasks.get(task);
    const isFirst = script?.requests.push({ ...request, task, at: Date.now() }) === 1;
    const reply = (isFirst && script.reply) || [...text(ANSWER), ...stop];
    return Array.isArray(reply) ? response.end(sse(...reply)) : reply(response);
  });
  const script = (reply) => {
    const prompt = `script-${scripts.size}`;
    return scripts.set(prompt, { prompt, reply, requests: [] }).get(prompt);
  };
  return { ...server, script };
}
