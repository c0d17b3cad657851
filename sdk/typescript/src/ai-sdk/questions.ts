// Asks the client for the input that the AI SDK has stopped to wait for: tool approvals, and the results of client-side
// tools.
//
// Each of these becomes a question of the task. The answers are converted to a tool message, with which the AI SDK
// continues.

import { setImmediate as nextTurn } from "node:timers/promises";
import type { JSONValue, StepResult, ToolContent, ToolSet, TypedToolCall } from "ai";
import { asText, type Fields } from "../client/values.js";
import type { Attempt } from "../worker/attempt/attempt.js";
import { ask as askOne, type SendQuestion } from "../worker/operations/questions.js";
import type { ModelOutput } from "./files.js";
import type { AgentRun } from "./run.js";

/** The server accepts at most this many questions in one request. */
const QUESTIONS_PER_REQUEST = 32;

type Call = TypedToolCall<ToolSet>;
type Ask = (question: Fields) => Promise<Fields>;

/**
 * Returns a function that asks questions. Questions that are asked concurrently are sent in one request.
 *
 * The questions must arrive together, because Muster's AI SDK endpoint ends its response as soon as it has passed on
 * one batch of questions. The page's `useChat` hook would never see a question that arrived later. The chat would then
 * be stuck, because the hook sends no approval until every tool call is answered.
 */
function batchedAsker(attempt: Attempt): Ask {
  const unsent: Fields[] = [];
  let sending: Promise<void> | undefined;
  async function sendAll(): Promise<void> {
    // Each question reaches `send` only after its record is stored, so wait for all pending records.
    await attempt.flush();
    await nextTurn();
    sending = undefined;
    const questions = unsent.splice(0);
    while (questions.length > 0) await attempt.send("renew", { questions: questions.splice(0, QUESTIONS_PER_REQUEST) });
  }

  const send: SendQuestion = (question) => {
    unsent.push(question);
    sending ??= sendAll();
    return sending;
  };

  return (question) => askOne(attempt, question, send) as Promise<Fields>;
}

/** Returns the content of the tool message with which the AI SDK continues. It is empty if the agent has finished. */
export async function answersTo(
  run: AgentRun,
  { content, finishReason, toolCalls }: StepResult<ToolSet>,
): Promise<ToolContent> {
  // The AI SDK does not run the tool calls of a truncated response.
  if (finishReason !== "stop" && finishReason !== "tool-calls") return [];

  const approvalIds = new Map<string, string>();
  const ended = new Set<string>();
  for (const part of content) {
    if (part.type === "tool-result" || part.type === "tool-error") ended.add(part.toolCallId);
    if (part.type === "tool-approval-response" && !part.approved) ended.add(part.toolCall.toolCallId);
    if (part.type === "tool-approval-request" && !part.isAutomatic) {
      approvalIds.set(part.toolCall.toolCallId, part.approvalId);
    }
  }

  const open = toolCalls.filter(({ toolCallId }) => !ended.has(toolCallId));
  const ask = batchedAsker(run.attempt);
  const answers = await Promise.all(open.map((call) => answerTo(run, ask, call, approvalIds.get(call.toolCallId))));
  return answers.flat();
}

async function answerTo(run: AgentRun, ask: Ask, call: Call, approvalId: string | undefined): Promise<ToolContent> {
  const { toolCallId, toolName, providerExecuted } = call;
  const answers: ToolContent = [];
  if (approvalId !== undefined) {
    const { value, reason } = await askForApproval(run, ask, call);
    const approved = value === true;
    const details = { ...(typeof reason === "string" && { reason }), ...(providerExecuted && { providerExecuted }) };
    answers.push({ type: "tool-approval-response", approvalId, approved, ...details });
    if (!approved && run.calls.markResult(toolCallId) && !run.isQuiet) {
      await run.writeInStep([{ type: "tool_result", call: toolCallId, denied: true }], toolCallId);
    }
    if (!approved) return answers;
  }

  if (providerExecuted || run.tools[toolName]?.execute) return answers;
  return [...answers, { type: "tool-result", toolCallId, toolName, output: await askForResult(run, ask, call) }];
}

function askForApproval(run: AgentRun, ask: Ask, { toolCallId, toolName, input }: Call): Promise<Fields> {
  const prompt = `Run ${toolName} with ${JSON.stringify(input)}?`;
  // The `call` field links the approval to a tool call in the stream. A quiet run has not streamed its tool call, so
  // there is nothing to link to. When the field is omitted, `ask` writes a tool call for the approval.
  const call = run.isQuiet ? undefined : toolCallId;
  return ask({ kind: "approval", id: toolCallId, prompt, to: run.approver, call });
}

async function askForResult(run: AgentRun, ask: Ask, { toolCallId, toolName, input }: Call): Promise<ModelOutput> {
  if (run.isQuiet) {
    await run.writeInStep(
      [{ type: "tool_call", id: toolCallId, name: toolName, arguments: JSON.stringify(input), done: true }],
      toolCallId,
    );
  }

  const answer = await ask({ kind: "tool", id: toolCallId, call: toolCallId });
  if ("error" in answer) return { type: "error-text", value: asText(answer.error) };
  const output = (answer.value ?? null) as JSONValue;
  const toModelOutput = run.tools[toolName]?.toModelOutput;
  if (toModelOutput) return toModelOutput({ toolCallId, input: input as unknown, output });
  return typeof output === "string" ? { type: "text", value: output } : { type: "json", value: output };
}
