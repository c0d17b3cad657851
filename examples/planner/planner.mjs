// A planner and its specialists. Each subtask is a child task, which any process of this program may take.

import { fileURLToPath } from "node:url";
import { Worker } from "muster-agents";
import { model } from "./fake-model.mjs";

export const worker = new Worker();

worker.task("plan", async (task) => {
  const questions = await task.step("split", async () => {
    let list = "";
    for await (const token of model("planner", task.text)) list += token;
    return list.split("\n");
  });
  await task.write(`Researching ${questions.length} questions.\n`);
  const findings = await Promise.all(questions.map((question) => task.call("researcher", question)));
  const draft = await task.call("writer", findings.join("\n"));
  await task.write(`${draft}\n`);
  await task.write(await task.call("reviewer", draft));
});

for (const specialist of ["researcher", "writer", "reviewer"])
  worker.task(specialist, (task) => model(specialist, task.text));

// A test imports this file, and serves the worker by itself.
if (process.argv[1] === fileURLToPath(import.meta.url)) await worker.run();
