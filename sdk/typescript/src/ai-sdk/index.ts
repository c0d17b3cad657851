// `muster-agents/ai-sdk`: runs `streamText` or an agent of the AI SDK for a task.
//
// After a crash or a long wait, Muster runs the handler again from the start (a replay), and the AI SDK runs its whole
// loop again. Each model request and tool call is therefore wrapped in a step, whose result is recorded. In a replay,
// finished steps return their recorded results.
//
// A turn is the task that answers one message of a conversation. The agent's memory is the list of messages that one
// turn saves for the next turn.

import * as ai from "ai";
import { checkForwardedOptionNames, inapplicableOption } from "../client/option-names.js";
import type { Json } from "../client/values.js";
import { checkOptions, failIfNew } from "../worker/attempt/new-mistakes.js";
import { libraryFatal } from "../worker/errors.js";
import { FORMAT } from "../worker/replay/records.js";
import type { WorkerTask } from "../worker/task.js";
import { observingHandler } from "./context/steps.js";
import { watchingDirectCalls } from "./direct-calls.js";
import { fatalError, throwFatalIfSdkError } from "./errors.js";
import { StopReached } from "./limits.js";
import { readMessages, usingMemory } from "./memory.js";
import { answersTo } from "./questions.js";
import { type Approver, currentRun, AgentRun } from "./run.js";
import { type AgentSettings, type Result, type Settings, starterOf } from "./settings.js";
import { Steering } from "./steering.js";
import { checkedSummary, summarise, type Summary, type SummaryOptions } from "./summary.js";
import type { Cost } from "./usage.js";

export type { SummaryOptions };
export type { BilledUsage, ModelUsage } from "./reported-usage.js";

/** The AI SDK's `runtimeContext`. */
type Context = Record<string, unknown>;
type Output = ai.Output.Output;
type Text = ai.Output.Output<string, string, never>;
/** The settings of the AI SDK's `streamText` function that Muster's `run()` does not support. */
type Refused = "experimental_transform" | "experimental_steering" | "experimental_toolCallers" | "streamRetries";
/** The return type of `run`. It is the structured output type if one is configured, and `string` otherwise. */
type OutputOf<OUTPUT extends Output> = [OUTPUT] extends [never] ? string : ai.InferGenerateOutput<OUTPUT>;

const RUN_OPTIONS = [
  "acceptTruncated",
  "approver",
  "cost",
  "memory",
  "quiet",
  "steering",
  "summary",
  "prompt",
  "messages",
];

/** The options of `run`. */
export interface RunOptions {
  /**
   * If true, `run()` returns an answer that was cut off, for example by the token limit. Otherwise, such an answer fails
   * a task outside a conversation with `answer_truncated`. A run inside a tool inherits this option.
   */
  acceptTruncated?: boolean;
  /**
   * Specifies who can approve tool calls. With `approver: "owner"`, your staff or backend must approve, and the end
   * user cannot.
   */
  approver?: Approver;
  /**
   * A function that calculates the cost of a model request. If a tool calls `run()` to start another AI SDK agent, that
   * agent uses the same function by default.
   */
  cost?: Cost;
  /**
   * The name under which `run()` saves the AI SDK agent's message history. In the conversation's next turn, a `run()`
   * call with the same name continues from that history. Pass `null` to disable saving. A call that would overwrite
   * the history of another call in the same turn fails the task.
   */
  memory?: string | null;
  /**
   * If true, the AI SDK agent's output is not written to the task's stream. Questions, such as approval requests, still
   * appear. The default is true when you call `run()` inside another `run()`, for example in a tool.
   */
  quiet?: boolean;
  /**
   * If true, messages that the user sends while the task is running (steering messages) are added to the next model
   * request. A message that arrives too late becomes the next turn or, outside a conversation, causes the warning
   * `message_unread`. To check each message first, pass a function. It gets the text, and throws to refuse it.
   */
  steering?: boolean | ((text: string) => unknown);
  /**
   * Replaces the older turns of a long conversation with a rolling summary. The model receives the summary instead of
   * those turns, and Muster saves the summary for the next turn. If the summary is empty or truncated, the turn uses
   * the whole conversation, and gets the warning `summary_unusable`.
   */
  summary?: boolean | SummaryOptions;
}

/**
 * A prompt or a list of messages for `run()` to send to the model. If you pass neither, `run()` sends the conversation
 * history.
 */
export type Input =
  { prompt?: string | ai.ModelMessage[]; messages?: never } | { messages: ai.ModelMessage[]; prompt?: never };

// `tools`, `runtimeContext` and `output` are explicit, because TypeScript cannot infer type parameters through `Omit`.
/**
 * The settings of the AI SDK's `streamText` function, such as `model` and `tools`. You can pass them to `run()` instead
 * of an AI SDK agent. The type named `Refused` lists the unsupported settings.
 */
