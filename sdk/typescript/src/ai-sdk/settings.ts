// Wraps the user's AI SDK settings, so that model requests, tools, approval decisions and callbacks run as recorded
// steps.
//
// Each function named `recorded...` wraps one setting in this way, so that a replay returns the stored result instead
// of calling the user's code again.

import * as ai from "ai";
import { type Fields, isFields } from "../client/values.js";
import { libraryFatal } from "../worker/errors.js";
import { FORMAT } from "../worker/replay/records.js";
import { outcomeOf, valueOf } from "./errors.js";
import { continuing, StopReached, throwIfStopReached } from "./limits.js";
import { recordedModel } from "./model.js";
import type { AgentRun } from "./run.js";
import type { Steering } from "./steering.js";
import { recordedApproval, recordedTools } from "./tools.js";

type StreamTextOptions = Parameters<typeof ai.streamText<ai.ToolSet>>[0];
export type Settings = Partial<Omit<StreamTextOptions, "prompt" | "messages">> & {
  prompt?: string | ai.ModelMessage[];
  messages?: ai.ModelMessage[];
  options?: unknown;
};
export type AgentSettings = Settings & { prepareCall?: (call: Settings) => Promise<Settings> };
export type Result = ReturnType<typeof ai.streamText<ai.ToolSet>>;

/**
 * The unsupported settings, each with the reason. Most of them cannot work because Muster streams a response to clients
 * before the AI SDK receives it.
 */
const UNSUPPORTED = {
  experimental_transform:
    "Muster streams the model's text before this transform runs, so clients would receive the " +
    "untransformed text. Transform the text in a model middleware instead",
  experimental_steering:
    "the messages that this option adds would be missing from a replay. Use the `steering` option instead",
  experimental_toolCallers: "the tools would run outside steps, so a replay would repeat them",
  streamRetries: "use `maxRetries` instead, which also retries errors within a stream",
  "timeout.chunkMs": "use `timeout.stepMs` instead, which limits the time for the whole response",
  "timeout.firstChunkMs": "use `timeout.stepMs` instead, which limits the time for the whole response",
  "include.requestBody": "Muster does not record request bodies",
};

/**
 * Matches the names of the callbacks that run as steps. `onChunk` is left out because it is called too often, and
 * `onError` and `onAbort` because no step can run after them.
 */
const CALLBACK = /^(experimental_)?on(Step|LanguageModelCall|ToolExecution|ToolCall)?(Start|End|Finish)$/;

/** Returns a function that calls the SDK with a prompt or with messages. */
export function starterOf(
  run: AgentRun,
  agent: object | undefined,
  settings: Settings,
  readsConversation: boolean,
  steering?: Steering,
): (input: Settings) => Result | Promise<Result> {
  rejectUnsupported(settings);
  const abortSignal = AbortSignal.any([
    run.signal,
    run.timeoutSignal,
    ...(settings.abortSignal ? [settings.abortSignal] : []),
  ]);
  const call = { ...withRecordedCallbacks(run, settings), abortSignal };

  // By default, the AI SDK rejects system messages in the message list. Allow them if the list comes from the
  // conversation. That is safe, because end users cannot send system messages.
  const prepared = (callSettings: Settings): Settings => ({
    ...recordedSettings(run, callSettings, settings.timeout, steering),
    allowSystemInMessages: callSettings.allowSystemInMessages ?? readsConversation,
  });
  if (!agent) return (input) => ai.streamText({ ...prepared(call), ...input } as StreamTextOptions);

  const usualAgent = ai.ToolLoopAgent.prototype as { stream: unknown };
  if (!(agent instanceof ai.ToolLoopAgent) || agent.stream !== usualAgent.stream) {
    throw libraryFatal(
      "run() needs either streamText settings or a ToolLoopAgent that does not override stream(). If you did " +
        "pass such an agent, the package 'ai' may be installed twice. Check with `npm ls ai`",
    );
  }

  const { prepareCall, ...agentSettings } = agent.settings as unknown as AgentSettings;
  const copy = new ai.ToolLoopAgent({
    ...withRecordedCallbacks(run, agentSettings),
    prepareCall: async (callSettings: Settings) => prepared((await prepareCall?.(callSettings)) ?? callSettings),
  } as never);

  return (input) => copy.stream({ ...call, ...input } as never);
}

