// The copy of the AI SDK that the library imports, and a model whose reply is a function of the request alone.

import { streamText, ToolLoopAgent } from "../../../sdk/typescript/node_modules/ai/dist/index.js";

export * from "../../../sdk/typescript/node_modules/ai/dist/index.js";
export { z } from "../../../sdk/typescript/node_modules/zod/index.js";

const USAGE = { inputTokens: { total: 10 }, outputTokens: { total: 5 } };

// As with a real model, a request that is sent again gets other ids.
let lastNumber = 0;
export const newId = () => `scripted${String((lastNumber += 1)).padStart(7, "0")}`;

const halves = (text) => [text.slice(0, text.length >> 1), text.slice(text.length >> 1)];

/** A script returns such lists of chunks, joined. */
export function say(said) {
  const text = typeof said === "string" ? said : JSON.stringify(said);
  const deltas = halves(text).map((delta) => ({ type: "text-delta", id: "0", delta }));
  return [{ type: "text-start", id: "0" }, ...deltas, { type: "text-end", id: "0" }];
}

export function call(toolName, given = {}, fields = {}) {
  const [id, input] = [newId(), typeof given === "string" ? given : JSON.stringify(given)];
  return [
    { type: "tool-input-start", id, toolName, ...fields },
    ...halves(input).map((delta) => ({ type: "tool-input-delta", id, delta })),
    { type: "tool-input-end", id },
    { type: "tool-call", toolCallId: id, toolName, input, ...fields },
  ];
}

export const finish = (reason) => [{ type: "finish", finishReason: { unified: reason, raw: reason }, usage: USAGE }];

/** What a script looks at: the user's last message, and the outputs of the tools since. */
function requestOf(params) {
  const { prompt, tools = [] } = params;
  const asked = prompt.findLastIndex(({ role }) => role === "user");
  const later = prompt.slice(asked + 1).flatMap(({ role, content }) => (role === "tool" ? content : []));
  return {
    ...params,
    system: prompt[0].role === "system" ? prompt[0].content : "",
    text: prompt[asked].content.map(({ text = "" }) => text).join(""),
    results: later.map((part) => part.output ?? part),
    toolNames: tools.map(({ name }) => name),
  };
}

export function scriptedModel(script, { modelId = "scripted", onRequest = () => {} } = {}) {
  async function doStream({ abortSignal, ...params }) {
    // Raw chunks do not change what the model is asked.
    onRequest({ modelId, ...params, includeRawChunks: undefined });
    const chunks = await script(requestOf({ modelId, abortSignal, ...params }));
    if (chunks instanceof ReadableStream) return { stream: chunks };
    const hasCalls = chunks.some(({ type, providerExecuted }) => type === "tool-call" && !providerExecuted);
    const end = chunks.at(-1)?.type === "finish" ? [] : finish(hasCalls ? "tool-calls" : "stop");
    const head = { type: "response-metadata", id: newId(), timestamp: new Date(0) };
    return { stream: ReadableStream.from([{ type: "stream-start", warnings: [] }, head, ...chunks, ...end]) };
  }
  return { specificationVersion: "v4", provider: "scripted", modelId, supportedUrls: { "*/*": [/./] }, doStream };
}

/** Runs an agent as an application does without Muster, and adds to `messages`. `answer` stands for the page. */
export async function runNatively(agent, messages, options, answer) {
  for (;;) {
    const input = { ...options, messages: [...messages] };
    const result = await (agent instanceof ToolLoopAgent
      ? agent.stream(input)
      : streamText({ onError() {}, ...agent, ...input }));
    for await (const part of result.stream) if (part.type === "error") throw part.error;
    messages.push(...(await result.responseMessages));
    const content = answersIn(await result.finalStep, await result.stoppedBy, answer);
    if (content.length === 0) return result.output;
    messages.push({ role: "tool", content });
  }
}

function answersIn({ content, toolCalls }, stoppedBy, answer) {
  if (stoppedBy !== "approval" && stoppedBy !== "tool-without-execute") return [];
  return toolCalls.flatMap(({ toolCallId, toolName, input, providerExecuted }) => {
    const parts = content.filter((part) => (part.toolCall ?? part).toolCallId === toolCallId);
    if (parts.some(({ type }) => ["tool-result", "tool-error", "tool-approval-response"].includes(type))) return [];
    const { approvalId } = parts.find(({ type }) => type === "tool-approval-request") ?? {};
    if (!approvalId)
      return { type: "tool-result", toolCallId, toolName, output: { type: "json", value: answer({ kind: "tool" }) } };
    const approved = answer({ kind: "approval", prompt: `Run ${toolName} with ${JSON.stringify(input)}?` });
    return { type: "tool-approval-response", approvalId, approved, providerExecuted };
  });
}