export type StreamTextSettings<TOOLS extends ai.ToolSet, CONTEXT extends Context, OUTPUT extends Output> = Input & {
  tools?: TOOLS;
  runtimeContext?: CONTEXT;
  output?: OUTPUT;
} & NoInfer<
    Omit<
      Parameters<typeof ai.streamText<TOOLS, CONTEXT, OUTPUT>>[0],
      "prompt" | "messages" | "tools" | "runtimeContext" | "output" | Refused
    >
  >;

/**
 * The options that `run()` accepts with an AI SDK agent. They include Muster's `RunOptions` and the options of the AI
 * SDK's `agent.stream()` method.
 */
export type AgentRunOptions<OPTIONS, TOOLS extends ai.ToolSet, CONTEXT extends Context> = RunOptions &
  Input &
  Omit<ai.AgentCallParameters<OPTIONS, TOOLS, CONTEXT>, "prompt" | "messages">;

/**
 * Runs an AI SDK agent, and returns its text or structured output. By default, the agent receives the conversation
 * history as its input. Muster records model responses and tool results, so the agent can continue after a crash.
 */
export function run<OPTIONS, TOOLS extends ai.ToolSet, CONTEXT extends Context, OUTPUT extends Output>(
  task: WorkerTask<unknown>,
  agent: ai.ToolLoopAgent<OPTIONS, TOOLS, CONTEXT, OUTPUT>,
  ...options: NoInfer<
    [OPTIONS] extends [never] ? [AgentRunOptions<never, TOOLS, CONTEXT>?] : [AgentRunOptions<OPTIONS, TOOLS, CONTEXT>]
  >
): Promise<OutputOf<OUTPUT>>;
export function run<TOOLS extends ai.ToolSet, CONTEXT extends Context = Context, OUTPUT extends Output = Text>(
  task: WorkerTask<unknown>,
  settings: StreamTextSettings<TOOLS, CONTEXT, OUTPUT>,
  options?: RunOptions,
): Promise<OutputOf<OUTPUT>>;
export async function run(task: WorkerTask<unknown>, agent: object, options: object = {}): Promise<Json> {
  if (!("isStepCount" in ai)) throw libraryFatal("muster-agents/ai-sdk needs version 7 of the package 'ai'");
  const isAgent = "stream" in agent;
  const allOptions = (isAgent ? options : { ...agent, ...options }) as Settings & RunOptions;
  const { acceptTruncated, approver, cost, quiet, ...otherOptions } = allOptions;
  const { memory, summary, steering: steeringOption, prompt, messages, ...settings } = otherOptions;
  const { id, instructions } = isAgent ? ((agent as ai.ToolLoopAgent).settings ?? {}) : { id: undefined, ...settings };
  const input = prompt ?? messages;

  const agentRun = new AgentRun(task, { acceptTruncated, approver, cost, quiet });
  checkOptions(agentRun.attempt, "run()", allOptions, RUN_OPTIONS, checkForwardedOptionNames);
  const steering = steeringOption ? new Steering(agentRun, steeringOption) : undefined;
  // `start` calls the AI SDK with the wrapped model and tools. The fourth argument says whether the messages come from
  // the conversation's history.
  const start = starterOf(agentRun, isAgent ? agent : undefined, settings, input === undefined, steering);

  const defaultMemoryName = input === undefined ? `ai-sdk${id ? `:${id}` : ""}` : null;
  const memoryName = agentRun.isInStep || memory === null ? null : (memory ?? defaultMemoryName);
  if (memory && agentRun.isInStep && task.conversation !== null) {
    failIfNew(agentRun.attempt, inapplicableOption("memory", "run() was called inside a step or another run"));
  }

  const summaryOptions = summary ? checkedSummary(agentRun.attempt, summary, memoryName !== null) : undefined;
  const identity = [id, instructions ?? settings.system, input, settings.options];

  async function shorten(history: ai.ModelMessage[], summaryOptions: Summary): Promise<void> {
    const agentSettings: AgentSettings = { ...(isAgent && (agent as { settings?: Settings }).settings), ...settings };
    // An agent's `prepareCall` or `prepareStep` hook may choose a tenant's model, key or region, but the summary
    // request does not run these hooks. Do not guess the model, because the conversation could then be sent to the
    // wrong one.
    if (!summaryOptions.model && (agentSettings.prepareCall || agentSettings.prepareStep)) {
      throw libraryFatal(
        "Muster cannot tell which model should write summaries, because this agent has a `prepareCall` or " +
          "`prepareStep` hook. To choose the model, pass summary: { model }",
      );
    }
    await summarise(history, summaryOptions, (older) =>
      writeSummary(agentRun, identity, summaryOptions, agentSettings, older),
    );
  }

  async function callUntilFinished(history: ai.ModelMessage[]): Promise<unknown> {
    // An agent's `prepareCall` hook may read the `prompt` option, so convert the prompt to messages only if necessary.
    let call: Settings = memoryName === null && prompt !== undefined ? { prompt } : { messages: [...history] };
    let result: Result | undefined;
    for (;;) {
      try {
        result = await callToEnd(agentRun, () => start(call));
      } catch (error) {
        if (!(error instanceof StopReached) || !result) throw error;
        history.push(...error.responses);
        return outputOf(result);
      }

      await checkFinishReason(agentRun, result);
      const added = await result.responseMessages;
      history.push(...(steering?.mergeInto(added) ?? added));
      await agentRun.writeMissingParts(added);
      // The AI SDK stops when it needs an approval or the result of a client-side tool. Ask the client, and then
      // continue.
      const answers = await answersTo(agentRun, await result.finalStep);
      if (answers.length === 0) return outputOf(result);
      agentRun.stepsBeforeQuestion.push(...(await result.steps));
      history.push({ role: "tool", content: answers });
      call = { messages: [...history] };
    }
  }

  async function runWithHistory(): Promise<unknown> {
    const [, { messages: history, save: saveHistory }] = await Promise.all([
      agentRun.begin(identity),
      readMessages(task, memoryName, input),
    ]);
    if (summaryOptions) await shorten(history, summaryOptions);

    const output = await currentRun.run(agentRun, () => callUntilFinished(history));
    saveHistory();
    return output;
  }

  const { tools = {} } = isAgent ? ((agent as { settings?: Settings }).settings ?? {}) : settings;
  return observingHandler(agentRun.attempt, tools, () =>
    usingMemory(agentRun.attempt, memoryName, input !== undefined, runWithHistory),
  );
}