function rejectUnsupported(settings: Fields): void {
  for (const [name, reason] of Object.entries(UNSUPPORTED)) {
    const value = name.split(".").reduce<unknown>((outer, key) => isFields(outer) && outer[key], settings);
    if (value) throw libraryFatal(`run() does not support ${name}: ${reason}`);
  }
}

function recordedSettings(
  run: AgentRun,
  settings: Settings,
  callTimeout: Settings["timeout"],
  steering: Steering | undefined,
): Settings {
  rejectUnsupported(settings);
  const { tools, toolApproval, prepareStep, maxRetries = 2, experimental_refineToolInput } = settings;
  const userRepair = settings.repairToolCall ?? settings.experimental_repairToolCall;
  const repair = userRepair && recordedRepair(run, userRepair);
  const changesCalls = Boolean(repair ?? experimental_refineToolInput);
  run.tools = tools ?? {};
  run.timeout = callTimeout ?? settings.timeout;
  run.contexts = { toolsContext: settings.toolsContext, runtimeContext: settings.runtimeContext };

  // The replay of an old record must go on wherever its first run went on.
  const isAfterQuestion = run.stepsBeforeQuestion.length > 0 && run.attempt.replay.records.lowestFormat === FORMAT;
  const stopWhen = isAfterQuestion && settings.stopWhen && continuing(settings.stopWhen, run.stepsBeforeQuestion);

  return {
    ...settings,
    ...(stopWhen && { stopWhen }),
    // By default, the AI SDK logs each error, which `run` throws anyway.
    onError: (event) => (event.error instanceof StopReached ? undefined : settings.onError?.(event)),
    // Turn off the AI SDK's retries. The model's step retries instead, because only a step can take back an answer that
    // has been partly streamed to clients.
    maxRetries: 0,
    ...(tools && { tools: recordedTools(run, tools) }),
    ...(toolApproval && { toolApproval: recordedApproval(run, toolApproval) }),
    // Set both names, because early releases of AI SDK 7 read only `experimental_repairToolCall`.
    ...(repair && { repairToolCall: repair, experimental_repairToolCall: repair }),
    prepareStep: async (options) => {
      await run.writeMissingParts(options.responseMessages);
      if (stopWhen && options.steps.length === 0) await throwIfStopReached(stopWhen, options.responseMessages);
      const message = steering && (await steering.take(options.responseMessages));
      const messages = message ? [...options.messages, message] : options.messages;
      const prepared = await prepareStep?.({ ...options, messages });
      run.contexts = {
        toolsContext: prepared?.toolsContext ?? run.contexts.toolsContext,
        runtimeContext: prepared?.runtimeContext ?? run.contexts.runtimeContext,
      };
      const model = recordedModel(run, prepared?.model ?? options.model, { maxRetries, changesCalls });
      // If a steering message was added, return the extended `messages`. The AI SDK then uses them in its later steps
      // too.
      return { ...prepared, model, ...(message && { messages: prepared?.messages ?? messages }) };
    },
  };
}

type Repair = ai.ToolCallRepairFunction<ai.ToolSet>;

function recordedRepair(run: AgentRun, repair: Repair): Repair {
  return async (options) => {
    const step = { name: "repairToolCall", id: options.toolCall.toolCallId };
    return valueOf(await run.trackedStep({ ...step, code: repair }, () => outcomeOf(() => repair(options))));
  };
}

/**
 * Wraps each callback in a step, so that a replay does not repeat side effects such as billing or saving. A callback's
 * errors are ignored, as they are in the AI SDK.
 */
function withRecordedCallbacks(run: AgentRun, settings: Fields): Settings {
  const entries = Object.entries(settings).map(([name, callback]) => {
    if (!CALLBACK.test(name) || typeof callback !== "function") return [name, callback];
    const notify = callback as (event: unknown) => unknown;
    const inStep = (event: { toolCall?: { toolCallId: string } }): Promise<void> =>
      run.trackedStep({ name, id: event.toolCall?.toolCallId ?? "", code: callback }, async () => {
        await outcomeOf(() => notify(event));
      });
    return [name, inStep];
  });

  return Object.fromEntries(entries) as Settings;
}
