// Runs each tool execution as a step, whose result is recorded so that a replay does not run the tool again. Decisions
// about whether a call needs approval are recorded in the same way.
//
// The step also writes the tool's result to the task's output stream. If the tool throws an ordinary error, the step
// records the error as its result, so that the model receives the same error in a replay.

import type { Tool, ToolExecutionOptions, ToolSet } from "ai";
import { asText } from "../client/values.js";
import { encodeResult } from "../worker/replay/encoding.js";
import { asJson, displayable } from "./calls.js";
import { asFatal, errorOf, type Outcome, outcomeOf, valueOf } from "./errors.js";
import { filesOf, type ModelOutput, withUrl } from "./files.js";
import { extra } from "./parts.js";
import type { AgentRun } from "./run.js";
import type { Settings } from "./settings.js";

type Options = ToolExecutionOptions<never>;
type Execute = (input: unknown, options: Options) => unknown;
type Decide = (input: unknown, options: { toolCallId: string }) => unknown;
type RecordedToolResult = Outcome<unknown> & { forModel?: ModelOutput };
type Approval = NonNullable<Settings["toolApproval"]>;

export const recordedTools = (run: AgentRun, tools: ToolSet): ToolSet =>
  Object.fromEntries(Object.entries(tools).map(([name, tool]) => [name, recordedTool(run, name, tool as Tool)]));

/** Records approval decisions. Otherwise a replay might decide differently, and run a tool that a person has denied. */
export function recordedApproval(run: AgentRun, approval: Approval): Approval {
  if (typeof approval === "function") {
    return (options) =>
      run.trackedStep({ name: "toolApproval", id: options.toolCall.toolCallId, code: approval }, async () =>
        approval(options),
      );
  }
  const entries = Object.entries(approval).map(([name, rule]) => [name, recordedRule(run, "toolApproval", rule)]);
  return Object.fromEntries(entries) as Approval;
}

function recordedRule(run: AgentRun, name: string, rule: unknown): unknown {
  if (typeof rule !== "function") return rule;
  const decide: Decide = (input, options) =>
    run.trackedStep({ name, id: options.toolCallId, code: rule }, async () => await (rule as Decide)(input, options));
  return decide;
}

function recordedCallback(run: AgentRun, name: string, callback: unknown): unknown {
  if (typeof callback !== "function") return callback;
  return (event: { toolCallId: string }) =>
    run.trackedStep({ name, id: event.toolCallId, code: callback }, async () => {
      await (callback as (event: unknown) => unknown)(event);
    });
}

function recordedTool(run: AgentRun, name: string, tool: Tool): Tool {
  const wrapped = {
    ...tool,
    needsApproval: recordedRule(run, "needsApproval", tool.needsApproval),
    onInputStart: recordedCallback(run, "onInputStart", tool.onInputStart),
    onInputAvailable: recordedCallback(run, "onInputAvailable", tool.onInputAvailable),
  };

  if (!tool.execute) return wrapped as Tool;
  const { toModelOutput } = tool;
  const forModel = new Map<string, ModelOutput>();

  async function execute(input: unknown, options: Options): Promise<unknown> {
    const id = options.toolCallId;
    // Get the part that marks the call's arguments as complete, unless the stream already has that part.
    const call = run.calls.complete(id, name, input);
    run.calls.markResult(id);
    const recorded = await run.trackedStep({ name, id, code: tool.execute }, async () => {
      await run.write(call);
      return executeAndWrite(run, name, tool, input, options);
    });
    if (recorded.forModel) forModel.set(id, withUrl(recorded.forModel));
    return valueOf(recorded);
  }

  // Give the model the output that the tool's step has recorded. There is no such record if the provider or the AI SDK
  // ran the tool itself. In that case, call the tool's own `toModelOutput`.
  const fromRecord: Tool["toModelOutput"] =
    toModelOutput && ((options) => forModel.get(options.toolCallId) ?? toModelOutput(options));
  return { ...wrapped, execute, toModelOutput: fromRecord } as Tool;
}

async function executeAndWrite(
  run: AgentRun,
  name: string,
  tool: Tool,
  input: unknown,
  options: Options,
): Promise<RecordedToolResult> {
  const { toolCallId } = options;
  const execute = (run.attempt.transport.stepMocks?.get(name) ?? tool.execute) as Execute;
  const result = { type: "tool_result", call: toolCallId } as const;
  const dynamic = tool.type === "dynamic" || undefined;

  const outcome = await outcomeOf(async () => {
    const returned = execute.call(tool, input, options);
    if (!isAsyncIterable(returned)) return returned;
    let last: unknown;
    for await (last of returned) {
      await run.write([{ ...result, output: displayable(last), ...extra({ dynamic, preliminary: true }) }]);
    }
    return last;
  });

  if (!("value" in outcome)) {
    const error = errorOf(outcome);
    await run.write([
      { ...result, error: error instanceof Error ? String(error) : asText(error), ...extra({ dynamic }) },
    ]);
    return outcome;
  }

  try {
    // Call `toModelOutput` now, with the tool's original value. Once the value has been recorded, it is no longer an
    // instance of its class.
    const forModel = await tool.toModelOutput?.({ toolCallId, input, output: outcome.value });
    const files = filesOf(forModel);
    const output = files.length > 0 ? textOf(forModel) : displayable(outcome.value);
    await run.write([{ ...result, output, ...extra({ dynamic }) }, ...files]);
    return { value: recordable(outcome.value), ...(forModel && { forModel }) };
  } catch (error) {
    // The error is fatal, because another try would run the tool again.
    throw asFatal(error);
  }
}

/**
 * Converts a tool's result to a value that a step can record. Some values, such as an `Error`, become `{}` in JSON. A
 * step rejects such a value, whereas the AI SDK would simply send its JSON to the model. So in that case, the JSON is
 * recorded instead of the value.
 */
function recordable(value: unknown): unknown {
  try {
    encodeResult("a tool's result", value);
    return value;
  } catch {
    return asJson(value);
  }
}

const isAsyncIterable = (value: unknown): value is AsyncIterable<unknown> =>
  typeof value === "object" && value !== null && Symbol.asyncIterator in value;

const textOf = (output: ModelOutput | undefined): string =>
  (output?.type === "content" ? output.value : [])
    .flatMap((item) => (item.type === "text" ? item.text : []))
    .join("\n");
