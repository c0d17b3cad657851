// The agent of frameworks.py, in the AI SDK.
//
// The archives have tasks that this handler has begun, so add a new handler instead of changing it.

import { Fatal, Worker } from "muster-agents";
import { run } from "muster-agents/ai-sdk";
import { call, say, scriptedModel, z } from "../../frameworks/lib/ai-sdk.mjs";
import { note } from "../../libraries/lib/script.mjs";

function textOf(part) {
  if (part.type === "tool-call") return `${part.toolName}()`;
  if (part.type === "tool-result") return part.output.value;
  return part.type === "file" ? Buffer.from(part.data.data, "base64").toString("base64") : part.text;
}

async function answer(task) {
  const model = scriptedModel(({ prompt, text, results, toolNames }) => {
    note(
      task,
      prompt.flatMap(({ role, content }) => content.map((part) => `${role}: ${textOf(part)}`)),
    );
    const next = text.split(" ").filter((word) => toolNames.includes(word))[results.length];
    return next ? call(next) : say("Done.");
  });
  const tool = (name) => ({
    inputSchema: z.object({}),
    needsApproval: name === "refund",
    execute() {
      note(task, name);
      if (name === "ship" && "RECORDING" in process.env) throw new Fatal("no van");
      return `${name} worked`;
    },
  });
  const tools = { lookup: tool("lookup"), refund: tool("refund"), ship: tool("ship") };
  await run(task, { model, tools, stopWhen: ({ steps }) => steps.length > 5 });
  // The model sees this only if the module has lost its memory and reads the conversation instead.
  await task.write(" Shown only.");
}

await new Worker().task("shop", answer).run();
