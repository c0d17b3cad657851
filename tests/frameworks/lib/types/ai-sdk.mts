// Compiles only if `run` has the right types. It never runs.

import { Output, tool, ToolLoopAgent } from "ai";
import type { WorkerTask } from "muster-agents";
import { run } from "muster-agents/ai-sdk";
import { z } from "zod";

declare const task: WorkerTask;
const model = "maker/model";
const schema = z.object({ count: z.number() });
const output = Output.object({ schema });
const tools = { add: tool({ inputSchema: schema, execute: ({ count }) => count + 1 }) };

(await run(task, { model, tools })) satisfies string;
(await run(task, new ToolLoopAgent({ model, tools }), { approver: "owner", prompt: "Add." })) satisfies string;
(await run(task, { model, output }, { memory: null })).count satisfies number;
await run(task, new ToolLoopAgent({ model }), { summary: { afterTurns: 20, model } });
// @ts-expect-error: the output has no such field.
(await run(task, new ToolLoopAgent({ model, output }))).total satisfies unknown;

await run(task, {
  model,
  tools,
  // @ts-expect-error: the tool gives a number.
  onStepEnd: ({ staticToolResults }) => void (staticToolResults[0].output satisfies string),
});

const withOptions = new ToolLoopAgent({ model, callOptionsSchema: schema });
await run(task, withOptions, { options: { count: 1 } });
// @ts-expect-error: the agent needs its options.
await run(task, withOptions);
// @ts-expect-error: there is no such tool.
await run(task, { model, tools, activeTools: ["subtract"] });
// @ts-expect-error: the option is misspelt.
await run(task, { model }, { aprover: "owner" });
// @ts-expect-error: the setting is refused.
await run(task, { model, streamRetries: 1 });