/**
 * Returns the task that you passed to `run()`. Call this function from the AI agent's code, for example inside a tool.
 */
export function currentTask<Input = Json>(): WorkerTask<Input> {
  const task = currentRun.getStore()?.task;
  if (!task) {
    throw libraryFatal(
      "currentTask() can only be called inside run(), for example in a tool or a callback of the agent",
    );
  }
  return task as WorkerTask<Input>;
}

/**
 * Asks the model for a summary. The request runs in its own `AgentRun`, so that it is recorded and its usage is
 * counted, but nothing is written to the task's stream.
 */
async function writeSummary(
  outer: AgentRun,
  identity: unknown[],
  summary: Summary,
  { model, headers, providerOptions, maxRetries, timeout, abortSignal }: Settings,
  messages: ai.ModelMessage[],
): Promise<string | undefined> {
  const agentRun = new AgentRun(outer.task, { approver: outer.approver, cost: outer.cost, quiet: true });
  await agentRun.begin(["summary", ...identity]);

  // If a different model writes the summary, omit the agent's headers, because they may contain the key for the agent's
  // provider.
  const modelSettings = summary.model ? { model: summary.model } : { model, headers, providerOptions };
  const start = starterOf(
    agentRun,
    undefined,
    { ...modelSettings, maxRetries, timeout, abortSignal } as Settings,
    true,
  );
  const result = await currentRun.run(agentRun, () => callToEnd(agentRun, () => start({ messages })));

  const text = (await result.text).trim();
  const reason = await result.finishReason;
  if (text && reason !== "length" && reason !== "content-filter") return text;
  agentRun.attempt.warn("summary_unusable");
  return undefined;
}

const outputOf = (result: Result): Promise<unknown> => Promise.resolve(result.output).catch(throwFatalIfSdkError);

async function checkFinishReason({ attempt, acceptsTruncated }: AgentRun, result: Result): Promise<void> {
  const reason = await result.finishReason;
  if (reason !== "length" && reason !== "content-filter") return;

  // A person in a conversation sees that the answer is cut off, and can ask for the rest.
  if (!acceptsTruncated && attempt.conversation === null) {
    const message =
      `a model's answer was cut off (finish reason: ${reason}). Raise the token limit or shorten the prompt, and ` +
      "retry the task from the start. To use such an answer, pass `acceptTruncated: true` to run()";
    const error = fatalError(message, "answer_truncated");
    if (attempt.replay.records.lowestFormat === FORMAT) attempt.failWith(error);
    failIfNew(attempt, error);
  }
  attempt.warn("answer_truncated");
}

const callToEnd = (agentRun: AgentRun, start: () => Result | PromiseLike<Result>): Promise<Result> =>
  watchingDirectCalls(agentRun.attempt, { ownCallCount: 1 }, async () => readToEnd(agentRun, await start()));

/** Reads an AI SDK call to its end. The SDK only reports errors in its stream, so this function throws them. */
async function readToEnd(agentRun: AgentRun, result: Result): Promise<Result> {
  const errors: unknown[] = [];
  try {
    for await (const part of result.stream) {
      if (part.type === "error") errors.push(part.error);
      if (part.type === "abort") errors.push(libraryFatal(`the agent was aborted: ${part.reason}`));
    }
  } catch (error) {
    errors.push(error);
  }

  await agentRun.awaitSteps();
  agentRun.throwIfFailed();
  if (errors.length > 0) throwFatalIfSdkError(errors[0]);
  return result;
}
